// The history of failures and restarts on all nodes.

import { Link } from "../address";
import type { ClusterEvent } from "../live/model";
import { formatTime, type Zone } from "../time";
import { pure, sameFields } from "../ui/pure";

const KINDS: Record<string, { tone: string; prefix: string } | undefined> = {
  failed: { tone: "warn", prefix: "failed: " },
  down: { tone: "bad", prefix: "is down: " },
  renewed: { tone: "", prefix: "restarted: " },
  back: { tone: "", prefix: "back " },
  "peer-lost": { tone: "bad", prefix: "" },
  "peer-restarted": { tone: "warn", prefix: "" },
};

const Entry = pure(
  ({ event: { at_ms, node, actor, kind, text }, zone }: { event: ClusterEvent; zone: Zone }) => (
    <li>
      <time class="faint">{formatTime(at_ms, zone).slice(5)}</time>{" "}
      <Link to={{ node: String(node.id), actor }}>
        {node.name} {actor}
      </Link>
      <div class={KINDS[kind]?.tone}>
        {KINDS[kind]?.prefix}
        {text}
      </div>
    </li>
  ),
  sameFields,
);

export const History = pure(
  ({ events, zone }: { events: ClusterEvent[]; zone: Zone }) => (
    <section aria-label="History">
      <h2>History</h2>
      {events.length === 0 && <p class="faint">No failures since the nodes started.</p>}
      <ol class="history">
        {events.map((event) => (
          <Entry key={event.key} event={event} zone={zone} />
        ))}
      </ol>
    </section>
  ),
  sameFields,
);
