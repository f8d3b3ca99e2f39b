// The cluster's local and tiered bytes, the problems of its tier, and its unfinished delete requests.

import { age, bytes, number, pluralize, sum } from "../format";
import type { Model, Node } from "../live/model";

interface Notice {
  tone: "bad" | "warn" | "faint";
  text: string;
}

/** A node reports on the shards that it leads. One with an older version reports nothing. */
function notices({ name, status }: Node): Notice[] {
  if (!status?.storage) return [];
  const { tier, deletes } = status.storage;
  const all: [Notice["tone"], string | false | null | undefined][] = [
    ["bad", tier?.error && `cannot use the tier: ${tier.error}`],
    [
      "bad",
      tier &&
        tier.missing_objects > 0 &&
        `the tier lacks ${pluralize(tier.missing_objects, "object")}; see millpond tier repair --help`,
    ],
    ["bad", deletes.error],
    ["warn", tier?.ignored_url && `its cluster file names the tier ${tier.ignored_url}, so it only reads the tier`],
    [
      "faint",
      tier?.oldest_due &&
        `segments are waiting for upload, the oldest ${age(status.now_ms - Date.parse(tier.oldest_due))} old`,
    ],
  ];
  return all.flatMap(([tone, text]) => (text ? [{ tone, text: `${name}: ${text}` }] : []));
}

export function Storage({ model }: { model: Model }) {
  const live = model.nodes.filter((node) => !node.unresponsive);
  const summaries = live.flatMap((node) => node.status?.storage ?? []);
  const local = sum(live.flatMap((node) => [...node.replicas.values()].map((replica) => replica.segment_bytes)));
  // The replicas of a shard share its tiered segments.
  const tieredIn = (shard: string) => Math.max(0, ...live.map((node) => node.replicas.get(shard)?.tiered_bytes ?? 0));
  const tiered = sum([...model.shards.keys()].map(tieredIn));
  const url = summaries.find(({ tier }) => tier)?.tier?.url;
  const pending = Math.max(0, ...summaries.map(({ deletes }) => deletes.pending));
  const overdue = Math.max(0, ...summaries.map(({ deletes }) => deletes.overdue));
  return (
    <section aria-label="Storage" class="storage">
      <p>
        {bytes(local)} local in all replicas{url && ` · ${bytes(tiered)} tiered in ${url}`}
        {pending > 0 && ` · ${pluralize(pending, "pending delete")}`}
        {overdue > 0 && <span class="bad">, {number(overdue)} overdue: run millpond delete list</span>}
      </p>
      {live.flatMap(notices).map(({ tone, text }) => (
        <p key={text} class={tone}>
          {text}
        </p>
      ))}
    </section>
  );
}
