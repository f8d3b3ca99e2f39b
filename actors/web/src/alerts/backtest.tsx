// A preview of what a rule would have done.

import { useState } from "preact/hooks";
import { href } from "../address";
import { age, number, pluralize } from "../format";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { inFile } from "./draft";
import { formatValue, hasLines, LabelList, linesAddress, Paged, Time } from "./parts";
import { type Backtest, runBacktest } from "./wire";

/** Waits for a pause in typing. A request that was aborted meanwhile is never sent. */
export const typingPause = (): Promise<void> => new Promise((done) => setTimeout(done, 400));

function summary({ is_match_rule, samples, fired, notifications }: Backtest, since: string): string {
  const sent = `${pluralize(notifications, "notification")} would have been sent`;
  if (!fired) return `It would not have fired in the last ${since}.`;
  return is_match_rule
    ? `${pluralize(samples, "record")} matched in the last ${since}, and ${sent}.`
    : `${pluralize(fired, "alert")} would have fired in the last ${since}, and ${sent}.`;
}

function Results({ result, tenant }: { result: Backtest; tenant: string }) {
  const row = ({ fired_at, resolved_at, value, labels, link }: Backtest["alerts"][number]) => {
    const lasted = resolved_at ? `for ${age(Date.parse(resolved_at) - Date.parse(fired_at))}` : "still firing";
    return (
      <div class="title">
        <Time at={fired_at} />
        <span class="faint">
          {result.is_match_rule ? pluralize(Number(value), "record") : `value ${formatValue(value)} · ${lasted}`}
        </span>
        <LabelList labels={labels} />
        {hasLines(link) && (
          <a href={href(linesAddress(link, tenant))} target="_blank" title="Opens in a new tab">
            Show lines
          </a>
        )}
      </div>
    );
  };
  return (
    <>
      <Paged items={result.alerts.toReversed()} size={5} render={row} />
      {result.fired > result.alerts.length && (
        <p class="faint">The preview has only the newest {number(result.alerts.length)} alerts.</p>
      )}
    </>
  );
}

/** `group` is empty while the form lacks a value that the preview needs. */
export function Preview({ group, tenant }: { group: string; tenant: string }) {
  const [since, setSince] = useState("24h");
  const { value, errorText } = useRequest(
    async (signal) => (group ? typingPause().then(() => runBacktest(group, since, tenant, signal)) : undefined),
    [group, tenant, since],
  );
  return (
    <section class="backtest" aria-label="Preview">
      <div class="title">
        <h3 class="grow">Preview</h3>
        {["24h", "7d"].map((span) => (
          <button type="button" aria-pressed={span === since} onClick={() => setSince(span)}>
            {span}
          </button>
        ))}
      </div>
      <p role="status">
        {!group && "Complete the condition and choose one tenant."}
        {group && !value && !errorText && "Testing the rule on stored records…"}
        {value && !value.error && summary(value, since)}
      </p>
      <ErrorMessage why={value?.error ? `The preview ended early: ${value.error}` : inFile(errorText)} />
      {value && <Results result={value} tenant={tenant} />}
    </section>
  );
}
