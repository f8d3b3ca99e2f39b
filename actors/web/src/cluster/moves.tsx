// Moves, copies and repairs under way.

import { age, bytes } from "../format";
import type { Model } from "../live/model";
import type { Copy, Wish } from "../live/wire";

/** A copy is called stuck after so long without a byte. */
const STUCK_SECONDS = 5;

export function route(model: Model, { shard, from, to, why }: Wish): string {
  return [shard, from !== null && `from ${model.nameOf(from)}`, to !== null && `to ${model.nameOf(to)}`, `(${why})`]
    .filter(Boolean)
    .join(" ");
}

function Progress({
  copy: { shard, source, bytes: here, total_bytes, bytes_per_second, idle_seconds },
}: {
  copy: Copy;
}) {
  if (source === null) return <div class="faint">has waited {age(idle_seconds * 1000)} for its turn</div>;
  return (
    <div>
      <progress aria-label={`Copy of ${shard}`} value={here} max={total_bytes} />
      {Math.floor((100 * here) / Math.max(total_bytes, 1))} % of {bytes(total_bytes)},{" "}
      {idle_seconds < STUCK_SECONDS ? (
        `${bytes(bytes_per_second)}/s`
      ) : (
        <span class="bad">no progress for {age(idle_seconds * 1000)}</span>
      )}
    </div>
  );
}

export function Moves({ model }: { model: Model }) {
  const moves = model.cluster?.moves ?? [];
  const others = model.nodes.flatMap((node) => {
    const copies = node.silent ? [] : (node.status?.copies ?? []);
    const alone = copies.filter(({ shard }) => !moves.some((move) => move.shard === shard && move.to === node.id));
    return alone.map((copy) => ({
      shard: copy.shard,
      from: copy.source,
      to: node.id,
      why: copy.kind,
      stage: "copying",
      copy,
    }));
  });
  const all = [...moves, ...others];
  return (
    <section aria-label="Moves, copies and repairs">
      <h2>Moves, copies and repairs</h2>
      {all.length === 0 && <p class="faint">None is under way.</p>}
      <ol class="history">
        {all.map((one) => (
          <li>
            {route(model, one)}
            <div class="faint">{one.stage}</div>
            {one.copy && <Progress copy={one.copy} />}
          </li>
        ))}
      </ol>
    </section>
  );
}
