// The trees of all nodes as one table: a row for each name of an actor, a cell for each node.

import { age, byName, counted, number } from "../format";
import type { Node } from "../live/model";
import type { Actor } from "../live/wire";

/** A cell is marked for so long after a failure. */
const MARKED_MS = 10_000;

export type Sort = "name" | "mailbox" | "restarts";

export interface Branch {
  name: string;
  children: Branch[];
  /** How many rows are below it. */
  size: number;
}

export interface Cell {
  node: number;
  tone: string;
  state: string;
  note: string;
}

export interface Row {
  name: string;
  depth: number;
  /** Undefined for a leaf. */
  open?: boolean;
  folded: number;
  cells: Cell[];
}

/** The order is fixed here and not with each update, so no row moves by itself. */
export function branches(nodes: Node[], sort: Sort): Branch[] {
  const parents = new Map<string, string | null>();
  for (const node of nodes) node.actors.forEach((actor, name) => parents.set(name, actor.parent));
  const below = Map.groupBy(parents.keys(), (name) =>
    parents.has(parents.get(name) ?? "") ? parents.get(name) : null,
  );
  const grow = (parent: string | null): (Branch & { weight: number })[] =>
    (below.get(parent) ?? [])
      .map((name) => {
        const children = grow(name);
        const own = sort === "name" ? [] : nodes.map((node) => node.actors.get(name)?.[sort] ?? 0);
        const weight = Math.max(0, ...own, children[0]?.weight ?? 0);
        return { name, children, weight, size: children.reduce((all, child) => all + child.size + 1, 0) };
      })
      .sort((one, other) => other.weight - one.weight || byName(one.name, other.name));
  return grow(null);
}

/** The names of actors that should run and do not, and of those that have failed; one entry for each node. */
export function troubled(nodes: Node[]): Record<"not running" | "restarted", string[]> {
  const idle: string[] = [];
  for (const node of nodes.filter((node) => !node.silent)) {
    node.actors.forEach(({ state }, name) => state !== "running" && state !== "stopped" && idle.push(name));
  }
  return {
    "not running": idle,
    restarted: nodes.flatMap((node) => [...node.failures.keys()].filter((name) => node.actors.has(name))),
  };
}

function note({ restarts, last_reason, mailbox, details, state }: Actor): string {
  const parts = [
    restarts > 0 && counted(restarts, "restart"),
    (restarts > 0 || state !== "running") && last_reason,
    mailbox > 0 && `${number(mailbox)} waiting`,
    (details.role ?? details.link)?.toLowerCase(),
  ];
  return parts.filter(Boolean).join(" · ");
}

function cell(node: Node, name: string): Cell {
  const [actor, now] = [node.actors.get(name), node.status?.now_ms ?? 0];
  if (!actor) return { node: node.id, tone: "", state: "", note: "" };
  if (node.silent) return { node: node.id, tone: "silent", state: `was ${actor.state}`, note: note(actor) };
  const failed = node.failures.get(name);
  const mark = failed === undefined ? "" : now - failed < MARKED_MS ? "marked" : "failed";
  return {
    node: node.id,
    tone: `${actor.state} ${mark}`,
    state: `${actor.state} ${age(now - actor.since_ms)}`,
    note: note(actor),
  };
}

export interface Sight {
  /** Rows that a person has opened or closed. */
  opened: ReadonlyMap<string, boolean>;
  /** Whether a row is shown, with its parents, although they are folded. */
  standsOut: (name: string) => boolean;
  /** Whether only such rows are asked for. */
  narrowed: boolean;
}

export function rows(roots: Branch[], nodes: Node[], { opened, standsOut, narrowed }: Sight): Row[] {
  const shown: Row[] = [];
  const matters = (branch: Branch): boolean => standsOut(branch.name) || branch.children.some(matters);
  const add = ({ name, children, size }: Branch, depth: number) => {
    const open = opened.get(name) ?? (depth === 0 && !narrowed);
    const row = { name, depth, open: size ? open : undefined, folded: 0, cells: nodes.map((node) => cell(node, name)) };
    const after = shown.push(row);
    children.filter((child) => open || matters(child)).forEach((child) => add(child, depth + 1));
    if (!open) row.folded = size - (shown.length - after);
  };
  roots.filter((root) => !narrowed || matters(root)).forEach((root) => add(root, 0));
  return shown;
}
