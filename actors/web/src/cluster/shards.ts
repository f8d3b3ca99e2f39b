// How each shard stands: where it shall be, and what its replicas and its leader say.

import { byName, bytes, counted } from "../format";
import type { Model, Node } from "../live/model";
import type { Move, Placement, Replica } from "../live/wire";

/** The worst first. */
export const HEALTH = ["without leader", "short of copies", "moving", "lagging", "whole"] as const;
export type Health = (typeof HEALTH)[number];

export interface Shard {
  name: string;
  placement: Placement;
  leader?: Node;
  move?: Move;
  /** All that holds of it, the worst first. */
  health: Health[];
  /** Of one replica: its segments and its head. */
  bytes: number;
}

type Standing = "leader" | "follower" | "lagging" | "recovering" | "down" | "away" | "lost" | "joining" | "";

/** A node of an older build reports nothing, and takes part all the same. */
const isAway = (node: Node) => Boolean(node.silent) && node.member?.link !== "connected";

const size = (replica?: Replica) => (replica ? replica.segment_bytes + replica.head_bytes : 0);

/** Of two that say they lead, the one of the later term does. */
function leaderOf(name: string, placement: Placement, nodes: Node[]): Node | undefined {
  const term = (node: Node) => node.replicas.get(name)?.term ?? 0;
  const claiming = nodes.filter((node) => !node.silent && node.replicas.get(name)?.leads);
  const unheard = (node: Node) => node.id === placement.leader && (node.silent || !node.status) && !isAway(node);
  return claiming.sort((one, other) => term(other) - term(one))[0] ?? nodes.find(unheard);
}

const asLed = ({ leader, name }: Shard, node: Node) =>
  leader?.silent ? undefined : leader?.replicas.get(name)?.followers.find((follower) => follower.node === node.id);

function standing(shard: Shard, node: Node): Standing {
  if (node === shard.leader) return "leader";
  if (shard.move?.to === node.id) return "joining";
  if (!shard.placement.nodes.includes(node.id)) return "";
  if (shard.placement.lost.includes(node.id)) return "lost";
  const led = asLed(shard, node);
  if (led ? !led.active && node.silent : isAway(node)) return "away";
  const phase = node.silent || !node.status ? "serving" : (node.replicas.get(shard.name)?.phase ?? "recovering");
  if (phase !== "serving") return phase;
  if (led && !led.active) return "away";
  return led && !led.caught_up ? "lagging" : "follower";
}

/** All groups: those in trouble first, then by name. */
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
    const standings = nodes.map((node) => standing(shard, node));
    const copies = standings.filter((one) => one === "leader" || one === "follower" || one === "lagging").length;
    const wanted = name === "metadata" ? placement.nodes.length : (cluster?.copies ?? 0);
    const holds = [!leader, copies < wanted, Boolean(move), standings.includes("lagging")];
    shard.health = holds.includes(true) ? HEALTH.filter((_, at) => holds[at]) : ["whole"];
    return shard;
  });
  const rank = ({ health }: Shard) => HEALTH.indexOf(health[0] ?? "whole");
  return all.sort((one, other) => rank(one) - rank(other) || byName(one.name, other.name));
}

export interface Cell {
  standing: Standing;
  note: string;
}

export function cell(shard: Shard, node: Node): Cell {
  const now = standing(shard, node);
  const [replica, lag] = [node.silent ? undefined : node.replicas.get(shard.name), asLed(shard, node)?.lag];
  const parts = [
    shard.move?.from === node.id && "leaving",
    replica && shard.name !== "metadata" && bytes(size(replica)),
    // A new leader does not know how far a replica is that has not answered it.
    (now === "follower" || now === "lagging") && lag && `${counted(lag, "entry", "entries")} behind`,
  ];
  return { standing: now, note: now && parts.filter(Boolean).join(" · ") };
}

/** The shards of records that are placed on a node. */
export const heldBy = (all: Shard[], node: Node): Shard[] =>
  all.filter(({ name, placement }) => name !== "metadata" && placement.nodes.includes(node.id));
