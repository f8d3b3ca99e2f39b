// A histogram of line counts over time, by level. It makes its own requests, so a failure does not hide the lines.

import { Link } from "../address";
import { lokiRequest } from "../api";
import { pluralize, number, sum } from "../format";
import { MS, nanos } from "../time";
import { useRequest } from "../ui/request";
import { ErrorMessage } from "../ui/notice";
import { withFilter } from "./logql";
import { Plot, slotsOf } from "./plot";
import { type Range, stepOf } from "./range";
import type { SearchRequest, Result, Series } from "./records";
import { knownLevel, LEVELS } from "./row";

const BARS_MAX = 100;

/** Returns, for each slot, one count per entry of LEVELS. */
async function count(
  { query, range }: SearchRequest,
  signal: AbortSignal,
): Promise<{ slots: Range[]; bars: number[][] }> {
  const step = stepOf(range, BARS_MAX);
  const slots = slotsOf(range, step);
  const bars = slots.map(() => LEVELS.map(() => 0));
  // A LogQL window excludes its start and includes its end. An offset of 1 ns makes it match the slot exactly.
  const countQuery = (span: bigint) =>
    `sum by (detected_level) (count_over_time(${query}\n[${span / MS}ms${span % MS}ns] offset 1ns))`;
  const add = (end: bigint, { detected_level }: Series["metric"], value: string) => {
    const [bar, level] = [
      bars[slots.findIndex((slot) => slot.end === end)],
      LEVELS.indexOf(knownLevel(detected_level)),
    ];
    if (bar) bar[level] = (bar[level] ?? 0) + Number(value);
  };
  const { full = [], partial = [] } = Object.groupBy(slots, ({ start, end }) =>
    end - start === step ? "full" : "partial",
  );
  const countFull = async (first?: Range, last?: Range) => {
    if (!first || !last) return;
    const { data } = await lokiRequest<Result<Series>>(
      "query_range",
      { query: countQuery(step), start: first.end, end: last.end, step: `${step / MS}ms` },
      signal,
    );
    data.result.forEach(({ metric, values }) =>
      values.forEach(([seconds, value]) => add(nanos(seconds * 1000), metric, value)),
    );
  };
  const countPartial = async ({ start, end }: Range) => {
    const { data } = await lokiRequest<Result<Series & { value: [number, string] }>>(
      "query",
      { query: countQuery(end - start), time: end },
      signal,
    );
    data.result.forEach(({ metric, value }) => add(end, metric, value[1]));
  };
  await Promise.all([countFull(full[0], full.at(-1)), ...partial.map(countPartial)]);
  return { slots, bars };
}

export function Histogram({ search }: { search: SearchRequest }) {
  const { value, errorText } = useRequest((signal) => count(search, signal), [search]);
  if (!value)
    return (
      <div class="histogram">
        <ErrorMessage why={errorText && `Cannot load the histogram: ${errorText}`} />
      </div>
    );
  const { slots, bars } = value;
  const max = Math.max(...bars.map(sum), 1);
  const totals = LEVELS.map((_, level) => sum(bars.map((bar) => bar[level] ?? 0)));
  const path = (level: number) =>
    bars
      .map((bar, at) =>
        bar[level]
          ? `M${at + 0.08} ${100 - (100 * sum(bar.slice(0, level))) / max}h.84v${-Math.max((100 * bar[level]) / max, 1.5)}h-.84z`
          : "",
      )
      .join("");
  const legend = (slot = -1) => {
    const counts = bars[slot] ?? totals;
    const only = (level: string) => ({
      q: withFilter(search.query, { name: "detected_level", source: "record" }, "=", level),
      line: "",
    });
    const links = LEVELS.map(
      (level, at) =>
        Boolean(totals[at]) && (
          <Link class={`level-${level}`} to={only(level)}>
            {level} {number(counts[at] ?? 0)}
          </Link>
        ),
    );
    return (
      <div class="buttons">
        <b>{pluralize(sum(counts), "line")}</b>
        {links}
      </div>
    );
  };
  return (
    <div class="histogram">
      <Plot label="Histogram" slots={slots} scale={[number(max)]} legend={legend}>
        {LEVELS.map((level, at) => <path class={`level-${level}`} d={path(at)} />).reverse()}
      </Plot>
    </div>
  );
}
