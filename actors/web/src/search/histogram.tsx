// How many lines there are over time, by level. It has its own requests, so its failure hides no line.

import { Link } from "../address";
import { ask } from "../api";
import { counted, number, sum } from "../format";
import { MS, nanos } from "../time";
import { useAnswer } from "../ui/answer";
import { Trouble } from "../ui/notice";
import { withFilter } from "./logql";
import { Plot, slotsOf } from "./plot";
import { type Range, stepOf } from "./range";
import type { Question, Result, Series } from "./records";
import { knownLevel, LEVELS } from "./row";

const BARS_MAX = 100;

/** For each slot, a count for each of LEVELS. */
async function count({ query, range }: Question, signal: AbortSignal): Promise<{ slots: Range[]; bars: number[][] }> {
  const step = stepOf(range, BARS_MAX);
  const slots = slotsOf(range, step);
  const bars = slots.map(() => LEVELS.map(() => 0));
  // A window holds its end and not its start. One nanosecond earlier it holds the very lines of its slot.
  const counting = (span: bigint) =>
    `sum by (detected_level) (count_over_time(${query}\n[${span / MS}ms${span % MS}ns] offset 1ns))`;
  const add = (end: bigint, { detected_level }: Series["metric"], value: string) => {
    const [bar, level] = [
      bars[slots.findIndex((slot) => slot.end === end)],
      LEVELS.indexOf(knownLevel(detected_level)),
    ];
    if (bar) bar[level] = (bar[level] ?? 0) + Number(value);
  };
  const { whole = [], cut = [] } = Object.groupBy(slots, ({ start, end }) => (end - start === step ? "whole" : "cut"));
  const countWhole = async (first?: Range, last?: Range) => {
    if (!first || !last) return;
    const { data } = await ask<Result<Series>>(
      "query_range",
      { query: counting(step), start: first.end, end: last.end, step: `${step / MS}ms` },
      signal,
    );
    data.result.forEach(({ metric, values }) =>
      values.forEach(([seconds, value]) => add(nanos(seconds * 1000), metric, value)),
    );
  };
  const countCut = async ({ start, end }: Range) => {
    const { data } = await ask<Result<Series & { value: [number, string] }>>(
      "query",
      { query: counting(end - start), time: end },
      signal,
    );
    data.result.forEach(({ metric, value }) => add(end, metric, value[1]));
  };
  await Promise.all([countWhole(whole[0], whole.at(-1)), ...cut.map(countCut)]);
  return { slots, bars };
}

export function Histogram({ question }: { question: Question }) {
  const { value, trouble } = useAnswer((signal) => count(question, signal), [question]);
  if (!value)
    return (
      <div class="histogram">
        <Trouble why={trouble && `No histogram: ${trouble}`} />
      </div>
    );
  const { slots, bars } = value;
  const most = Math.max(...bars.map(sum), 1);
  const totals = LEVELS.map((_, level) => sum(bars.map((bar) => bar[level] ?? 0)));
  const path = (level: number) =>
    bars
      .map((bar, at) =>
        bar[level]
          ? `M${at + 0.08} ${100 - (100 * sum(bar.slice(0, level))) / most}h.84v${-Math.max((100 * bar[level]) / most, 1.5)}h-.84z`
          : "",
      )
      .join("");
  const legend = (slot = -1) => {
    const counts = bars[slot] ?? totals;
    const only = (level: string) => ({
      q: withFilter(question.query, { name: "detected_level", source: "record" }, "=", level),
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
        <b>{counted(sum(counts), "line")}</b>
        {links}
      </div>
    );
  };
  return (
    <div class="histogram">
      <Plot label="Histogram" slots={slots} scale={[number(most)]} legend={legend}>
        {LEVELS.map((level, at) => <path class={`level-${level}`} d={path(at)} />).reverse()}
      </Plot>
    </div>
  );
}
