// The lines around an open line, which can be widened to its host or service.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { zone } from "../settings";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { type Line, PAGE_MAX } from "./records";
import { column, row } from "./row";
import { fetchSurroundings, scopesOf } from "./surroundings";
import { brief } from "./text";

const FIRST_LINES = 50;

export function Context({ line, highlight }: { line: Line; highlight?: RegExp }) {
  const [{ chosen, count }, setView] = useState({ chosen: 0, count: FIRST_LINES });
  const scopes = scopesOf(line);
  const { value: lines, errorText } = useRequest(
    async (signal) => scopes[chosen] && fetchSurroundings(line, scopes[chosen], count, signal),
    [line, chosen, count],
  );
  const box = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    const target = box.current?.querySelector<HTMLElement>(".open");
    // What led to a line matters more than what followed it.
    if (box.current && target) box.current.scrollTop = target.offsetTop - 0.65 * box.current.clientHeight;
    box.current?.scrollIntoView({ block: "nearest" });
  }, [lines]);
  const varies = (name: string) => lines?.some(({ labels }) => labels[name] !== line.labels[name]);
  const columns = ["service_name", "host", "host_name"].filter(varies).map((name) => column(name, lines ?? []));
  return (
    <>
      <div class="buttons">
        <div class="segments" role="group" aria-label="Scope of the context">
          {scopes.map(({ title }, at) => (
            <button aria-pressed={at === chosen} onClick={() => setView({ chosen: at, count })}>
              {brief(title)}
            </button>
          ))}
        </div>
        <button disabled={count === PAGE_MAX} onClick={() => setView({ chosen, count: Math.min(2 * count, PAGE_MAX) })}>
          More context
        </button>
        <span class="faint">All levels, oldest first</span>
      </div>
      <section class="context" aria-label="Context, oldest first" tabIndex={0} ref={box}>
        <ErrorMessage why={errorText} />
        {lines?.map((one) => row(one, { columns, zone: zone.value, highlight }, one === line))}
      </section>
    </>
  );
}
