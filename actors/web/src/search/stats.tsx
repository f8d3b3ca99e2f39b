// A table of statistics about a search. The node sorts it, because it has only the first groups.

import { useState } from "preact/hooks";
import { address, go } from "../address";
import { messageOf, searchRequest, searchResponse } from "../api";
import { pluralize } from "../format";
import { zone } from "../settings";
import { useStore } from "../store";
import { formatTime } from "../time";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { EXCEL_PREFIX, saveFile } from "./download";
import { NothingFound } from "./empty";
import { UNGROUPED } from "./grouping";
import { limitOf, type ResultProps } from "./records";
import { brief } from "./text";

/** The groups to show, without and with intervals. */
const [GROUPS, GROUPS_PER_INTERVAL] = [100, 10];
const ROWS_SHOWN = 2000;

export interface Table {
  by: string[];
  measures: string[];
  rows: { time?: string; group: string[]; values: (number | null)[] }[];
  truncated: boolean;
}

const formatValue = (value: number | null) =>
  value?.toLocaleString("en-US", Math.abs(value) < 1 ? { maximumSignificantDigits: 4 } : {}) ?? "–";

function Rows({ table: { by, measures, rows } }: { table: Table }) {
  const { sort = measures[0], ascending } = address.value;
  const order = ascending ? "ascending" : "descending";
  return (
    <table class="listing">
      <thead>
        <tr>
          {rows[0]?.time && <th class="left">Time</th>}
          {[...by, ...measures].map((name, at) => (
            <th class={at < by.length ? "left" : undefined} aria-sort={name === sort ? order : undefined}>
              <button onClick={() => go({ sort: name, ascending: name === sort && !ascending ? "true" : "" })}>
                {brief(name)} {name === sort && <span aria-hidden="true">{ascending ? "↑" : "↓"}</span>}
              </button>
            </th>
          ))}
        </tr>
      </thead>
      <tbody>
        {rows.slice(0, ROWS_SHOWN).map(({ time, group, values }) => (
          <tr>
            {time && <td class="left">{formatTime(Date.parse(time), zone.value)}</td>}
            {group.map((value) => (
              <td class="left">{value ? brief(value) : <span class="faint">none</span>}</td>
            ))}
            {values.map((value) => (
              <td>{formatValue(value)}</td>
            ))}
          </tr>
        ))}
      </tbody>
    </table>
  );
}

export function Stats({ search }: ResultProps) {
  const { by: grouped = "service_name", measures = "count", step, sort, ascending, having } = useStore(address);
  const [by, limit] = [grouped === UNGROUPED ? "" : grouped, limitOf(step ? GROUPS_PER_INTERVAL : GROUPS)];
  const parameters = { by, measures, step, sort, ascending, having, limit };
  const { value, errorText } = useRequest(
    (signal) => searchRequest<Table>("stats", search, parameters, signal),
    [search, JSON.stringify(parameters)],
  );
  const [saveError, setSaveError] = useState<string>();
  const save = (format: string, prefix = "") =>
    searchResponse("stats", search, { ...parameters, format }, new AbortController().signal)
      .then(async (response) => void saveFile(new Blob([prefix, await response.blob()]), `millpond-stats.${format}`))
      .catch(messageOf)
      .then(setSaveError);
  const submit = (event: SubmitEvent) => {
    event.preventDefault();
    const typed = (name: string) => String(new FormData(event.currentTarget as HTMLFormElement).get(name)).trim();
    const [measures, step, having] = ["measures", "step", "having"].map(typed);
    go({ by: typed("by") || UNGROUPED, measures, step, having, sort: "", ascending: "" });
  };
  const input = (label: string, name: string, text = "", size: number) => (
    <label>
      <span class="faint">{label}</span>
      <input key={text} name={name} defaultValue={text} size={size} spellcheck={false} />
    </label>
  );
  return (
    <section class="scroll" aria-label="Table">
      <form class="choices" onSubmit={submit}>
        {input("Group by", "by", by, 24)}
        {input("Measures", "measures", measures, 36)}
        {input("Interval", "step", step, 5)}
        {input("Having", "having", having, 10)}
        <button>Apply</button>
      </form>
      <p class="choices faint">
        Separate by commas. Measures: count, distinct(name), sum(name), avg(name), min(name), max(name), p95(name). An
        interval is for example 1h, and a condition count&gt;5.
      </p>
      <ErrorMessage why={errorText ?? saveError} />
      {!value && !errorText && <p class="empty">Searching…</p>}
      {value && (
        <>
          <div class="panel-title">
            <h2>{pluralize(value.rows.length, "row")}</h2>
            <span class="faint grow">
              {value.truncated && `Only the first ${limit} groups. `}
              {value.rows.length > ROWS_SHOWN && `Save the table to get more than ${pluralize(ROWS_SHOWN, "row")}.`}
            </span>
            <button onClick={() => save("csv")}>Save CSV</button>
            <button onClick={() => save("csv", EXCEL_PREFIX)}>Save for Excel</button>
            <button onClick={() => save("json")}>Save JSON</button>
          </div>
          <Rows table={value} />
          {value.rows.length === 0 && measures === "count" && !having && <NothingFound />}
        </>
      )}
    </section>
  );
}
