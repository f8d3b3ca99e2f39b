// The cluster view: node cards, a grid of shards by node, and the moves in progress.

import { useState } from "preact/hooks";
import { address } from "../address";
import type { Model } from "../live/model";
import { NodeColumns } from "../live/view";
import { Count, Filter } from "../ui/filter";
import { moveInGrid, endsTextSelection } from "../ui/keys";
import { pure, sameData } from "../ui/pure";
import { confirmMove, confirmRebalance } from "./actions";
import { Moves } from "./moves";
import { Nodes } from "./nodes";
import { Quota } from "./quota";
import { type Cell, cell, HEALTH, type Health, shards } from "./shards";
import { Storage } from "./storage";

/** With more shards than this, the healthy ones are collapsed into a count. */
const HEALTHY_SHOWN_MAX = 33;

const ADVICE: Record<Health, { tone: string; next?: string }> = {
  leaderless: {
    tone: "bad",
    next: "An election takes about 2 s. If it takes longer, a majority of replicas is offline: start their nodes with millpond serve.",
  },
  "under-replicated": {
    tone: "bad",
    next: "Start the offline node. After rehome_after, its replicas are rebuilt on other nodes; add one with millpond node add if needed.",
  },
  moving: { tone: "warn", next: "Moves finish automatically. millpond node list also shows them." },
  lagging: {
    tone: "warn",
    next: "Replicas catch up automatically. If one stays behind, check its node with millpond status.",
  },
  healthy: { tone: "" },
};

interface RowProps {
  name: string;
  health: Health;
  cells: Cell[];
  choose: (shard: string, column: number) => void;
}

const ShardRow = pure(
  ({ name, health, cells, choose }: RowProps) => (
    <div role="row" aria-label={name}>
      <div role="rowheader" tabIndex={-1}>
        {name} <span class={ADVICE[health].tone || "faint"}>{health}</span>
      </div>
      {cells.map(({ status, note }, column) => (
        <div
          role="gridcell"
          tabIndex={-1}
          class={status}
          onClick={(event) => status && !endsTextSelection(event) && choose(name, column)}
        >
          {status} <span>{note}</span>
        </div>
      ))}
    </div>
  ),
  sameData,
);

export function Cluster({ model }: { model: Model }) {
  const { filter = "", only } = address.value;
  const [expanded, setExpanded] = useState(false);
  if (!model.cluster?.cluster)
    return (
      <p class="empty">This node has not joined a cluster yet. Run millpond status to see what it is waiting for.</p>
    );
  const all = shards(model);
  const withHealth = (health: Health) => all.filter((shard) => shard.health.includes(health));
  const chosen = HEALTH.find((health) => health === only);
  const worst = chosen ?? all[0]?.health[0] ?? "healthy";
  const collapsed = !expanded && !chosen && !filter && all.length > HEALTHY_SHOWN_MAX;
  const shown = (chosen ? withHealth(chosen) : all).filter(
    ({ name, health }) => name.includes(filter.trim()) && !(collapsed && health[0] === "healthy"),
  );
  const choose = (name: string, column: number) => confirmMove(model, name, model.nodes[column]);
  return (
    <>
      <div class="bar">
        <Filter label="Filter shards" />
        {HEALTH.map((health) => (
          <Count only={health} count={withHealth(health).length} tone={ADVICE[health].tone} />
        ))}
        <span class="faint grow">
          cluster {model.name}, replication factor {model.cluster.copies}, as seen by{" "}
          {model.nameOf(model.cluster.seen_from)}
        </span>
        <button onClick={() => confirmRebalance(model)}>Rebalance…</button>
      </div>
      <Nodes model={model} shards={all} />
      <Storage model={model} />
      <Quota />
      <p class="bar faint">
        {ADVICE[worst].next ?? "Select a replica to move it."}
        {collapsed && <button onClick={() => setExpanded(true)}>Show {withHealth("healthy").length} healthy</button>}
      </p>
      <div class="split">
        <div
          role="grid"
          class="grid"
          aria-label="Shards by node"
          tabIndex={0}
          style={{ "--nodes": model.nodes.length }}
          onKeyDown={moveInGrid}
        >
          <NodeColumns first="shard" nodes={model.nodes} />
          {shown.map((shard) => (
            <ShardRow
              key={shard.name}
              name={shard.name}
              health={shard.health[0] ?? "healthy"}
              cells={model.nodes.map((node) => cell(shard, node))}
              choose={choose}
            />
          ))}
        </div>
        <div class="side">
          <Moves model={model} />
        </div>
      </div>
    </>
  );
}
