// The fields of the first lines, the most frequent first. Their values are counted when a field is opened.

import { useMemo, useState } from "preact/hooks";
import { counted, number } from "../format";
import { useAnswer } from "../ui/answer";
import { Trouble } from "../ui/notice";
import { type Field, withField } from "./logql";
import { fetchLines, type Line, type Question } from "./records";
import { Value } from "./value";

const FIELDS_SHOWN = 20;
const VALUES_SHOWN = 10;

type Sampled = Field & { values: string[] };
type Sample = [Field["source"], Line[]];

/** The same lines once more through each parser that may find something in them. */
function parsedSamples(question: Question, lines: Line[], signal: AbortSignal): Promise<Sample[]> {
  const signs = [
    ["json", /^\s*\{/],
    ["logfmt", /^(?!\s*\{).*?\w=/],
  ] as const;
  const asked = signs
    .filter(([, sign]) => lines.some(({ text }) => sign.test(text)))
    .map(async ([source, sign]): Promise<Sample> => {
      const query = withField(question.query, { name: "", source });
      if (query === question.query) return [source, []];
      const again = await fetchLines({ ...question, query, explain: false }, lines.length, signal);
      return [source, again.lines.filter(({ text }) => sign.test(text))];
    });
  return Promise.all(asked);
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
      {values.length > VALUES_SHOWN && <p class="faint">and {counted(values.length - VALUES_SHOWN, "other value")}</p>}
    </details>
  );
}

export function Fields({ question, lines }: { question: Question; lines: Line[] }) {
  const [sought, setSought] = useState("");
  const { value: parsed, trouble } = useAnswer((signal) => parsedSamples(question, lines, signal), [lines]);
  const all = useMemo(() => fieldsOf([["stream", lines], ["record", lines], ...(parsed ?? [])]), [lines, parsed]);
  const fitting = all.filter(({ name }) => name.toLowerCase().includes(sought.toLowerCase()));
  return (
    <section aria-label="Fields">
      <h2>
        Fields <span class="faint">of {counted(lines.length, "line")}</span>
      </h2>
      <input
        aria-label="Find a field"
        placeholder={`Find one of ${number(all.length)}`}
        value={sought}
        onInput={(event) => setSought(event.currentTarget.value)}
      />
      {fitting.slice(0, FIELDS_SHOWN).map((field) => (
        <FieldView key={field.name} field={field} />
      ))}
      <Trouble why={trouble} />
    </section>
  );
}
