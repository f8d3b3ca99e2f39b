// Query statistics and the explain dialog: what each shard read, what it skipped and why, and how long it took.

import type { ComponentChildren } from "preact";
import { bytes, pluralize, number, sum } from "../format";
import { show } from "../ui/dialog";
import { NothingFound } from "./empty";
import type { QueryStats } from "./records";

interface ScanStats {
  skipped: Record<string, number>;
  read: { blocks: number; batches: number; records: number; bytes: number };
}

export interface QueryExplanation {
  query: string;
  total: ScanStats;
  shards: (ScanStats & {
    shard: string;
    replicas: { node: number | null }[];
    time: { askedSeconds: number; scanSeconds: number };
  })[];
}

const SKIPPED = {
  OutOfRange: "out of the time range",
  OfOtherStreams: "in other streams",
  WithoutIds: "without the searched ID or field value",
  BeyondLimit: "beyond the limit",
  HiddenByRetention: "hidden by retention",
};

interface Part {
  label: string;
  count: number;
}

/** Splits the blocks into read and skipped, by reason. Batches in the head count as blocks. */
const parts = ({ read, skipped }: ScanStats): Part[] => [
  { label: "read", count: read.blocks + read.batches },
  ...Object.entries(SKIPPED).map(([why, label]) => ({
    label,
    count: (skipped[`blocks${why}`] ?? 0) + (skipped[`batches${why}`] ?? 0),
  })),
];

const blocksOf = (work: ScanStats) => sum(parts(work).map(({ count }) => count));
const colour = (part: number) => `colour-${[4, 3, 2, 5, 6, 1][part]}`;
const ms = (seconds: number) => `${(seconds * 1000).toFixed(1)} ms`;
const describeParts = (all: Part[]) =>
  all
    .filter(({ count }) => count)
    .map(({ label, count }) => `${number(count)} ${label}`)
    .join(", ") || "none";

const Bar = ({ of, max }: { of: Part[]; max: number }) => (
  <div class="stack" role="img" aria-label={describeParts(of)} title={describeParts(of)}>
    {of.map(({ count }, at) => (
      <span class={colour(at)} style={{ width: `${(100 * count) / (max || 1)}%` }} />
    ))}
  </div>
);

function ExplainView({ explained: { query, total, shards } }: { explained: QueryExplanation }) {
  const [max, longest] = [Math.max(...shards.map(blocksOf)), Math.max(...shards.map(({ time }) => time.askedSeconds))];
  return (
    <div class="explain" tabIndex={0}>
      <code>{query}</code>
      <Bar of={parts(total)} max={blocksOf(total)} />
      <p class="buttons">
        Blocks:{" "}
        {parts(total).map((part, at) => part.count > 0 && <span class={colour(at)}>{describeParts([part])}</span>)}
      </p>
      <table>
        <tr>
          {["shard", "node", "blocks", "records read", "scan and wait time", "time"].map((title) => (
            <th>{title}</th>
          ))}
        </tr>
        {shards.map(({ shard, replicas, time: { askedSeconds, scanSeconds }, ...work }) => (
          <tr>
            <td>{shard}</td>
            <td>{replicas.map(({ node }) => node).join(", ")}</td>
            <td>
              <Bar of={parts(work)} max={max} />
            </td>
            <td>{number(work.read.records)}</td>
            <td>
              <Bar
                of={[
                  { label: "ms scan", count: 1000 * scanSeconds },
                  { label: "ms waiting", count: 1000 * Math.max(askedSeconds - scanSeconds, 0) },
                ]}
                max={1000 * longest}
              />
            </td>
            <td>{ms(askedSeconds)}</td>
          </tr>
        ))}
      </table>
    </div>
  );
}

function emptyResultReason(total: ScanStats): string {
  if (total.read.records > 0) return `${pluralize(total.read.records, "record")} were read, but none matched.`;
  return blocksOf(total)
    ? `Blocks: ${describeParts(parts(total))}.`
    : "The cluster has no records yet. Try millpond send FILE.";
}

interface QueryStatsProps {
  found: string;
  queryStats: QueryStats;
  empty: boolean;
  children?: ComponentChildren;
}

export function QueryStatsView({
  found,
  queryStats: {
    stats: { summary },
    explain,
  },
  empty,
  children,
}: QueryStatsProps) {
  const skipped =
    explain &&
    `, skipped ${pluralize(
      sum(
        parts(explain.total)
          .slice(1)
          .map(({ count }) => count),
      ),
      "block",
    )}`;
  return (
    <>
      <div class="bar">
        <b role="status">{found}</b>
        <span class="faint grow cost">
          read {pluralize(summary.totalLinesProcessed, "record")} ({bytes(summary.totalBytesProcessed)}){skipped} in{" "}
          {ms(summary.execTime)}
        </span>
        {children}
        {explain && <button onClick={() => show("Explain", () => <ExplainView explained={explain} />)}>Explain</button>}
      </div>
      {empty && <NothingFound why={explain && emptyResultReason(explain.total)} />}
    </>
  );
}
