// An empty result, with links to the same search over longer time ranges.

import { address, Link } from "../address";
import { zone } from "../settings";
import { DEFAULT_RANGE, parseRange, present } from "./range";

const WIDER = [
  ["24h", "Last 24 hours"],
  ["7d", "Last 7 days"],
  ["30d", "Last 30 days"],
  ["0 to now", "All time"],
] as const;

export function NothingFound({ why }: { why?: string }) {
  const now = present();
  const startOf = (range: string) => parseRange(range, now, zone.value)?.start ?? 0n;
  const wider = WIDER.filter(([range]) => startOf(range) < startOf(address.value.range ?? DEFAULT_RANGE));
  return (
    <div class="nothing">
      <h2>Nothing was found in this time range</h2>
      {why && <p class="faint">{why}</p>}
      <p class="buttons">
        {wider.map(([range, title]) => (
          <Link class="chip" to={{ range, selection: "" }}>
            {title}
          </Link>
        ))}
      </p>
    </div>
  );
}
