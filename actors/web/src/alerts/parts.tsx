// The pieces that the alerts view shares with the backtest and the Kafka view.

import type { ComponentChildren } from "preact";
import { useState } from "preact/hooks";
import { address, type Address } from "../address";
import { number } from "../format";
import type { Labels } from "../search/records";
import { brief } from "../search/text";
import { zone } from "../settings";
import { formatTime } from "../time";

/** The tenant of records that were sent without one. */
export const DEFAULT_TENANT = "fake";

const TONES: Record<string, string> = {
  firing: "bad",
  matched: "bad",
  pending: "warn",
  resolved: "good",
  stable: "good",
  rebalancing: "warn",
};

export const Badge = ({ state }: { state: string }) => <span class={`badge ${TONES[state] ?? "faint"}`}>{state}</span>;

export const Time = ({ at }: { at: string }) => (
  <time dateTime={at}>{formatTime(Date.parse(at) || 0, zone.value).slice(0, 19)}</time>
);

/** The rule's name and tenant are shown next to the labels, and so are left out. */
export function LabelList({ labels }: { labels: Labels }) {
  const shown = Object.entries(labels).filter(([name]) => name !== "alertname" && name !== "millpond_tenant");
  return shown.length ? (
    <p class="label-list">
      {shown.map(([name, value]) => (
        <code>
          <span class="faint">{brief(name)}=</span>
          {brief(value)}
        </code>
      ))}
    </p>
  ) : null;
}

/** Formats a value such as `1.2345e+03`. Any other text, such as `+Inf`, is returned unchanged. */
export function formatValue(text: string): string {
  const value = Number.parseFloat(text);
  if (!Number.isFinite(value)) return text;
  return Math.abs(value) < 1 ? String(Number(value.toPrecision(3))) : number(value);
}

/** A rule without a log query, such as `vector(1)`, has no lines. */
export const hasLines = (link: string): boolean => new URLSearchParams(link).has("q");

/** Reads a link only as parameters of the search view, so it cannot lead to another page. It replaces the whole address. */
export function linesAddress(link: string, tenant: string): Address {
  const cleared = Object.fromEntries(Object.keys(address.value).map((key) => [key, ""]));
  const given = link.startsWith("?") ? Object.fromEntries(new URLSearchParams(link)) : {};
  return { ...cleared, tenant, ...given, view: "search" };
}

interface PagedProps<T> {
  items: T[];
  size: number;
  render: (item: T) => ComponentChildren;
}

/** Renders the first items of a list, with a button for more. */
export function Paged<T>({ items, size, render }: PagedProps<T>) {
  const [limit, setLimit] = useState(size);
  return (
    <>
      {items.slice(0, limit).map(render)}
      {items.length > limit && (
        <p class="buttons">
          <button type="button" onClick={() => setLimit(limit * 4)}>
            Show more
          </button>
          <span class="faint">
            {number(limit)} of {number(items.length)} are shown
          </span>
        </p>
      )}
    </>
  );
}

/** Formats a duration as a rule file does, in the largest unit that is exact. */
export function formatSeconds(seconds: number): string {
  const [unit, size] = Object.entries({ d: 86_400, h: 3600, m: 60 }).find(([, size]) => seconds % size === 0) ?? [
    "s",
    1,
  ];
  return `${seconds / size}${unit}`;
}

export const ofTenant = (tenant: string): string => (tenant === DEFAULT_TENANT ? "" : ` · tenant ${tenant}`);
