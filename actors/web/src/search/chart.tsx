// The answer to a metric query: a line for each series, and a table of them.

import { useEffect, useMemo } from "preact/hooks";
import { ask } from "../api";
import { counted } from "../format";
import { MS, nanos } from "../time";
import { useAnswer } from "../ui/answer";
import { CostView } from "./explain";
import { selector } from "./logql";
import { Plot, slotsOf } from "./plot";
import { stepOf } from "./range";
import type { Question, Result, Series } from "./records";
import { brief } from "./text";

const POINTS_MAX = 300;
const COLOURS = [4, 3, 2, 5, 6, 1];
const PRECISE = new Intl.NumberFormat("en", {
  maximumSignificantDigits: 4,
  maximumFractionDigits: 0,
  roundingPriority: "morePrecision",
});

const shown = (value?: number) => (value === undefined ? "" : PRECISE.format(value));
const colour = (series: number) => `colour-${COLOURS[series % COLOURS.length]}`;

/** Each slot has the value at the next multiple of the step. */
async function evaluate({ query, range, explain }: Question, signal: AbortSignal) {
  const step = stepOf(range, POINTS_MAX);
  const slots = slotsOf(range, step);
  const start = range.start - (range.start % step) + step;
  const asked = {
    query,
    start,
    end: start + BigInt(slots.length - 1) * step,
    step: `${step / MS}ms`,
    explain: String(explain),
  };
  const { result, ...cost } = (await ask<Result<Series>>("query_range", asked, signal)).data;
  const series = result.map(({ metric, values }) => {
    const known = new Map(
      values.map(([seconds, value]) => [
        Number((nanos(seconds * 1000) - start) / step),
        Number(value.replace("Inf", "Infinity")),
      ]),
    );
    const finite = [...known.values()].filter(Number.isFinite).sort((one, other) => one - other);
    return {
      name: selector(metric),
      points: slots.map((_, at) => known.get(at)),
      last: [...known.values()].at(-1),
      least: finite[0],
      most: finite.at(-1),
    };
  });
  return { slots, series, cost };
}

/** A gap stays a gap, and a point between two gaps is a dot. */
function path(points: (number | undefined)[], low: number, high: number): string {
  const part = (value = NaN, at: number) =>
    Number.isFinite(value)
      ? `${Number.isFinite(points[at - 1]) ? "L" : "M"}${at + 0.5} ${(99 - (98 * (value - low)) / (high - low || 1)).toFixed(1)}h0`
      : "";
  return points.map(part).join("");
}

export function Chart({ question, fail }: { question: Question; fail: (why: string) => void }) {
  const { value, trouble } = useAnswer((signal) => evaluate(question, signal), [question]);
  useEffect(() => void (trouble && fail(trouble)), [trouble]);
  const series = value?.series ?? [];
  const [low, high] = [
    Math.min(0, ...series.map(({ least }) => least ?? 0)),
    Math.max(0, ...series.map(({ most }) => most ?? 0)),
  ];
  const paths = useMemo(
    () => series.map(({ points }, at) => <path class={colour(at)} d={path(points, low, high)} />),
    [value],
  );
  if (!value) return <p class="empty">Searching…</p>;
  const legend = (slot?: number) => (
    <table>
      <tr>
        {["series", slot === undefined ? "last" : "here", "least", "most"].map((title) => (
          <th>{title}</th>
        ))}
      </tr>
      {series.map(({ name, points, last, least, most }, at) => (
        <tr>
          <td class={colour(at)}>{brief(name)}</td>
          {[slot === undefined ? last : points[slot], least, most].map((one) => (
            <td>{shown(one)}</td>
          ))}
        </tr>
      ))}
    </table>
  );
  return (
    <div class="scroll chart">
      <CostView found={counted(series.length, "series", "series")} cost={value.cost} empty={!series.length} />
      {series.length > 0 && (
        <Plot label="Chart" slots={value.slots} scale={[shown(high), shown(low)]} legend={legend}>
          {paths}
        </Plot>
      )}
    </div>
  );
}
