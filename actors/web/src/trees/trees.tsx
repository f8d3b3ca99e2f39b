// The supervision trees of all nodes, side by side.

import { useMemo, useState } from "preact/hooks";
import { address, go } from "../address";
import { counted, sum } from "../format";
import type { Model } from "../live/model";
import { NodeColumns } from "../live/watched";
import { zone } from "../settings";
import { Count, Filter } from "../ui/filter";
import { moveInGrid, selects, useKeys } from "../ui/keys";
import { pure, sameData } from "../ui/pure";
import { ActorPanel } from "./actor";
import { History } from "./history";
import { branches, type Row, rows, type Sort, troubled } from "./rows";

interface RowProps {
  row: Row;
  /** The node whose cell is selected. */
  selected?: number;
  setOpen: (name: string, open: boolean) => void;
}

const TreeRow = pure(({ row: { name, depth, open, folded, cells }, selected, setOpen }: RowProps) => {
  const pressed = (event: KeyboardEvent) => {
    if (open === undefined || event.altKey || event.key !== (open ? "ArrowLeft" : "ArrowRight")) return;
    event.preventDefault();
    setOpen(name, !open);
  };
  return (
    <div role="row" aria-level={depth + 1} aria-expanded={open} aria-label={name}>
      <div
        role="rowheader"
        tabIndex={-1}
        style={{ "--depth": depth }}
        onKeyDown={pressed}
        onClick={(event) => selects(event) || setOpen(name, !open)}
      >
        {name.split("/").at(-1)} {folded > 0 && <span class="faint">+{folded}</span>}
      </div>
      {cells.map(({ node, tone, state, note }) => (
        <div
          role="gridcell"
          tabIndex={-1}
          class={tone}
          aria-selected={node === selected}
          onClick={(event) => state && !selects(event) && go({ node: String(node), actor: name })}
        >
          {state} <span>{note}</span>
        </div>
      ))}
    </div>
  );
}, sameData);

export function Trees({ model }: { model: Model }) {
  const { nodes } = model;
  const { filter = "", only, actor } = address.value;
  const node = nodes.find(({ id }) => String(id) === address.value.node);
  // A new object sorts again, also by the same column.
  const [sort, setSort] = useState<{ by: Sort }>({ by: "name" });
  // A new filter begins with everything folded.
  const narrowing = `${filter}\n${only}`;
  const [opened, setOpened] = useState<Record<string, ReadonlyMap<string, boolean>>>({});
  const setOpen = (name: string, open: boolean) =>
    setOpened((all) => ({ ...all, [narrowing]: new Map(all[narrowing]).set(name, open) }));
  const roots = useMemo(() => branches(nodes, sort.by), [model.shape, nodes.length, sort]);
  const trouble = troubled(nodes);
  const notable = new Set(Object.entries(trouble).flatMap(([kind, names]) => (!only || only === kind ? names : [])));
  const [narrowed, sought] = [Boolean(filter || only), filter.trim().toLowerCase()];
  const standsOut = (name: string) =>
    narrowed ? name.includes(sought) && (!only || notable.has(name)) : notable.has(name) || name === actor;
  const shown = rows(roots, nodes, { opened: opened[narrowing] ?? new Map(), standsOut, narrowed });
  useKeys({ Escape: () => go({ node: "", actor: "" }) });
  return (
    <>
      <div class="bar">
        <Filter label="Filter actors" />
        <Count only="not running" count={trouble["not running"].length} tone="bad" />
        <Count only="restarted" count={trouble.restarted.length} tone="warn" />
        <span class="faint grow">
          {counted(sum(nodes.map(({ actors }) => actors.size)), "actor")} on {counted(nodes.length, "node")}
        </span>
        <span class="faint">Sort by</span>
        {(["name", "mailbox", "restarts"] as const).map((by) => (
          <button aria-pressed={by === sort.by} onClick={() => setSort({ by })}>
            {by}
          </button>
        ))}
      </div>
      <div class="split">
        <div
          key={narrowing}
          role="treegrid"
          class="grid"
          aria-label="Supervision trees"
          tabIndex={0}
          style={{ "--nodes": nodes.length }}
          onKeyDown={moveInGrid}
        >
          <NodeColumns first={shown.length ? "actor" : "no actor fits"} nodes={nodes} />
          {shown.map((row) => (
            <TreeRow key={row.name} row={row} selected={row.name === actor ? node?.id : undefined} setOpen={setOpen} />
          ))}
        </div>
        <div class="side">
          {node && actor && <ActorPanel node={node} name={actor} />}
          <History events={model.events} zone={zone.value} />
        </div>
      </div>
    </>
  );
}
