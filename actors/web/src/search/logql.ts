// As much of LogQL as it takes to colour a query and to add a filter to it. The node alone judges it.

export interface Token {
  kind: "blank" | "comment" | "string" | "number" | "word" | "sign";
  text: string;
  from: number;
  to: number;
}

const TOKEN =
  /(?<blank>\s+)|(?<comment>#.*)|(?<string>"(?:[^"\\\n]|\\.)*"?|`[^`]*`?)|(?<number>\d[\w.µ]*)|(?<word>[A-Za-z_:][\w:]*)|(?<sign>[|!][=~>]|=~|[=<>]=|[^])/gu;

/** Tokens cover every character, whatever the text. */
export function tokens(text: string): Token[] {
  return [...text.matchAll(TOKEN)].map(({ 0: text, index: from, groups = {} }) => {
    const kind = Object.keys(groups).find((name) => groups[name] !== undefined) as Token["kind"];
    return { kind, text, from, to: from + text.length };
  });
}

export const significant = (text: string): Token[] =>
  tokens(text).filter(({ kind }) => kind !== "blank" && kind !== "comment");

/** LogQL knows every escape that JSON writes. */
export const quote = (text: string): string => JSON.stringify(text);

/** Every stream has this label. */
const EVERYTHING = '{service_name=~".+"}';

/** What is no LogQL is searched as text. */
export function asLogql(text: string): string {
  const shape = significant(text)
    .map((token) => token.text)
    .join("");
  if (/^\{(?!")|\(\{(?!")|^vector\(/.test(shape)) return text;
  return text.trim() ? `${EVERYTHING} |= ${quote(text.trim())}` : EVERYTHING;
}

export const isMetric = (query: string): boolean => significant(query).find(({ text }) => text !== "(")?.text !== "{";

export const selector = (labels: Record<string, string>): string =>
  `{${Object.entries(labels)
    .map(([name, value]) => `${name}=${quote(value)}`)
    .join(", ")}}`;

export interface Field {
  name: string;
  /** A label of the stream; one that the query has already; or one that a parser would find in the line. */
  source: "stream" | "record" | "json" | "logfmt";
}

/** Adds a stage behind the last one, before a comment that ends the query. */
export function withStage(query: string, stage: string): string {
  const all = significant(query);
  const parentheses = all.findIndex(({ text }) => text !== "(");
  const end = all.at(-1 - parentheses)?.to ?? query.length;
  return query.slice(0, end).endsWith(stage) ? query : `${query.slice(0, end)} ${stage}${query.slice(end)}`;
}

/** The query with the parser that finds a field. */
export function withField(query: string, { source }: Field): string {
  const parses = significant(query).some(
    ({ text }, at, all) => text === source && all[at - 1]?.text === "|" && all[at + 1]?.kind !== "word",
  );
  return source === "stream" || source === "record" || parses ? query : withStage(query, `| ${source}`);
}

export const STAGES = "json logfmt pattern regexp unpack line_format label_format drop keep decolorize unwrap".split(
  " ",
);

/** Keeps or drops records by the value of a field. All other filters stay. */
export function withFilter(query: string, field: Field, sign: "=" | "!=", value: string): string {
  const matcher = `${field.name}${sign}${quote(value)}`;
  if (field.source !== "stream")
    return withStage(withField(query, field), STAGES.includes(field.name) ? `| (${matcher})` : `| ${matcher}`);
  const all = significant(query);
  const inside = all.slice(
    0,
    all.findIndex(({ text }) => text === "}"),
  );
  const last = inside.at(-1);
  const has = inside.some(
    (_, at) =>
      inside
        .slice(at, at + 3)
        .map(({ text }) => text)
        .join("") === matcher,
  );
  if (!last || has) return query;
  return `${query.slice(0, last.to)}${last.kind === "string" ? ", " : " "}${matcher}${query.slice(last.to)}`;
}

/** Where an error of the node points to. The node counts characters; a string counts UTF-16 units. */
export function errorAt(query: string, message: string): number | undefined {
  const [, line, column] = /^parse error at line (\d+), col (\d+)/.exec(message)?.map(Number) ?? [];
  if (!line || !column) return undefined;
  const lines = query.split("\n");
  return [...lines.slice(0, line - 1), [...(lines[line - 1] ?? "")].slice(0, column - 1).join("")].join("\n").length;
}
