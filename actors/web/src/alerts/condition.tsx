// The fields that say when a new rule fires.

import { isMetric } from "../search/logql";
import type { SearchRequest } from "../search/records";
import { COMPARISONS, type Draft, hasComparison } from "./draft";

interface ConditionProps {
  search: SearchRequest;
  draft: Draft;
  edit: (change: Partial<Draft>) => void;
}

const KINDS = [
  ["match", "On every matching record"],
  ["threshold", "Above a threshold"],
] as const;

export function Condition({ search, draft, edit }: ConditionProps) {
  const field = (key: "threshold" | "window" | "wait" | "by") => ({
    value: draft[key],
    onInput: (event: { currentTarget: HTMLInputElement }) => edit({ [key]: event.currentTarget.value }),
  });
  const threshold = <input class="short" aria-label="Threshold" inputMode="decimal" required {...field("threshold")} />;
  const wait = (
    <label>
      for at least <input class="short" placeholder="0s" {...field("wait")} />
    </label>
  );
  if (isMetric(search.query))
    return (
      <div>
        <div class="buttons">
          <select aria-label="Comparison" onChange={(event) => edit({ comparison: event.currentTarget.value })}>
            <option value="">When the query returns a series</option>
            {COMPARISONS.map((comparison) => (
              <option value={comparison}>When a value is {comparison}</option>
            ))}
          </select>
          {draft.comparison && threshold}
          {wait}
        </div>
        {!draft.comparison && !hasComparison(search.query) && (
          <p class="warn">The query has no comparison, so each of its series fires whatever its value.</p>
        )}
      </div>
    );
  return (
    <div>
      <div class="buttons" role="radiogroup" aria-label="Fire">
        {KINDS.map(([kind, title]) => (
          <label>
            <input type="radio" name="kind" checked={kind === draft.kind} onChange={() => edit({ kind })} /> {title}
          </label>
        ))}
      </div>
      {draft.kind === "match" ? (
        <p class="faint">The first new record notifies at once. Later ones are collected, and sent once a minute.</p>
      ) : (
        <div class="buttons">
          <label>More than {threshold}</label>
          <label>
            records in <input class="short" required {...field("window")} />
          </label>
          {wait}
        </div>
      )}
      <label>
        One alert per <input placeholder="rule" title="Labels or fields, separated by commas" {...field("by")} />
      </label>
    </div>
  );
}
