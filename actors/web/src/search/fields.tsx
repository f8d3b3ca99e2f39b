// The fields of the first page of lines, most frequent first. Values are counted when a field is expanded.

import { useMemo, useState } from "preact/hooks";
import { pluralize, number } from "../format";
import { useRequest } from "../ui/request";
import { ErrorMessage } from "../ui/notice";
import { type Field, withField } from "./logql";
import { fetchLines, type Line, type SearchRequest } from "./records";
import { Value } from "./value";

const FIELDS_SHOWN = 20;
const VALUES_SHOWN = 10;

type Sampled = Field & { values: string[] };
type Sample = [Field["source"], Line[]];

/** Fetches the same lines again through each parser that might apply to them. */
function parsedSamples(search: SearchRequest, lines: Line[], signal: AbortSignal): Promise<Sample[]> {
  const parsers = [
    ["json", /^\s*\{/],
    ["logfmt", /^(?!\s*\{).*?\w=/],
  ] as const;
  const requests = parsers
    .filter(([, pattern]) => lines.some(({ text }) => pattern.test(text)))
    .map(async ([source, pattern]): Promise<Sample> => {
      const query = withField(search.query, { name: "", source });
      if (query === search.query) return [source, []];
      const parsed = await fetchLines({ ...search, query, explain: false }, lines.length, signal);
      return [source, parsed.lines.filter(({ text }) => pattern.test(text))];
    });
  return Promise.all(requests);
}

function fieldsOf(samples: Sample[]): Sampled[] {
  const fields = new Map<string, Sampled>();
  for (const [source, lines] of samples) {
    for (const [name, value] of lines.flatMap((line) =>
      Object.entries(source === "stream" ? line.stream : line.fields),
    )) {
      const field = fields.get(name) ?? { name, source, values: [] };
      if (field.source === source) field.values.push(value);
      if (!name.startsWith("__error")) fields.set(name, field);
    }
  }
  return [...fields.values()].sort((one, other) => other.values.length - one.values.length);
}

function FieldView({ field }: { field: Sampled }) {
  const [open, setOpen] = useState(false);
  const values = open
    ? [...Map.groupBy(field.values, (value) => value)].sort(([, one], [, other]) => other.length - one.length)
    : [];
  return (
    <details onToggle={(event) => setOpen(event.currentTarget.open)}>
      <summary>
        {field.name} <span class="faint">{number(field.values.length)}</span>
      </summary>
      {values.slice(0, VALUES_SHOWN).map(([value, all]) => (
        <div class="title">
          <Value field={field} value={value} />
          <span class="faint">{number(all.length)}</span>
        </div>
      ))}
      {values.length > VALUES_SHOWN && (
        <p class="faint">and {pluralize(values.length - VALUES_SHOWN, "other value")}</p>
      )}
    </details>
  );
}

export function Fields({ search, lines }: { search: SearchRequest; lines: Line[] }) {
  const [nameFilter, setNameFilter] = useState("");
  const { value: parsed, errorText } = useRequest((signal) => parsedSamples(search, lines, signal), [lines]);
  const all = useMemo(() => fieldsOf([["stream", lines], ["record", lines], ...(parsed ?? [])]), [lines, parsed]);
  const matching = all.filter(({ name }) => name.toLowerCase().includes(nameFilter.toLowerCase()));
  return (
    <section aria-label="Fields">
      <h2>
        Fields <span class="faint">in {pluralize(lines.length, "line")}</span>
      </h2>
      <input
        aria-label="Find a field"
        placeholder={`Search ${pluralize(all.length, "field")}`}
        value={nameFilter}
        onInput={(event) => setNameFilter(event.currentTarget.value)}
      />
      {matching.slice(0, FIELDS_SHOWN).map((field) => (
        <FieldView key={field.name} field={field} />
      ))}
      <ErrorMessage why={errorText} />
    </section>
  );
}
