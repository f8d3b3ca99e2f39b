// The lines of a trace in the order of time, with one lane for each service.

import { useEffect, useMemo } from "preact/hooks";
import { address } from "../address";
import { number, pluralize } from "../format";
import { SECOND } from "../time";
import { useRequest } from "../ui/request";
import { QueryStatsView } from "./explain";
import { appended, Lines, WrapSwitch } from "./lines";
import { stepOf } from "./range";
import { fetchPage, type Line, type ResultProps, type SearchRequest, valueOf } from "./records";
import { column, levelOf } from "./row";
import { brief } from "./text";

const LINES_MAX = 2000;
/** A trace can begin before the time range or end after it. */
const MARGIN = 3600n * SECOND;
const STEPS_MAX = 6;
const PRECISE = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

function duration(nanos: number): string {
  const [size, unit] =
    nanos < 1e9 ? [1e6, "ms"] : nanos < 120e9 ? [1e9, "s"] : nanos < 7200e9 ? [60e9, "min"] : [3600e9, "h"];
  return `${PRECISE.format(nanos / size)} ${unit}`;
}

function fetchTrace(search: SearchRequest, signal: AbortSignal) {
  const { start, end } = search.range;
  const range = { start: start > MARGIN ? start - MARGIN : 0n, end: end + MARGIN };
  return fetchPage({ ...search, range, oldestFirst: true }, { limit: LINES_MAX }, signal);
}

function Lanes({ services, start, length }: { services: Map<string, Line[]>; start: bigint; length: number }) {
  const step = Number(stepOf({ start: 0n, end: BigInt(length) }, STEPS_MAX + 1));
  const steps = Math.ceil(length / step) || 1;
  const share = (line?: Line) => (100 * Number((line?.at ?? start) - start)) / (steps * step);
  return (
    <div class="lanes" role="img" aria-label={`Timeline of ${[...services.keys()].join(", ")}`}>
      {[...services].map(([service, lines]) => [
        <span>{brief(service)}</span>,
        <div class="lane" style={{ "--step": `${100 / steps}%` }}>
          <hr style={{ left: `${share(lines[0])}%`, right: `${100 - share(lines.at(-1))}%` }} />
          {lines.map((line) => (
            <i
              class={`level-${levelOf(line)} ${line.id === address.value.line ? "open" : ""}`}
              style={{ left: `${share(line)}%` }}
              title={line.text.slice(0, 200)}
            />
          ))}
        </div>,
      ])}
      <div class="ticks">
        {Array.from({ length: steps + 1 }, (_, tick) => (
          <span style={{ left: `${(100 * tick) / steps}%` }}>{duration(tick * step)}</span>
        ))}
      </div>
    </div>
  );
}

export function Timeline({ search, fail }: ResultProps) {
  const { value: page, error } = useRequest((signal) => fetchTrace(search, signal), [search]);
  useEffect(() => void (error && fail(error)), [error]);
  const blocks = useMemo(() => appended([], page?.lines ?? []), [page]);
  if (!page) return <p class="empty">Searching…</p>;
  const { lines, next, highlight, queryStats } = page;
  const start = lines[0]?.at ?? 0n;
  const length = Number((lines.at(-1)?.at ?? 0n) - start);
  const services = Map.groupBy(lines, (line) => valueOf(line, "service_name"));
  const found = `${pluralize(lines.length, "line")} from ${pluralize(services.size, "service")} in ${duration(length)}`;
  return (
    <>
      <QueryStatsView found={lines.length ? found : "0 lines"} queryStats={queryStats} empty={!lines.length}>
        {lines.length > 0 && <WrapSwitch />}
      </QueryStatsView>
      {next && (
        <p class="bar warn">Only the first {number(lines.length)} lines are shown. The Lines tab has all of them.</p>
      )}
      {lines.length > 0 && (
        <div class="scroll timeline">
          <Lanes services={services} start={start} length={length} />
          <Lines
            blocks={blocks}
            highlight={highlight}
            lead={column("after", lines, ({ at }) => `+${duration(Number(at - start))}`)}
          />
        </div>
      )}
    </>
  );
}
