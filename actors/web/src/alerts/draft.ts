// Turns a search and the choices in the dialog into a rule group in YAML.

import { EVERYTHING, isMetric, significant, tokens, withStage } from "../search/logql";
import type { SearchRequest } from "../search/records";

export const COMPARISONS = [">", ">=", "<", "<=", "==", "!="];

export interface Draft {
  name: string;
  namespace: string;
  /** Ignored for a metric query. */
  kind: "match" | "threshold";
  /** Only for a metric query. Empty to use it as it is. */
  comparison: string;
  threshold: string;
  window: string;
  /** The rule's `for`, or empty. */
  wait: string;
  /** Names, separated by commas or spaces. */
  by: string;
  receivers: string[];
}

const PARSERS = ["json", "logfmt", "unpack"];

/** A comment would swallow the text that is appended to a query. */
const withoutComments = (query: string) =>
  tokens(query)
    .map(({ kind, text }) => (kind === "comment" ? "" : text))
    .join("")
    .trim();

/** Whether a metric query compares values. The comparisons of its label filters are inside a range function. */
export function hasComparison(metric: string): boolean {
  const calls: string[] = [];
  return significant(metric).some(({ text }, at, all) => {
    if (text === "(") calls.push(all[at - 1]?.text ?? "");
    if (text === ")") calls.pop();
    return COMPARISONS.includes(text) && !calls.some((name) => /_over_time$|^(bytes_)?rate/.test(name));
  });
}

/** Returns the log query whose lines a threshold rule counts. */
function counted(query: string): string {
  // A search shows a line that does not parse, but a metric query fails on it.
  const parses = significant(query).some(({ text }, at, all) => PARSERS.includes(text) && all[at - 1]?.text === "|");
  return parses ? withStage(withoutComments(query), "| drop __error__, __error_details__") : withoutComments(query);
}

/** Writes a YAML string that is read back unchanged, and never as a number, boolean or null. */
function scalar(text: string): string {
  if (/^[a-z]([\w -]*\w)?$|^\d+[smhd]$/i.test(text) && !/^(true|false|null|yes|no|on|off|y|n)$/i.test(text))
    return text;
  if (!/[\p{C}\u2028\u2029]/u.test(text)) return `'${text.replace(/'/g, "''")}'`;
  const escape = (character: string) => `\\u${character.charCodeAt(0).toString(16).padStart(4, "0")}`;
  return JSON.stringify(text).replace(/[\x7f-\x9f\u2028\u2029\ufeff\ufffe\uffff]/g, escape);
}

const list = (items: string[]) => `[${items.map(scalar).join(", ")}]`;

function condition(search: SearchRequest, { kind, comparison, threshold, window, wait, by }: Draft): string[] {
  const names = by.split(/[\s,]+/).filter(Boolean);
  const metric = (expr: string) => [`expr: ${scalar(expr)}`, ...(wait.trim() ? [`for: ${scalar(wait.trim())}`] : [])];
  if (isMetric(search.query))
    return metric(comparison ? `(${withoutComments(search.query)}) ${comparison} ${threshold}` : search.query.trim());
  if (kind === "threshold") {
    const sum = names.length ? `sum by (${names.join(", ")}) ` : "sum";
    return metric(`${sum}(count_over_time(${counted(search.query)} [${window.trim()}])) > ${threshold}`);
  }
  const text = search.text.trim();
  const key = search.plain && text ? "search" : "expr";
  return [`${key}: ${scalar(text || EVERYTHING)}`, `by: ${list(names)}`];
}

/** Returns a group with one rule of the same name, as the ruler routes take it. */
export function groupYaml(search: SearchRequest, draft: Draft): string {
  const name = scalar(draft.name.trim());
  const keys = [
    ...condition(search, draft),
    ...(draft.receivers.length ? [`receivers: ${list(draft.receivers)}`] : []),
  ];
  return [`name: ${name}`, "rules:", `  - alert: ${name}`, ...keys.map((key) => `    ${key}`), ""].join("\n");
}

/** Returns a file for `millpond rules apply`. */
export const fileYaml = (group: string, namespace: string): string =>
  `namespace: ${scalar(namespace.trim())}\ngroups:\n  - ${group.replace(/\n(?=.)/g, "\n    ")}`;

/** Makes the line number in an error about a group refer to its file. */
export const inFile = (errorText?: string): string | undefined =>
  errorText?.replace(/^line (\d+)/, (_, line) => `line ${Number(line) + 2}`);
