// Shards by nodes, with the nodes and the moves above them.

import { useState } from "preact/hooks";
import { address } from "../address";
import { counted } from "../format";
import type { Model } from "../live/model";
import { NodeColumns } from "../live/watched";
import { Count, Filter } from "../ui/filter";
import { moveInGrid, selects } from "../ui/keys";
import { pure, sameData } from "../ui/pure";
import { askMove, askRebalance } from "./actions";
import { Moves } from "./moves";
import { Nodes } from "./nodes";
import { type Cell, cell, HEALTH, type Health, shards } from "./shards";

/** More whole shards than this are folded into their count. */
const WHOLE_SHOWN_MAX = 33;

const ADVICE: Record<Health, { tone: string; next?: string }> = {
  "without leader": {
    tone: "bad",
    next: "An election takes about 2 s. If it takes longer, most replicas are away: start their nodes with millpond serve.",
  },
  "short of copies": {
    tone: "bad",
    next: "Start the node that is away. After rehome_after its replicas are copied to other nodes; millpond node add brings one in.",
  },
  moving: { tone: "warn", next: "Moves end by themselves. millpond node list shows them too." },
  lagging: {
    tone: "warn",
    next: "A replica catches up by itself. If it stays behind, ask its node with millpond status.",
  },
  whole: { tone: "" },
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
      {cells.map(({ standing, note }, column) => (
        <div
          role="gridcell"
          tabIndex={-1}
          class={standing}
          onClick={(event) => standing && !selects(event) && choose(name, column)}
        >
          {standing} <span>{note}</span>
        </div>
      ))}
    </div>
  ),
  sameData,
);

export function Cluster({ model }: { model: Model }) {
  const { filter = "", only } = address.value;
  const [unfolded, setUnfolded] = useState(false);
  if (!model.cluster?.cluster)
    return <p class="empty">This node belongs to no cluster yet. millpond status says what it waits for.</p>;
  const all = shards(model);
  const having = (health: Health) => all.filter((shard) => shard.health.includes(health));
  const chosen = HEALTH.find((health) => health === only);
  const worst = chosen ?? all[0]?.health[0] ?? "whole";
  const folds = !unfolded && !chosen && !filter && all.length > WHOLE_SHOWN_MAX;
  const shown = (chosen ? having(chosen) : all).filter(
    ({ name, health }) => name.includes(filter.trim()) && !(folds && health[0] === "whole"),
  );
  const choose = (name: string, column: number) => askMove(model, name, model.nodes[column]);
  return (
    <>
      <div class="bar">
        <Filter label="Filter shards" />
        {HEALTH.map((health) => (
          <Count only={health} count={having(health).length} tone={ADVICE[health].tone} />
        ))}
        <span class="faint grow">
          cluster {model.name}, {counted(model.cluster.copies, "copy", "copies")}, seen from{" "}
          {model.nameOf(model.cluster.seen_from)}
        </span>
        <button onClick={() => askRebalance(model)}>Rebalance…</button>
      </div>
      <Nodes model={model} shards={all} />
      <p class="bar faint">
        {ADVICE[worst].next ?? "Choose a replica to move it."}
        {folds && <button onClick={() => setUnfolded(true)}>Show {having("whole").length} whole</button>}
      </p>
      <div class="split">
        <div
          role="grid"
          class="grid"
          aria-label="Shards by nodes"
          tabIndex={0}
          style={{ "--nodes": model.nodes.length }}
          onKeyDown={moveInGrid}
        >
          <NodeColumns first="shard" nodes={model.nodes} />
          {shown.map((shard) => (
            <ShardRow
              key={shard.name}
              name={shard.name}
              health={shard.health[0] ?? "whole"}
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
