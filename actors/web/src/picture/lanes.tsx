// The timeline of a run: a lane for the cluster, one for each node, and one for the clients' writes.

import type { ComponentChildren } from "preact";
import { number, pluralize } from "../format";
import { pure, sameFields } from "../ui/pure";
import { failures, isWrite, type Mark, phases, type Run, seconds, type Span } from "./run";

/** The share of the width that a label needs for each character. */
const CHARACTER = 0.007;
/** The ends of the latency axis, as powers of ten of a millisecond. */
const [FASTEST, SLOWEST] = [-1, 5];

const percent = (share: number) => `${Math.min(Math.max(share, 0), 1) * 100}%`;
const label = ({ text }: Span) => text.split(/[ (]/)[0] ?? "";

function Bar({ span, end, kind, children }: { span: Span; end: number; kind: string; children?: ComponentChildren }) {
  const style = {
    left: percent(span.from_ms / end),
    width: percent((Math.min(span.until_ms, end) - span.from_ms) / end),
  };
  return span.from_ms > end ? null : (
    <span class={`span is-${kind}`} style={style} title={`${seconds(span.from_ms)}: ${span.text}`}>
      {children}
    </span>
  );
}

/** Shows marks in as many rows as it takes for their labels not to overlap. */
function Marks({ marks, end }: { marks: Mark[]; end: number }) {
  const isFree = (row: Mark[], at: number) =>
    row.every((mark) => Math.max(mark.until_ms, mark.from_ms + (label(mark).length + 1) * CHARACTER * end) < at);
  const rows: Mark[][] = [];
  for (const mark of marks.filter(({ from_ms }) => from_ms <= end))
    (rows.find((row) => isFree(row, mark.from_ms)) ?? rows[rows.push([]) - 1])?.push(mark);
  return rows.map((row) => (
    <div class="track">
      {row.map((mark) => (
        <Bar span={mark} end={end} kind={mark.kind}>
          {label(mark)}
        </Bar>
      ))}
    </div>
  ));
}

const Lane = ({ name, note, children }: { name: string; note?: string; children: ComponentChildren }) => (
  <section class="lane" aria-label={name}>
    <h2>
      {name} <div class="faint">{note}</div>
    </h2>
    <div>{children}</div>
  </section>
);

function Writes({ writes, end }: { writes: Mark[]; end: number }) {
  const height = (ms: number) => percent((SLOWEST - Math.log10(ms)) / (SLOWEST - FASTEST));
  const took = ({ from_ms, until_ms }: Mark) => until_ms - from_ms;
  const unconfirmed = writes.filter(({ kind }) => kind !== "write").length;
  return (
    <Lane name="write latency" note={`${pluralize(writes.length, "write")}, ${number(unconfirmed)} given up`}>
      <svg role="img" aria-label="The latency of each write, with its retries">
        {[1, 100, 10_000].map((ms) => (
          <>
            <line x2="100%" y1={height(ms)} y2={height(ms)} />
            <text x="100%" y={height(ms)}>
              {ms < 1000 ? `${ms} ms` : `${ms / 1000} s`}
            </text>
          </>
        ))}
        {writes
          .filter(({ from_ms }) => from_ms <= end)
          .map((write) => (
            <circle class={`is-${write.kind}`} cx={percent(write.from_ms / end)} cy={height(took(write))} r={2}>
              <title>{`${seconds(write.from_ms)}: ${write.text} waited ${number(took(write))} ms`}</title>
            </circle>
          ))}
      </svg>
    </Lane>
  );
}

export const Lanes = pure(({ run, end }: { run: Run; end: number }) => {
  // One cause may violate many invariants at once, and each would take a row.
  const violation = run.marks.find(({ kind }) => kind === "violation");
  const marks = run.marks.filter((mark) => !isWrite(mark) && (mark.kind !== "violation" || mark === violation));
  const nodes = [...new Set(run.samples.map(({ node }) => node))].sort((one, other) => one - other);
  return (
    <>
      <Lane name="cluster">
        <Marks marks={marks.filter(({ nodes }) => nodes.length === 0)} end={end} />
      </Lane>
      {nodes.map((node) => (
        <Lane name={`node-${node}`}>
          <div class="track phases">
            {phases(run, node).map((phase) => (
              <Bar span={phase} end={end} kind={phase.kind}>
                {phase.text}
              </Bar>
            ))}
            {failures(run, node).map((failure) => (
              <Bar span={failure} end={end} kind="failure" />
            ))}
          </div>
          <Marks marks={marks.filter(({ nodes }) => nodes.includes(node))} end={end} />
        </Lane>
      ))}
      <Writes writes={run.marks.filter(isWrite)} end={end} />
    </>
  );
}, sameFields);
