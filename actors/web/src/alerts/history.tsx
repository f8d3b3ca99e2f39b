// The changes of all alerts, or of one rule's.

import { useEffect, useRef, useState } from "preact/hooks";
import { address, type Address, go, Link } from "../address";
import { number, pluralize } from "../format";
import { brief } from "../search/text";
import { useKeys } from "../ui/keys";
import { ErrorMessage } from "../ui/notice";
import { usePoll } from "../ui/poll";
import { Badge, formatValue, hasLines, LabelList, linesAddress, ofTenant, Time } from "./parts";
import { type AlertEvent, fetchHistory, type Group, type Rule } from "./wire";

/** The history is a search, so it is read less often than the state. */
const PAUSE_MS = 10_000;
const [LIMIT, LIMIT_MAX] = [100, 1000];

const choose = (...names: string[]): Address => ({ rule: names.map(encodeURIComponent).join("/") });

/** Limits the history to one rule. */
export const historyOf = (group: Group, rule: Rule): Address => choose(group.tenant, group.file, group.name, rule.name);

function namesOf(chosen?: string): string[] {
  try {
    return chosen?.split("/").map(decodeURIComponent) ?? [];
  } catch {
    return [];
  }
}

const EventRow = ({ time, tenant, namespace, group, rule, change, labels, value, link }: AlertEvent) => (
  <li>
    <div class="title">
      <Badge state={change} />
      <Link class="grow" to={choose(tenant, namespace, group, rule)}>
        {brief(rule)}
      </Link>
      {hasLines(link) && <Link to={linesAddress(link, tenant)}>Show lines</Link>}
    </div>
    <p class="faint">
      <Time at={time} />
      {value && ` · ${change === "matched" ? pluralize(Number(value), "record") : `value ${formatValue(value)}`}`}
      {ofTenant(tenant)}
    </p>
    <LabelList labels={labels} />
  </li>
);

/** It is read again when `version` changes. */
export function History({ version }: { version: string }) {
  const { rule: chosen, since = "24h" } = address.value;
  const [tenant = address.value.tenant, namespace, group, rule] = namesOf(chosen);
  const [limit, setLimit] = useState(LIMIT);
  const { value, errorText } = usePoll(
    (signal) => fetchHistory({ since, limit, namespace, group, rule }, tenant, signal),
    PAUSE_MS,
    [chosen, since, tenant],
    `${limit} ${version}`,
  );
  // On a phone, the history is below the rules.
  const heading = useRef<HTMLHeadingElement>(null);
  useEffect(() => void (chosen && heading.current?.focus()), [chosen]);
  useKeys({ Escape: () => go({ rule: "" }) });
  return (
    <section class="alert-history" aria-label="History">
      <div class="title">
        <h2 class="grow" tabIndex={-1} ref={heading}>
          History{rule && [" of ", brief(rule)]}
        </h2>
        {chosen && <Link to={{ rule: "" }}>All rules</Link>}
        {["24h", "7d", "30d"].map((span) => (
          <Link class="chip" to={{ since: span }} current={span === since}>
            {span}
          </Link>
        ))}
      </div>
      <ErrorMessage why={errorText} />
      {!value && !errorText && <p class="faint">Loading…</p>}
      {value?.events.length === 0 && <p class="faint">No alert changed in the last {since}.</p>}
      <ul>
        {value?.events.map((event) => (
          <EventRow {...event} />
        ))}
      </ul>
      {value?.truncated && (
        <p class="buttons">
          <span class="warn">Only the newest {number(value.events.length)} events are shown.</span>
          {limit < LIMIT_MAX && <button onClick={() => setLimit(LIMIT_MAX)}>Show more</button>}
        </p>
      )}
    </section>
  );
}
