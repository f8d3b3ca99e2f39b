// The list of replica moves, snapshot transfers and repairs in progress.

import { age, bytes } from "../format";
import type { Model } from "../live/model";
import type { Copy, ProposedMove } from "../live/wire";

/** A transfer is shown as stalled after this long without progress. */
const STALLED_SECONDS = 5;

export function route(model: Model, { shard, from, to, why }: ProposedMove): string {
  return [shard, from !== null && `from ${model.nameOf(from)}`, to !== null && `to ${model.nameOf(to)}`, `(${why})`]
    .filter(Boolean)
    .join(" ");
}

function Progress({
  copy: { shard, source, bytes: received, total_bytes, bytes_per_second, idle_seconds },
}: {
  copy: Copy;
}) {
  if (source === null) return <div class="faint">queued for {age(idle_seconds * 1000)}</div>;
  return (
    <div>
      <progress aria-label={`Transfer of ${shard}`} value={received} max={total_bytes} />
      {Math.floor((100 * received) / Math.max(total_bytes, 1))} % of {bytes(total_bytes)},{" "}
      {idle_seconds < STALLED_SECONDS ? (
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
    const copies = node.unresponsive ? [] : (node.status?.copies ?? []);
    const withoutMove = copies.filter(
      ({ shard }) => !moves.some((move) => move.shard === shard && move.to === node.id),
    );
    return withoutMove.map((copy) => ({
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
    <section aria-label="Moves, transfers and repairs">
      <h2>Moves, transfers and repairs</h2>
      {all.length === 0 && <p class="faint">None in progress.</p>}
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
