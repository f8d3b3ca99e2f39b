// The search view. Builds a request from the URL and shows lines, a chart or a live tail.

import { useLayoutEffect, useMemo, useState } from "preact/hooks";
import { address, go, href, replace } from "../address";
import { session } from "../session";
import { order, zone } from "../settings";
import { nanos } from "../time";
import { useKeys } from "../ui/keys";
import { ErrorMessage } from "../ui/notice";
import { Chart } from "./chart";
import { Controls, DEFAULT_RANGE } from "./controls";
import { asLogql, isMetric } from "./logql";
import { Logs } from "./logs";
import { parseRange, RANGE_FORMS } from "./range";
import { Tail } from "./tail";

export function Search() {
  const { q = "", range: typed = DEFAULT_RANGE, order: end = order.value, tenant, tail } = address.value;
  const [runs, setRuns] = useState(0);
  const [query, oldestFirst] = [asLogql(q), end === "oldest"];
  const key = JSON.stringify([query, typed, oldestFirst, tenant, tail, runs]);
  const select = session.value.principal?.select;
  const search = useMemo(() => {
    // End at the next full second, so that a record written just now is included.
    const range = parseRange(typed, nanos(Math.floor(Date.now() / 1000 + 1) * 1000), zone.value);
    return range && { query, range, oldestFirst, explain: !select };
  }, [key]);
  const [failed, setFailed] = useState<{ search?: object; why?: string }>({});
  // Put the remembered order in the URL, so that Back can undo a change to it.
  useLayoutEffect(() => void (address.value.order || replace(href({ order: end }))));
  useKeys({ Escape: () => go({ line: "" }) });
  const errorText = search
    ? failed.search === search
      ? failed.why
      : undefined
    : `“${typed}” is not a valid time range. ${RANGE_FORMS}`;
  const ResultView = isMetric(query) ? Chart : tail ? Tail : Logs;
  return (
    <>
      <Controls range={search?.range} oldestFirst={oldestFirst} errorText={errorText} again={() => setRuns(runs + 1)} />
      {q.trim() && query !== q && (
        <p class="bar faint">
          Searched as text: <code>{query}</code>
        </p>
      )}
      {select && (
        <p class="bar faint">
          Your access is limited to streams that match <code>{select}</code>
        </p>
      )}
      {tail && ResultView === Chart && (
        <p class="bar warn">Live tail works only with log queries. This metric query was run once.</p>
      )}
      <ErrorMessage why={errorText} />
      {search && !errorText && <ResultView key={key} search={search} fail={(why) => setFailed({ search, why })} />}
    </>
  );
}
