// What an answer cost, and `explain` drawn: what each shard read, what it skipped and why, and how long it took.

import type { ComponentChildren } from "preact";
import { bytes, counted, number, sum } from "../format";
import { show } from "../ui/dialog";
import type { Cost } from "./records";

interface Work {
  skipped: Record<string, number>;
  read: { blocks: number; batches: number; records: number; bytes: number };
}

export interface Explained {
  query: string;
  total: Work;
  shards: (Work & {
    shard: string;
    replicas: { node: number | null }[];
    time: { askedSeconds: number; scanSeconds: number };
  })[];
}

const SKIPPED = {
  OutOfRange: "out of the time range",
  OfOtherStreams: "of other streams",
  WithoutIds: "without the id that is sought",
  BeyondLimit: "beyond the limit",
  HiddenByRetention: "hidden by retention",
};

interface Part {
  words: string;
  count: number;
}

/** Batches in the head count as blocks. */
const parts = ({ read, skipped }: Work): Part[] => [
  { words: "read", count: read.blocks + read.batches },
  ...Object.entries(SKIPPED).map(([why, words]) => ({
    words,
    count: (skipped[`blocks${why}`] ?? 0) + (skipped[`batches${why}`] ?? 0),
  })),
];

const blocksOf = (work: Work) => sum(parts(work).map(({ count }) => count));
const colour = (part: number) => `colour-${[4, 3, 2, 5, 6, 1][part]}`;
const ms = (seconds: number) => `${(seconds * 1000).toFixed(1)} ms`;
const inWords = (all: Part[]) =>
  all
    .filter(({ count }) => count)
    .map(({ words, count }) => `${number(count)} ${words}`)
    .join(", ") || "none";

const Bar = ({ of, most }: { of: Part[]; most: number }) => (
  <div class="stack" role="img" aria-label={inWords(of)} title={inWords(of)}>
    {of.map(({ count }, at) => (
      <span class={colour(at)} style={{ width: `${(100 * count) / (most || 1)}%` }} />
    ))}
  </div>
);

function Drawn({ explained: { query, total, shards } }: { explained: Explained }) {
  const [most, longest] = [Math.max(...shards.map(blocksOf)), Math.max(...shards.map(({ time }) => time.askedSeconds))];
  return (
    <div class="explain" tabIndex={0}>
      <code>{query}</code>
      <Bar of={parts(total)} most={blocksOf(total)} />
      <p class="buttons">
        Blocks: {parts(total).map((part, at) => part.count > 0 && <span class={colour(at)}>{inWords([part])}</span>)}
      </p>
      <table>
        <tr>
          {["shard", "node", "blocks", "records read", "scan and waiting", "time"].map((title) => (
            <th>{title}</th>
          ))}
        </tr>
        {shards.map(({ shard, replicas, time: { askedSeconds, scanSeconds }, ...work }) => (
          <tr>
            <td>{shard}</td>
            <td>{replicas.map(({ node }) => node).join(", ")}</td>
            <td>
              <Bar of={parts(work)} most={most} />
            </td>
            <td>{number(work.read.records)}</td>
            <td>
              <Bar
                of={[
                  { words: "ms scan", count: 1000 * scanSeconds },
                  { words: "ms waiting", count: 1000 * Math.max(askedSeconds - scanSeconds, 0) },
                ]}
                most={1000 * longest}
              />
            </td>
            <td>{ms(askedSeconds)}</td>
          </tr>
        ))}
      </table>
    </div>
  );
}

function whyNothing(total: Work): string {
  if (total.read.records > 0)
    return `${counted(total.read.records, "record")} of these streams were read, and none passed the filters.`;
  return blocksOf(total)
    ? `Blocks: ${inWords(parts(total))}.`
    : "The cluster holds no records yet. Try millpond send FILE.";
}

interface CostProps {
  found: string;
  cost: Cost;
  empty: boolean;
  children?: ComponentChildren;
}

export function CostView({
  found,
  cost: {
    stats: { summary },
    explain,
  },
  empty,
  children,
}: CostProps) {
  const skipped =
    explain &&
    `, skipped ${counted(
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
        <span class="faint grow">
          read {counted(summary.totalLinesProcessed, "record")} ({bytes(summary.totalBytesProcessed)}){skipped} in{" "}
          {ms(summary.execTime)}
        </span>
        {children}
        {explain && <button onClick={() => show("Explain", () => <Drawn explained={explain} />)}>Explain</button>}
      </div>
      {empty && <p class="empty">Nothing was found. {explain && whyNothing(explain.total)}</p>}
    </>
  );
}
