// The fields of the whole result, the most frequent first, with their values or their distribution.

import { useMemo, useState } from "preact/hooks";
import { address, Link } from "../address";
import { number, pluralize } from "../format";
import { useStore } from "../store";
import { ErrorMessage } from "../ui/notice";
import { useRequest } from "../ui/request";
import { columnsOf, toggledColumns } from "./columns";
import { Distribution } from "./distribution";
import { countFields, countSample, type FieldCount, keysOf } from "./field-counts";
import { percent } from "./quantity";
import type { Line, SearchRequest } from "./records";
import { brief } from "./text";
import { Value } from "./value";

const FIELDS_SHOWN = 20;
/** The number of values that a field shows at first, and after each click on "More values". */
const VALUE_LIMITS = [10, 100, 500];

interface FieldsProps {
  search: SearchRequest;
  /** The first page of the result. It names the keys to count. */
  lines: Line[];
}

function Values({ search, lines, field }: FieldsProps & { field: FieldCount }) {
  const [clicks, setClicks] = useState(0);
  const [limit, nextLimit] = VALUE_LIMITS.slice(clicks);
  const { value: longer, errorText } = useRequest(
    async (signal) => (clicks ? (await countFields(search, { names: field.name, limit }, signal)).fields[0] : field),
    [field, clicks],
  );
  const { name, values, records, distinct, exact } = longer ?? field;
  const atLeast = exact ? "" : "≥ ";
  return (
    <>
      {values.map(({ value, count }) => (
        <div class="field-value" style={{ "--share": count / records }}>
          <Value name={name} value={value} lines={lines} />
          <span class="faint" title={`${percent(count, records)} of the lines with this field`}>
            {atLeast}
            {number(count)}
          </span>
        </div>
      ))}
      {distinct > values.length && (
        <p class="field-rest">
          <span class="faint">
            {atLeast}
            {pluralize(distinct - values.length, "other value")}
          </span>
          {nextLimit && (
            <button disabled={!longer} onClick={() => setClicks(clicks + 1)}>
              More values
            </button>
          )}
        </p>
      )}
      {!exact && <p class="faint">There are too many different values to count them exactly.</p>}
      <ErrorMessage why={errorText} />
    </>
  );
}

function FieldDetails({ search, lines, field }: FieldsProps & { field: FieldCount }) {
  const { columns } = useStore(address);
  const { name, numbers } = field;
  // A number with few values, such as a status code, is a category.
  const measure = field.distinct > field.values.length ? numbers : undefined;
  const [listed, setListed] = useState(false);
  return (
    <div class="field-details">
      <div class="buttons">
        <Link class="chip" to={{ show: "chart", line: "", fn: "", ...(measure ? { of: name } : { by: name }) }}>
          {measure ? "Chart" : "Group by"}
        </Link>
        <Link class="chip" to={{ columns: toggledColumns(columns, name) }}>
          {columnsOf(columns).includes(name) ? "Remove column" : "Add column"}
        </Link>
        {measure && (
          <button aria-pressed={listed} onClick={() => setListed(!listed)}>
            Values
          </button>
        )}
      </div>
      {measure && !listed ? (
        <Distribution search={search} name={name} numbers={measure} />
      ) : (
        <Values search={search} lines={lines} field={field} />
      )}
    </div>
  );
}

/** The names of the open fields. A filter starts a new search, and the field that it came from should stay open. */
const opened = new Set<string>();

function FieldView({ total, ...props }: FieldsProps & { field: FieldCount; total: number }) {
  const { name, records, distinct, exact, numbers } = props.field;
  const [open, setOpen] = useState(opened.has(name));
  const toggled = (isOpen: boolean) => {
    opened[isOpen ? "add" : "delete"](name);
    setOpen(isOpen);
  };
  return (
    <details class="field" open={open} onToggle={(event) => toggled(event.currentTarget.open)}>
      <summary>
        <span class="field-name">{brief(name)}</span>
        <span class="faint">
          {numbers && distinct > props.field.values.length
            ? numbers.unit
            : `${exact ? "" : "≥ "}${pluralize(Math.max(distinct, 1), "value")}`}
        </span>
        <span class="faint field-share" title={`In ${pluralize(records, "line")}`}>
          {percent(records, total)}
        </span>
      </summary>
      {open && <FieldDetails {...props} />}
    </details>
  );
}

export function Fields({ search, lines }: FieldsProps) {
  const [filter, setFilter] = useState("");
  const [showAll, setShowAll] = useState(false);
  const keys = useMemo(() => keysOf(search, lines), [lines]);
  const { value: whole, errorText } = useRequest((signal) => countFields(search, { keys }, signal), [search, keys]);
  const { value: sample } = useRequest(
    async (signal) => (whole ? undefined : countSample(search, lines, keys, signal)),
    [search, keys, whole, lines.length > 0],
  );
  const counts = whole ?? sample;
  const matching = counts?.fields.filter(({ name }) => name.toLowerCase().includes(filter.trim().toLowerCase())) ?? [];
  const shown = showAll ? matching : matching.slice(0, FIELDS_SHOWN);
  return (
    <section class="fields" aria-label="Fields">
      <h2>
        Fields{" "}
        {counts && (
          <span class="faint">
            in {!whole && "a sample of "}
            {pluralize(counts.records, "line")}
          </span>
        )}
      </h2>
      <input
        aria-label="Find a field"
        placeholder="Find a field"
        value={filter}
        onInput={(event) => setFilter(event.currentTarget.value)}
      />
      <ErrorMessage why={errorText && `Cannot count the fields: ${errorText}`} />
      {!whole && !errorText && <p class="faint">Counting all lines…</p>}
      {shown.map((field) => (
        <FieldView key={field.name} search={search} lines={lines} field={field} total={counts?.records ?? 0} />
      ))}
      {counts && matching.length === 0 && <p class="faint">No field has this name.</p>}
      {matching.length > shown.length && (
        <button onClick={() => setShowAll(true)}>Show all {pluralize(matching.length, "field")}</button>
      )}
      {counts?.truncated && <p class="faint">Some fields were not counted. Narrow the search to see them.</p>}
    </section>
  );
}
