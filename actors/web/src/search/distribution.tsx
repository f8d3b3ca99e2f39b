// The distribution of a numeric field. Each bin links to the lines in it.

import { Link } from "../address";
import { pluralize } from "../format";
import type { Numbers } from "./field-counts";
import { refined } from "./links";
import { withStage } from "./logql";
import { withKeys } from "./metric";
import { formatQuantity, literal } from "./quantity";
import type { SearchRequest } from "./records";

const STATISTICS = ["min", "mean", "max", "p50", "p95", "p99"] as const;

/** Returns the text of the search, limited to values from `from` up to but excluding `to`. */
function withBounds({ text, plain, query }: SearchRequest, name: string, from: string, to: string): string {
  if (plain) return `${text} ${name}:>=${from} ${name}:<${to}`.trim();
  return withStage(withKeys(query), `| (${name} >= ${from} and ${name} < ${to}) | __error__=""`);
}

export function Distribution({ search, name, numbers }: { search: SearchRequest; name: string; numbers: Numbers }) {
  const { unit, bins } = numbers;
  const max = Math.max(...bins.map(({ count }) => count));
  const shown = (value?: number) => formatQuantity(value, unit);
  return (
    <div class="distribution">
      <div class="bins tone-info">
        {bins.map(({ from, to, count }) => (
          <Link
            class="bin"
            to={refined(withBounds(search, name, literal(from, unit), literal(to, unit)))}
            label={`${shown(from)} to ${shown(to)}: ${pluralize(count, "line")}`}
          >
            <span style={{ height: count ? `${Math.max((100 * count) / max, 3)}%` : "0" }} />
          </Link>
        ))}
      </div>
      <p class="faint">
        <span>{shown(bins[0]?.from)}</span>
        <span>{shown(bins.at(-1)?.to)}</span>
      </p>
      <dl>
        {STATISTICS.map((statistic) => (
          <div>
            <dt>{statistic}</dt>
            <dd>{shown(numbers[statistic])}</dd>
          </div>
        ))}
      </dl>
    </div>
  );
}
