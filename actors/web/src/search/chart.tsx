// The result of a metric query that was written in LogQL.

import { useEffect } from "preact/hooks";
import { lokiRequest } from "../api";
import { pluralize } from "../format";
import { MS, nanos } from "../time";
import { useRequest } from "../ui/request";
import { QueryStatsView } from "./explain";
import { linesOf, zoomed } from "./links";
import { selector } from "./logql";
import { sourceOf, withLabels } from "./metric";
import { type Range, stepOf } from "./range";
import type { Result, ResultProps, SearchRequest, Series } from "./records";
import { type NamedSeries, SeriesChart } from "./series";
import { parseSample, slotsOf } from "./slots";

const POINTS_MAX = 300;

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
    explain: String(Boolean(explain)),
  };
  const { result, ...queryStats } = (await lokiRequest<Result<Series>>("query_range", parameters, signal)).data;
  const series = result.map(({ metric, values }): NamedSeries => {
    const known = new Map(
      values.map(([seconds, value]) => [Number((nanos(seconds * 1000) - start) / step), parseSample(value)]),
    );
    return {
      labels: metric,
      name: selector(metric),
      points: slots.map((_, at) => known.get(at)),
      summary: [...known.values()].at(-1),
    };
  });
  return { step, slots, series, queryStats, source: sourceOf(query) };
}

export function Chart({ search, fail }: ResultProps) {
  const { value, error } = useRequest((signal) => evaluate(search, signal), [search]);
  useEffect(() => void (error && fail(error)), [error]);
  if (!value) return <p class="empty">Searching…</p>;
  const { step, slots, series, queryStats, source } = value;
  const linesBehind = (one?: NamedSeries, slot?: Range) => {
    if (!source) return slot ? zoomed(slot) : {};
    const query = withLabels(search.query, source, one?.labels ?? {});
    if (!slot) return linesOf(query);
    // A LogQL window includes its end, and a search includes its start.
    const end = slot.start - (slot.start % step) + step - source.offset + 1n;
    return linesOf(query, { start: end - (source.window || step), end });
  };
  return (
    <div class="scroll">
      <QueryStatsView
        found={pluralize(series.length, "series", "series")}
        queryStats={queryStats}
        empty={!series.length}
      />
      {series.length > 0 && (
        <SeriesChart slots={slots} series={series} unit="number" titles={["Series", "Last"]} linesOf={linesBehind} />
      )}
    </div>
  );
}
