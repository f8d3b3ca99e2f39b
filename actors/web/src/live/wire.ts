// The parts of the /api/v1/live updates that the page uses. See docs/API.md.

export interface Actor {
  parent: string | null;
  state: "starting" | "running" | "backing-off" | "down" | "stopped";
  since_ms: number;
  restarts: number;
  last_reason: string | null;
  mailbox: number;
  budget: { allowed: number; seconds: number; spent: number; down_seconds: number | null } | null;
  details: Record<string, string>;
}

export interface Replica {
  phase: "recovering" | "serving" | "down";
  leads: boolean;
  term: number;
  segment_bytes: number;
  /** Older nodes omit it. */
  tiered_bytes?: number;
  head_bytes: number;
  followers: { node: number; active: boolean; caught_up: boolean; lag: number }[];
}

export interface Copy {
  shard: string;
  kind: "snapshot" | "repair";
  source: number | null;
  bytes: number;
  total_bytes: number;
  bytes_per_second: number;
  idle_seconds: number;
}

export interface StorageSummary {
  tier: {
    url: string;
    ignored_url: string | null;
    error: string | null;
    missing_objects: number;
    oldest_due: string | null;
  } | null;
  deletes: { pending: number; overdue: number; error: string | null };
}

export interface Problem {
  node: number;
  cause: "unreachable" | "disk-stalled" | "disk-slow" | "disk-full" | "link-broken" | "recovering" | "other";
  detail: string;
}

export interface Status {
  name: string;
  version: string;
  now_ms: number;
  fault_injection: boolean;
  disk: { free_bytes: number; total_bytes: number; mark: "none" | "warning" | "refusing" };
  /** Older nodes omit it. */
  storage?: StorageSummary;
  copies: Copy[];
  /** The problems of all members, as this node sees them. Older nodes omit it. */
  problems?: Problem[];
}

export interface NodeEvent {
  number: number;
  at_ms: number;
  actor: string;
  kind: "failed" | "down" | "renewed" | "back" | "peer-lost" | "peer-connected" | "peer-restarted";
  text: string;
}

export interface Member {
  node: number;
  name: string | null;
  state: "active" | "draining" | "removed";
  zone: string;
  url: string | null;
  link: string;
  reason: string | null;
  clock_ahead_ms: number;
  new_store?: string;
}

export interface ProposedMove {
  shard: string;
  from: number | null;
  to: number | null;
  why: string;
}

export interface Move extends ProposedMove {
  id: number;
  stage: string;
  copy: Copy | null;
}

export interface ClusterReport {
  seen_from: number;
  cluster: string | null;
  copies: number;
  nodes: Member[];
  moves: Move[];
}

export interface Placement {
  leader: number | null;
  nodes: number[];
  lost: number[];
}

/** Changed rows by name. Null means that the row was removed. */
export type Changes<T> = Record<string, T | null>;

export interface NodeUpdate {
  kind: "node";
  node: number;
  whole: boolean;
  status: Status;
  actors: Changes<Actor>;
  replicas: Changes<Replica>;
  events: NodeEvent[];
}

export type Update =
  | NodeUpdate
  | { kind: "silent"; node: number; why: string }
  | { kind: "cluster"; whole: boolean; name: string; cluster: ClusterReport; shards: Changes<Placement> };
