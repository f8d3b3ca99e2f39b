// Derives each shard's health from its placement and the reports of its replicas and leader.

import { byName, bytes, pluralize } from "../format";
import type { Model, Node } from "../live/model";
import type { Move, Placement, Replica } from "../live/wire";

/** Ordered from worst to best. */
export const HEALTH = ["leaderless", "under-replicated", "moving", "lagging", "healthy"] as const;
export type Health = (typeof HEALTH)[number];

export interface Shard {
  name: string;
  placement: Placement;
  leader?: Node;
  move?: Move;
  /** Every state that applies, worst first. */
  health: Health[];
  /** The size of one replica: its segments plus its head. */
  bytes: number;
}

type ReplicaStatus = "leader" | "follower" | "lagging" | "recovering" | "down" | "offline" | "lost" | "joining" | "";

/** A node with an older version sends no reports but still participates, so its link is checked too. */
const isOffline = (node: Node) => Boolean(node.unresponsive) && node.member?.link !== "connected";

const size = (replica?: Replica) => (replica ? replica.segment_bytes + replica.head_bytes : 0);

/** Returns the shard's leader. If two nodes claim leadership, the higher term wins. */
function leaderOf(name: string, placement: Placement, nodes: Node[]): Node | undefined {
  const term = (node: Node) => node.replicas.get(name)?.term ?? 0;
  const claiming = nodes.filter((node) => !node.unresponsive && node.replicas.get(name)?.leads);
  const unreportedLeader = (node: Node) =>
    node.id === placement.leader && (node.unresponsive || !node.status) && !isOffline(node);
  return claiming.sort((one, other) => term(other) - term(one))[0] ?? nodes.find(unreportedLeader);
}

const followerProgress = ({ leader, name }: Shard, node: Node) =>
  leader?.unresponsive
    ? undefined
    : leader?.replicas.get(name)?.followers.find((follower) => follower.node === node.id);

function replicaStatus(shard: Shard, node: Node): ReplicaStatus {
  if (node === shard.leader) return "leader";
  if (shard.move?.to === node.id) return "joining";
  if (!shard.placement.nodes.includes(node.id)) return "";
  if (shard.placement.lost.includes(node.id)) return "lost";
  const progress = followerProgress(shard, node);
  if (progress ? !progress.active && node.unresponsive : isOffline(node)) return "offline";
  const phase = node.unresponsive || !node.status ? "serving" : (node.replicas.get(shard.name)?.phase ?? "recovering");
  if (phase !== "serving") return phase;
  if (progress && !progress.active) return "offline";
  return progress && !progress.caught_up ? "lagging" : "follower";
}

/** Returns all Raft groups, least healthy first, then by name. */
export function shards({ shards: placements, nodes, cluster }: Model): Shard[] {
  const all = [...placements].map(([name, placement]) => {
    const [leader, move] = [leaderOf(name, placement, nodes), cluster?.moves.find(({ shard }) => shard === name)];
    const shard: Shard = {
      name,
      placement,
      leader,
      move,
      health: [],
      bytes: Math.max(...nodes.map((node) => size(node.replicas.get(name)))),
    };
    const statuses = nodes.map((node) => replicaStatus(shard, node));
    const live = statuses.filter((one) => one === "leader" || one === "follower" || one === "lagging").length;
    const wanted = name === "metadata" ? placement.nodes.length : (cluster?.copies ?? 0);
    const applies = [!leader, live < wanted, Boolean(move), statuses.includes("lagging")];
    shard.health = applies.includes(true) ? HEALTH.filter((_, at) => applies[at]) : ["healthy"];
    return shard;
  });
  const rank = ({ health }: Shard) => HEALTH.indexOf(health[0] ?? "healthy");
  return all.sort((one, other) => rank(one) - rank(other) || byName(one.name, other.name));
}

export interface Cell {
  status: ReplicaStatus;
  note: string;
}

export function cell(shard: Shard, node: Node): Cell {
  const current = replicaStatus(shard, node);
  const [replica, lag] = [
    node.unresponsive ? undefined : node.replicas.get(shard.name),
    followerProgress(shard, node)?.lag,
  ];
  const parts = [
    shard.move?.from === node.id && "leaving",
    replica && shard.name !== "metadata" && bytes(size(replica)),
    current === "leader" && replica?.tiered_bytes && `${bytes(replica.tiered_bytes)} tiered`,
    // A new leader does not know a follower's lag until the follower has responded.
    (current === "follower" || current === "lagging") && lag && `${pluralize(lag, "entry", "entries")} behind`,
  ];
  return { status: current, note: current && parts.filter(Boolean).join(" · ") };
}

/** Returns the data shards that are placed on a node. */
export const shardsOnNode = (all: Shard[], node: Node): Shard[] =>
  all.filter(({ name, placement }) => name !== "metadata" && placement.nodes.includes(node.id));
