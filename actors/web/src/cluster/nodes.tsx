// Each node: its link, what it holds, its disk, heads and clock.

import { bytes, counted, sum } from "../format";
import type { Model, Node } from "../live/model";
import { askDrain, askReplace, askUndrain } from "./actions";
import { heldBy, type Shard } from "./shards";

/** A clock that is off by less is called right. */
const CLOCK_SLACK_MS = 1000;

function Numbers({ node }: { node: Node }) {
  if (!node.status) return null;
  const { free_bytes, total_bytes, mark } = node.status.disk;
  const replicas = [...node.replicas.values()];
  const ahead = node.member?.clock_ahead_ms ?? 0;
  const isOff = Math.abs(ahead) >= CLOCK_SLACK_MS;
  return (
    <dl class="facts">
      <dt>disk</dt>
      <dd class={{ none: "", warning: "warn", refusing: "bad" }[mark]}>
        {bytes(free_bytes)} of {bytes(total_bytes)} free{mark !== "none" && `, ${mark}`}
      </dd>
      <dt>records</dt>
      <dd>
        {bytes(sum(replicas.map((one) => one.segment_bytes)))} sealed,{" "}
        {bytes(sum(replicas.map((one) => one.head_bytes)))} in heads
      </dd>
      <dt>clock</dt>
      <dd class={isOff ? "warn" : ""}>
        {isOff ? `${Math.abs(ahead) / 1000} s ${ahead > 0 ? "ahead" : "behind"}` : "in step"}
      </dd>
    </dl>
  );
}

function Card({ model, node, held }: { model: Model; node: Node; held: Shard[] }) {
  const { member, silent } = node;
  const drains = member?.state === "draining";
  const about = [
    counted(held.length, "replica"),
    `leads ${held.filter(({ leader }) => leader === node).length}`,
    member?.zone && `zone ${member.zone}`,
    node.status?.version,
  ];
  return (
    <section aria-label={node.name} class={silent && "silent"}>
      <div class="title">
        <h2>{node.name}</h2>
        <span class={`grow ${silent ? "bad" : "faint"}`}>
          {silent ? node.lastSeen : "live"}
          {drains && ", draining"}
        </span>
        {silent && <button onClick={() => askReplace(model, node)}>Replace…</button>}
        <button onClick={() => (drains ? askUndrain(node) : askDrain(model, node))}>
          {drains ? "Undrain…" : "Drain…"}
        </button>
      </div>
      <p>{about.filter(Boolean).join(" · ")}</p>
      {silent ? (
        <p>
          {member?.new_store
            ? "It is back with an empty data folder, and waits to be replaced."
            : (member?.reason ?? silent)}
        </p>
      ) : (
        <Numbers node={node} />
      )}
    </section>
  );
}

export const Nodes = ({ model, shards }: { model: Model; shards: Shard[] }) => (
  <div class="nodes">
    {model.nodes.map((node) => (
      <Card key={node.id} model={model} node={node} held={heldBy(shards, node)} />
    ))}
  </div>
);
