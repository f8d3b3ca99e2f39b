// What the page knows of the cluster: all updates, applied in their order.

import { age } from "../format";
import type {
  Actor,
  Changes,
  ClusterReport,
  Member,
  NodeEvent,
  NodeUpdate,
  Placement,
  Replica,
  Status,
  Update,
} from "./wire";

const EVENTS_MAX = 1000;

/** One node as it last reported. A silent node keeps its last state. */
export class Node {
  member?: Member;
  status?: Status;
  /** Why it does not report. */
  silent?: string;
  /** When it last reported, by the clock of the browser. */
  heard = 0;
  readonly actors = new Map<string, Actor>();
  readonly replicas = new Map<string, Replica>();
  /** When actors last failed, by the clock of the node. */
  readonly failures = new Map<string, number>();

  constructor(readonly id: number) {}

  get name(): string {
    return this.status?.name ?? this.member?.name ?? `node ${this.id}`;
  }

  get lastSeen(): string {
    return this.heard ? `last seen ${age(Date.now() - this.heard)} ago` : "not seen";
  }
}

export type Happening = NodeEvent & { key: string; node: Node };

/** Says whether a name came or went. */
function change<T>(rows: Map<string, T>, changes: Changes<T>, whole: boolean): boolean {
  let reshaped = whole;
  if (whole) rows.clear();
  for (const [name, row] of Object.entries(changes)) {
    reshaped ||= !row || !rows.has(name);
    if (row) rows.set(name, row);
    else rows.delete(name);
  }
  return reshaped;
}

export class Model {
  name = "";
  cluster?: ClusterReport;
  /** By number. */
  nodes: Node[] = [];
  readonly shards = new Map<string, Placement>();
  /** The newest first. */
  events: Happening[] = [];
  /** Changes when an actor comes or goes. */
  shape = 0;
  /** Why the page hears nothing. */
  trouble?: string;

  nameOf(id: number): string {
    return this.nodes.find((node) => node.id === id)?.name ?? `node ${id}`;
  }

  private node(id: number): Node {
    const node = this.nodes.find((known) => known.id === id) ?? new Node(id);
    if (!this.nodes.includes(node)) this.nodes = [...this.nodes, node].sort((one, other) => one.id - other.id);
    return node;
  }

  /** Says whether the update is news that is to be drawn at once. */
  apply(update: Update): boolean {
    this.trouble = undefined;
    if (update.kind === "cluster") {
      [this.name, this.cluster] = [update.name, update.cluster];
      change(this.shards, update.shards, update.whole);
      update.cluster.nodes.forEach((member) => (this.node(member.node).member = member));
      this.nodes = this.nodes.filter((node) => node.member?.state !== "removed");
      return true;
    }
    const node = this.node(update.node);
    const before = node.silent;
    node.silent = update.kind === "silent" ? update.why : undefined;
    if (update.kind === "node") this.hear(node, update);
    return before !== node.silent || (update.kind === "node" && (update.whole || update.events.length > 0));
  }

  private hear(node: Node, { whole, status, actors, replicas, events }: NodeUpdate): void {
    [node.status, node.heard] = [status, Date.now()];
    if (change(node.actors, actors, whole)) this.shape += 1;
    change(node.replicas, replicas, whole);
    if (whole) node.failures.clear();
    if (events.length === 0) return;
    const all = new Map(this.events.map((event) => [event.key, event]));
    for (const event of events) {
      if (event.kind === "failed" || event.kind === "down") node.failures.set(event.actor, event.at_ms);
      const key = `${node.id} ${event.at_ms} ${event.number}`;
      all.set(key, { ...event, key, node });
    }
    this.events = [...all.values()]
      .sort((one, other) => other.at_ms - one.at_ms || other.number - one.number)
      .slice(0, EVENTS_MAX);
  }
}
