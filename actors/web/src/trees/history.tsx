// What failed, when and why, on all nodes.

import { Link } from "../address";
import type { Happening } from "../live/model";
import { stamp, type Zone } from "../time";
import { pure, sameFields } from "../ui/pure";

const KINDS: Record<string, { tone: string; words: string } | undefined> = {
  failed: { tone: "warn", words: "failed: " },
  down: { tone: "bad", words: "is down: " },
  renewed: { tone: "", words: "began anew: " },
  back: { tone: "", words: "back " },
  "peer-lost": { tone: "bad", words: "" },
  "peer-restarted": { tone: "warn", words: "" },
};

const Entry = pure(
  ({ event: { at_ms, node, actor, kind, text }, zone }: { event: Happening; zone: Zone }) => (
    <li>
      <time class="faint">{stamp(at_ms, zone).slice(5)}</time>{" "}
      <Link to={{ node: String(node.id), actor }}>
        {node.name} {actor}
      </Link>
      <div class={KINDS[kind]?.tone}>
        {KINDS[kind]?.words}
        {text}
      </div>
    </li>
  ),
  sameFields,
);

export const History = pure(
  ({ events, zone }: { events: Happening[]; zone: Zone }) => (
    <section aria-label="History">
      <h2>History</h2>
      {events.length === 0 && <p class="faint">Nothing has failed since the start.</p>}
      <ol class="history">
        {events.map((event) => (
          <Entry key={event.key} event={event} zone={zone} />
        ))}
      </ol>
    </section>
  ),
  sameFields,
);
