// The result of a metric query: a line chart and a table of its series.

import { useEffect, useMemo } from "preact/hooks";
import { lokiRequest } from "../api";
import { pluralize } from "../format";
import { MS, nanos } from "../time";
import { useRequest } from "../ui/request";
import { QueryStatsView } from "./explain";
import { selector } from "./logql";
import { Plot, slotsOf } from "./plot";
import { stepOf } from "./range";
import type { SearchRequest, Result, Series } from "./records";
import { brief } from "./text";

const POINTS_MAX = 300;
const COLOURS = [4, 3, 2, 5, 6, 1];
const PRECISE = new Intl.NumberFormat("en", {
  maximumSignificantDigits: 4,
  maximumFractionDigits: 0,
  roundingPriority: "morePrecision",
});

const formatValue = (value?: number) => (value === undefined ? "" : PRECISE.format(value));
const colour = (series: number) => `colour-${COLOURS[series % COLOURS.length]}`;

/** Runs the query. Each slot gets the value at the next multiple of the step. */
async function evaluate({ query, range, explain }: SearchRequest, signal: AbortSignal) {
  const step = stepOf(range, POINTS_MAX);
  const slots = slotsOf(range, step);
  const start = range.start - (range.start % step) + step;
  const parameters = {
    query,
    start,
    end: start + BigInt(slots.length - 1) * step,
    step: `${step / MS}ms`,
    explain: String(explain),
  };
  const { result, ...queryStats } = (await lokiRequest<Result<Series>>("query_range", parameters, signal)).data;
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
      min: finite[0],
      max: finite.at(-1),
    };
  });
  return { slots, series, queryStats };
}

/** Builds an SVG path. Missing points leave gaps, and an isolated point is drawn as a dot. */
function path(points: (number | undefined)[], low: number, high: number): string {
  const part = (value = NaN, at: number) =>
    Number.isFinite(value)
      ? `${Number.isFinite(points[at - 1]) ? "L" : "M"}${at + 0.5} ${(99 - (98 * (value - low)) / (high - low || 1)).toFixed(1)}h0`
      : "";
  return points.map(part).join("");
}

export function Chart({ search, fail }: { search: SearchRequest; fail: (why: string) => void }) {
  const { value, errorText } = useRequest((signal) => evaluate(search, signal), [search]);
  useEffect(() => void (errorText && fail(errorText)), [errorText]);
  const series = value?.series ?? [];
  const [low, high] = [
    Math.min(0, ...series.map(({ min }) => min ?? 0)),
    Math.max(0, ...series.map(({ max }) => max ?? 0)),
  ];
  const paths = useMemo(
    () => series.map(({ points }, at) => <path class={colour(at)} d={path(points, low, high)} />),
    [value],
  );
  if (!value) return <p class="empty">Searching…</p>;
  const legend = (slot?: number) => (
    <table>
      <tr>
        {["series", slot === undefined ? "last" : "value", "min", "max"].map((title) => (
          <th>{title}</th>
        ))}
      </tr>
      {series.map(({ name, points, last, min, max }, at) => (
        <tr>
          <td class={colour(at)}>{brief(name)}</td>
          {[slot === undefined ? last : points[slot], min, max].map((one) => (
            <td>{formatValue(one)}</td>
          ))}
        </tr>
      ))}
    </table>
  );
  return (
    <div class="scroll chart">
      <QueryStatsView
        found={pluralize(series.length, "series", "series")}
        queryStats={value.queryStats}
        empty={!series.length}
      />
      {series.length > 0 && (
        <Plot label="Chart" slots={value.slots} scale={[formatValue(high), formatValue(low)]} legend={legend}>
          {paths}
        </Plot>
      )}
    </div>
  );
}
