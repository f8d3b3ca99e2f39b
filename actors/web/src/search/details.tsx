// The details of an expanded line: its fields, copy options, and the surrounding lines of its stream.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { address } from "../address";
import { zone } from "../settings";
import { formatRfc3339, millis, SECOND, formatTime } from "../time";
import { useRequest } from "../ui/request";
import { menu } from "../ui/dialog";
import { copy, ErrorMessage } from "../ui/notice";
import { asLogql, type Field, quote, selector } from "./logql";
import type { Range } from "./range";
import { fetchLines, type Labels, type Line, PAGE_MAX } from "./records";
import { columnsOf, row, valueOf } from "./row";
import { truncate } from "./text";
import { Value } from "./value";

const CONTEXT_LINES = 50;
const CONTEXT_SPAN = 86_400n * SECOND;

const instant = ({ at }: Line): Range => ({ start: at, end: at + 1n });

const from = (source: Field["source"], labels: Labels) =>
  Object.entries(labels).map(([name, value]) => ({ field: { name, source }, value }));

/** Has the node parse the line, so that the field names are the ones that filters use. */
async function parsedFields(line: Line, signal: AbortSignal) {
  const parser = /^\s*\{/.test(line.text) ? "json" : /\w=/.test(line.text) ? "logfmt" : undefined;
  if (!parser) return [];
  const query = `${selector(line.stream)} |= ${quote(truncate(line.text, 1000))} | ${parser}`;
  const { lines } = await fetchLines({ query, range: instant(line), oldestFirst: true }, 100, signal);
  const found = from(parser, lines.find(({ text }) => text === line.text)?.fields ?? {});
  return found.filter(({ field: { name } }) => !Object.hasOwn(line.fields, name) && !name.startsWith("__error"));
}

async function fetchContext(line: Line, count: number, signal: AbortSignal) {
  const own = selector(line.stream);
  // A selector also matches streams that have additional labels.
  const fetch = async (range: Range, oldestFirst: boolean, limit: number) =>
    (await fetchLines({ query: own, range, oldestFirst }, limit, signal)).lines.filter(
      ({ stream }) => selector(stream) === own,
    );
  const [before, same, after] = await Promise.all([
    fetch({ start: line.at - CONTEXT_SPAN, end: line.at }, false, count),
    fetch(instant(line), true, PAGE_MAX),
    fetch({ start: line.at + 1n, end: line.at + CONTEXT_SPAN }, true, count),
  ]);
  const all = [...before.reverse(), ...same, ...after];
  const at =
    before.length +
    Math.max(
      same.findIndex(({ text }) => text === line.text),
      0,
    );
  return { lines: all.slice(Math.max(at - count, 0), at + count + 1), target: all[at] };
}

function Context({ line, count }: { line: Line; count: number }) {
  const { value, errorText } = useRequest((signal) => fetchContext(line, count, signal), [line, count]);
  const box = useRef<HTMLElement>(null);
  useLayoutEffect(() => {
    const target = box.current?.querySelector<HTMLElement>(".open");
    if (box.current && target) box.current.scrollTop = target.offsetTop - box.current.clientHeight / 2;
  }, [value]);
  return (
    <section class="context" aria-label="Context, oldest first" tabIndex={0} ref={box}>
      <ErrorMessage why={errorText} />
      {value?.lines.map((one, at) => row(one, at, [], zone.value, one === value.target))}
    </section>
  );
}

const shell = (text: string) => `'${text.replace(/'/g, "'\\''")}'`;

/** Returns the equivalent `millpond query` command. */
export function command(query: string, { start, end }: Range): string {
  const { tenant } = address.value;
  const node = shell(new URL(".", location.href).href.slice(0, -1));
  return `millpond query ${shell(query)} --from ${formatRfc3339(start, "utc")} --to ${formatRfc3339(end, "utc")} --node ${node}${tenant ? ` --tenant ${shell(tenant)}` : ""}`;
}

function showCopyMenu(event: Event, line: Line): void {
  const { q = "", columns } = address.value;
  const cells = ["detected_level", ...columnsOf(columns)].map((name) => valueOf(line, name));
  const forms = {
    JSON: JSON.stringify({ timestamp: String(line.at), labels: line.stream, metadata: line.fields, line: line.text }),
    "Displayed text": [formatTime(millis(line.at), zone.value), ...cells, line.text].join(" "),
    "millpond query command": command(asLogql(q), instant(line)),
  };
  menu(
    event,
    "Copy as",
    Object.entries(forms).map(([form, text]) => <button onClick={() => copy(text)}>{form}</button>),
  );
}

export function LineDetails({ line }: { line: Line }) {
  const { value: parsed = [], errorText } = useRequest((signal) => parsedFields(line, signal), [line]);
  const [context, setContext] = useState({ line, count: 0 });
  const count = context.line === line ? context.count : 0;
  const box = useRef<HTMLDivElement>(null);
  // A linked line may be far down the list.
  useLayoutEffect(() => void box.current?.previousElementSibling?.scrollIntoView({ block: "nearest" }), [line]);
  const pressed = (event: KeyboardEvent) => {
    if (event.key !== "Escape") return;
    if (!count) return (box.current?.previousElementSibling as HTMLElement | null)?.focus();
    event.preventDefault();
    setContext({ line, count: 0 });
  };
  return (
    <div class="opened" ref={box} onKeyDown={pressed}>
      <div class="buttons">
        <button onClick={() => setContext({ line, count: Math.min(2 * count || CONTEXT_LINES, PAGE_MAX) })}>
          {count ? "More context" : "Context"}
        </button>
        <button onClick={() => copy(line.text)}>Copy</button>
        <button aria-haspopup="dialog" onClick={(event) => showCopyMenu(event, line)}>
          Copy as…
        </button>
        <span class="faint">{formatRfc3339(line.at, zone.value)}</span>
      </div>
      {count > 0 && <Context line={line} count={count} />}
      <dl class="facts">
        {[...from("stream", line.stream), ...from("record", line.fields), ...parsed].map(({ field, value }) => [
          <dt>{field.name}</dt>,
          <dd>
            <Value field={field} value={value} />
          </dd>,
        ])}
      </dl>
      <ErrorMessage why={errorText} />
    </div>
  );
}
