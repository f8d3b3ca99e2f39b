// The routes of consumer groups and feeds. The types are those of actors/api/kafka.rs.

import { form, request } from "../api";

export type Lag =
  | { state: "counted"; messages: number; expired: boolean }
  | { state: "uncommitted" }
  | { state: "unknown"; reason: string };

export interface Partition {
  partition: number;
  committed: number | null;
  end: number | null;
  lag: Lag;
  member: string | null;
}

export interface Topic {
  name: string;
  is_feed: boolean;
  lag: Lag;
  uncommitted_partitions: number;
  partitions?: Partition[];
}

export interface Group {
  tenant: string;
  name: string;
  selector: string;
  state: "stable" | "rebalancing" | "empty" | "unknown";
  member_count: number | null;
  members?: { id: string; client: string }[];
  topics: Topic[];
}

export interface GroupList {
  groups: Group[];
  members_unknown: string | null;
}

export interface Feed {
  tenant: string;
  name: string;
  query: string;
  author: string;
  changed_at: string;
}

export const fetchGroups = (signal: AbortSignal): Promise<GroupList> => request("api/v1/consumer-groups", { signal });

/** Returns a group with its members and partitions. */
export async function fetchGroup({ tenant, name, selector }: Group, signal: AbortSignal): Promise<Group | undefined> {
  const { groups } = await request<GroupList>(`api/v1/consumer-group?${form({ name })}`, { tenant, signal });
  return groups.find((group) => group.selector === selector);
}

export const fetchFeeds = async (signal: AbortSignal): Promise<Feed[]> =>
  (await request<{ feeds: Feed[] }>("api/v1/feeds", { signal })).feeds;
