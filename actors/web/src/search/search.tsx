// The search: the address becomes a question, and the question lines, a chart or a tail.

import { useLayoutEffect, useMemo, useState } from "preact/hooks";
import { address, go, href, replace } from "../address";
import { session } from "../session";
import { order, zone } from "../settings";
import { nanos } from "../time";
import { useKeys } from "../ui/keys";
import { Trouble } from "../ui/notice";
import { Chart } from "./chart";
import { Controls, USUAL_RANGE } from "./controls";
import { asLogql, isMetric } from "./logql";
import { Logs } from "./logs";
import { parseRange, RANGE_FORMS } from "./range";
import { Tail } from "./tail";

export function Search() {
  const { q = "", range: typed = USUAL_RANGE, order: end = order.value, tenant, tail } = address.value;
  const [runs, setRuns] = useState(0);
  const [query, oldestFirst] = [asLogql(q), end === "oldest"];
  const key = JSON.stringify([query, typed, oldestFirst, tenant, tail, runs]);
  const select = session.value.identity?.select;
  const question = useMemo(() => {
    // Up to the next second, so that a record of this very moment is within it.
    const range = parseRange(typed, nanos(Math.floor(Date.now() / 1000 + 1) * 1000), zone.value);
    return range && { query, range, oldestFirst, explain: !select };
  }, [key]);
  const [failed, setFailed] = useState<{ question?: object; why?: string }>({});
  // The remembered order goes into the address, or Back would not undo a change of it.
  useLayoutEffect(() => void (address.value.order || replace(href({ order: end }))));
  useKeys({ Escape: () => go({ line: "" }) });
  const trouble = question
    ? failed.question === question
      ? failed.why
      : undefined
    : `“${typed}” is no time range. ${RANGE_FORMS}`;
  const Answer = isMetric(query) ? Chart : tail ? Tail : Logs;
  return (
    <>
      <Controls range={question?.range} oldestFirst={oldestFirst} trouble={trouble} again={() => setRuns(runs + 1)} />
      {q.trim() && query !== q && (
        <p class="bar faint">
          Searched as text: <code>{query}</code>
        </p>
      )}
      {select && (
        <p class="bar faint">
          You see the streams of <code>{select}</code>
        </p>
      )}
      {tail && Answer === Chart && (
        <p class="bar warn">A tail follows lines. This is a metric query, so it ran once.</p>
      )}
      <Trouble why={trouble} />
      {question && !trouble && <Answer key={key} question={question} fail={(why) => setFailed({ question, why })} />}
    </>
  );
}
