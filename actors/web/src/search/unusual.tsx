// The field values that are more frequent in a selected time range than in the rest of the result.

import { Link } from "../address";
import { number, pluralize } from "../format";
import { zone } from "../settings";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { formatSpan } from "./axes";
import { countFields, type FieldCounts, keysOf, sampleLines } from "./field-counts";
import { linesOf } from "./links";
import { percent } from "./quantity";
import type { Range } from "./range";
import type { SearchRequest } from "./records";
import { withValue } from "./refine";
import { brief } from "./text";

async function compare(search: SearchRequest, selection: Range, signal: AbortSignal): Promise<FieldCounts> {
  const keys = keysOf(search, await sampleLines({ ...search, range: selection }, signal));
  return countFields(
    search,
    { keys, limit: 1, selection_start: selection.start, selection_end: selection.end },
    signal,
  );
}

const Share = ({ part, whole, tone }: { part: number; whole: number; tone: string }) => (
  <td class="share" title={pluralize(part, "line")}>
    <span class={`meter ${tone}`} style={{ "--share": part / (whole || 1) }} />
    <span>{percent(part, whole)}</span>
  </td>
);

function Differences({ search, counts }: { search: SearchRequest; counts: FieldCounts }) {
  const { records, selected = 0, unusual = [] } = counts;
  if (selected === 0) return <p class="empty">The selection has no lines.</p>;
  if (selected === records) return <p class="empty">There are no lines outside the selection to compare it with.</p>;
  if (unusual.length === 0) return <p class="empty">No field value is unusually frequent in the selection.</p>;
  return (
    <table class="listing">
      <thead>
        <tr>
          <th class="wide">Value</th>
          <th class="left">Selected ({number(selected)})</th>
          <th class="left">Other ({number(records - selected)})</th>
        </tr>
      </thead>
      <tbody>
        {unusual.map(({ name, value, ...counts }) => (
          <tr>
            <td class="wide">
              <Link class="quiet" to={linesOf(withValue(search, name, value, true))}>
                <code>
                  <span class="faint">{brief(name)}:</span> {brief(value)}
                </code>
              </Link>
            </td>
            <Share part={counts.selected} whole={selected} tone="tone-warn" />
            <Share part={counts.others} whole={records - selected} tone="tone-unknown" />
          </tr>
        ))}
      </tbody>
    </table>
  );
}

export function Unusual({ search, selection }: { search: SearchRequest; selection: Range }) {
  const { value, errorText } = useRequest(
    (signal) => compare(search, selection, signal),
    [search, selection.start, selection.end],
  );
  return (
    <section class="panel unusual" aria-label="Unusual values">
      <div class="panel-title">
        <h2>Unusually frequent values</h2>
        <span class="faint">{formatSpan(selection, zone.value)}</span>
      </div>
      <ErrorMessage why={errorText && `Cannot compare the selection: ${errorText}`} />
      {value ? <Differences search={search} counts={value} /> : !errorText && <p class="empty">Comparing…</p>}
    </section>
  );
}
