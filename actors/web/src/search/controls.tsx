// The search form: query, time range, order and tenant. Edits take effect when the search is run.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { address, type Address, go, href } from "../address";
import { session } from "../session";
import { order, zone } from "../settings";
import { nanos } from "../time";
import { useKeys } from "../ui/keys";
import { copy } from "../ui/notice";
import { Editor } from "./editor";
import { asLogql, errorAt } from "./logql";
import { command } from "./details";
import { parseRange, parseSpan, type Range, shifted, formatRange } from "./range";

export const DEFAULT_RANGE = "1h";

/** Editable text that follows the URL until it is edited. `undo` reverts the last change that came from the URL. */
function useDraft(given: string) {
  const [text, edit] = useState(given);
  const before = useRef<string | undefined>(undefined);
  useLayoutEffect(() => {
    before.current = text === given ? undefined : text;
    edit(given);
  }, [given]);
  const undo = () => {
    const earlier = text === given ? before.current : undefined;
    if (earlier !== undefined) edit(earlier);
    return earlier !== undefined;
  };
  return { text, edit, undo };
}

/** Keeps a duration as typed and makes other ranges absolute, because "14:00" depends on the day and time zone. */
function normalizeRange(typed: string, inZone = zone.value): string {
  const range = parseSpan(typed.trim()) === undefined && parseRange(typed, nanos(Date.now()), zone.value);
  return range ? formatRange(range, inZone) : typed.trim();
}

interface ControlsProps {
  range?: Range;
  oldestFirst: boolean;
  errorText?: string;
  again: () => void;
}

export function Controls({ range, oldestFirst, errorText = "", again }: ControlsProps) {
  const { q = "", tail, ...given } = address.value;
  const [query, span, tenant] = [
    useDraft(q),
    useDraft(normalizeRange(given.range ?? DEFAULT_RANGE)),
    useDraft(given.tenant ?? ""),
  ];
  const run = (change: Address = {}) => {
    go({
      view: "search",
      q: query.text,
      range: normalizeRange(span.text, "utc"),
      tenant: tenant.text.trim(),
      line: "",
      ...change,
    });
    again();
  };
  const submit = (event: Event) => {
    event.preventDefault();
    run();
  };
  const shift = (spans: bigint) => () => range && run({ range: formatRange(shifted(range, spans)), tail: "" });
  const toggleOrder = () => {
    order.set(oldestFirst ? "newest" : "oldest");
    run({ order: order.value });
  };
  const link = (range: Range) =>
    href({ view: "search", range: formatRange(range), order: oldestFirst ? "oldest" : "newest" });
  useKeys({ "[": shift(-1n), "]": shift(1n) });
  return (
    <form class="bar controls" onSubmit={submit}>
      <Editor
        {...query}
        errorIndex={query.text === asLogql(q) ? errorAt(q, errorText) : undefined}
        range={range}
        run={run}
      />
      <button class="primary">Run</button>
      <div class="buttons">
        <button type="button" aria-label="Earlier" onClick={shift(-1n)}>
          ‹
        </button>
        <input
          class="range"
          aria-label="Time range"
          value={span.text}
          onInput={(event) => span.edit(event.currentTarget.value)}
        />
        <button type="button" aria-label="Later" onClick={shift(1n)}>
          ›
        </button>
        <button type="button" onClick={toggleOrder}>
          {oldestFirst ? "Oldest first" : "Newest first"}
        </button>
        <button type="button" aria-pressed={Boolean(tail)} onClick={() => run({ tail: tail ? "" : "1" })}>
          Live tail
        </button>
        <input
          aria-label="Tenant"
          size={12}
          placeholder={session.value.principal?.tenants.join("|") || "all tenants"}
          value={tenant.text}
          onInput={(event) => tenant.edit(event.currentTarget.value)}
        />
        <button type="button" onClick={() => range && copy(link(range))}>
          Copy link
        </button>
        <button type="button" onClick={() => range && copy(command(asLogql(q), range))}>
          Copy command
        </button>
      </div>
    </form>
  );
}
