// Just enough LogQL to highlight a query and add filters to it. Only the node validates queries.

export interface Token {
  kind: "space" | "comment" | "string" | "number" | "word" | "operator";
  text: string;
  from: number;
  to: number;
}

const TOKEN =
  /(?<space>\s+)|(?<comment>#.*)|(?<string>"(?:[^"\\\n]|\\.)*"?|`[^`]*`?)|(?<number>\d[\w.µ]*)|(?<word>(?:[\w:]|[^\0-\x9f\s，。；：！？“”])+)|(?<operator>[|!][=~>]|=~|[=<>]=|[^])/gu;

/** Splits any text into tokens that cover every character. */
export function tokens(text: string): Token[] {
  return [...text.matchAll(TOKEN)].map(({ 0: text, index: from, groups = {} }) => {
    const kind = Object.keys(groups).find((name) => groups[name] !== undefined) as Token["kind"];
    return { kind, text, from, to: from + text.length };
  });
}

export const significant = (text: string): Token[] =>
  tokens(text).filter(({ kind }) => kind !== "space" && kind !== "comment");

/** Quotes a string. LogQL supports every JSON escape. */
export const quote = (text: string): string => JSON.stringify(text);

/** Matches all streams, because every stream has this label. */
export const EVERYTHING = '{service_name=~".+"}';

/** Tells LogQL from a plain search by its stream selector. Pasted JSON is a plain search. */
export function isLogql(text: string): boolean {
  const shape = significant(text)
    .map((token) => (token.kind === "string" ? '"' : token.text))
    .join("");
  return /^\{(?!["'])|\(\{(?!["'])|^vector\(/.test(shape);
}

/** Returns LogQL unchanged, and wraps a plain search in the stage that runs it. */
export function asLogql(text: string): string {
  if (isLogql(text)) return text;
  return text.trim() ? `${EVERYTHING} | search ${quote(text.trim())}` : EVERYTHING;
}

export const escapeRegex = (text: string): string => text.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&");

/** Returns the texts of a query's `|=` filters. */
export const filteredTexts = (query: string): string[] =>
  significant(query)
    .filter(({ kind }, at, all) => kind === "string" && all[at - 1]?.text === "|=")
    .map(({ text }) => (text.startsWith("`") ? text.slice(1, -1) : text.slice(1, -1).replace(/\\(["\\])/g, "$1")));

export const isMetric = (query: string): boolean => significant(query).find(({ text }) => text !== "(")?.text !== "{";

export const selector = (labels: Record<string, string>): string =>
  `{${Object.entries(labels)
    .map(([name, value]) => `${name}=${quote(value)}`)
    .join(", ")}}`;

export interface Field {
  name: string;
  /** A stream label, a field that the query already returns, or a field that a parser would extract from the line. */
  source: "stream" | "record" | "json" | "logfmt" | "extract()";
}

/** Appends a pipeline stage, before any trailing comment. */
export function withStage(query: string, stage: string): string {
  const all = significant(query);
  const parentheses = all.findIndex(({ text }) => text !== "(");
  const end = all.at(-1 - parentheses)?.to ?? query.length;
  return query.slice(0, end).endsWith(stage) ? query : `${query.slice(0, end)} ${stage}${query.slice(end)}`;
}

/** Adds the parser that extracts the field, unless the query already has it. */
function withField(query: string, { source }: Field): string {
  const parses = significant(query).some(
    ({ text }, at, all) =>
      text === source.replace("()", "") && all[at - 1]?.text === "|" && all[at + 1]?.kind !== "word",
  );
  return source === "stream" || source === "record" || parses ? query : withStage(query, `| ${source}`);
}

export const STAGES =
  "json logfmt pattern regexp unpack line_format label_format drop keep decolorize unwrap search extract".split(" ");

/** Adds a filter on a field's value, keeping all other filters. */
export function withFilter(query: string, field: Field, operator: "=" | "!=", value: string): string {
  const matcher = `${field.name}${operator}${quote(value)}`;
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

/** Returns the string index of a parse error. The node counts code points, but strings are indexed in UTF-16 units. */
export function errorAt(query: string, position: string): number | undefined {
  const [line, column] = position.split(":").map(Number);
  if (!line || !column) return undefined;
  const lines = query.split("\n");
  return [...lines.slice(0, line - 1), [...(lines[line - 1] ?? "")].slice(0, column - 1).join("")].join("\n").length;
}
