// The result of a search, grouped by line template.

import { useEffect, useState } from "preact/hooks";
import { searchRequest } from "../api";
import { pluralize } from "../format";
import { useRequest } from "../ui/request";
import { NothingFound } from "./empty";
import { isRising, type PatternCounts, PatternTable } from "./pattern-table";
import type { ResultProps } from "./records";

export function Patterns({ search, fail }: ResultProps) {
  const { value, error } = useRequest(
    (signal) => searchRequest<PatternCounts>("patterns", search, { compare: "true" }, signal),
    [search],
  );
  const [onlyRising, setOnlyRising] = useState(false);
  useEffect(() => void (error && fail(error)), [error]);
  if (!value) return <p class="empty">Finding patterns…</p>;
  const { records, other, patterns } = value;
  if (records === 0) return <NothingFound />;
  const rising = patterns.filter(isRising);
  const shown = onlyRising ? rising : patterns.toSorted((one, other) => other.count - one.count);
  return (
    <section class="panel" aria-label="Patterns">
      <div class="panel-title">
        <h2>{pluralize(patterns.length, "pattern")}</h2>
        <span class="faint grow">in {pluralize(records, "line")}, compared with the period before</span>
        <button aria-pressed={onlyRising} disabled={rising.length === 0} onClick={() => setOnlyRising(!onlyRising)}>
          New or growing ({rising.length})
        </button>
      </div>
      <PatternTable search={search} patterns={shown} filters />
      {other > 0 && (
        <p class="panel-end faint">
          {pluralize(other, "other line fits", "other lines fit")} none of these patterns. Exclude the frequent patterns
          to see more.
        </p>
      )}
    </section>
  );
}
