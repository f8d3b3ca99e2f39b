// Query completion at the caret: label names, label values, pipeline stages and functions.

import { lokiRequest } from "../api";
import { quote, significant, STAGES, type Token } from "./logql";
import type { Range } from "./range";

const SHOWN_MAX = 50;
const OVER_TIME = "count bytes sum avg min max quantile first last stddev stdvar absent"
  .split(" ")
  .map((name) => `${name}_over_time`);
const FUNCTIONS = [..."sum avg min max count topk bottomk rate bytes_rate".split(" "), ...OVER_TIME];
const MATCHES = ["=", "!=", "=~", "!~"];

/** The range of the query that a completion replaces. */
export interface Completion {
  from: number;
  to: number;
  typed: string;
  /** The candidates, or the API route that lists them. */
  source: string[] | { route: string; query: string };
  write: (word: string) => string;
}

/** Returns a selector of the matchers before the caret, which narrows the suggestions. */
function precedingMatchers(inside: Token[]): string {
  const complete = inside.slice(
    0,
    Math.max(
      inside.findLastIndex(({ text }) => text === ","),
      0,
    ),
  );
  const hasPositiveMatcher = complete.some(({ text }) => text === "=" || text === "=~");
  return hasPositiveMatcher ? `{${complete.map(({ text }) => text).join("")}}` : "";
}

export function completionAt(query: string, caret: number): Completion | undefined {
  const before = significant(query.slice(0, caret));
  const last = before.at(-1);
  const inString = last?.kind === "string" && /^"(?:[^"\\]|\\.)*$/.test(last.text);
  const partial = last?.to === caret && (last.kind === "word" || inString) ? before.pop() : undefined;
  const rest = (inString ? /^[^",}\n]*"/ : /^\w*/).exec(query.slice(caret))?.[0] ?? "";
  const span = { from: partial?.from ?? caret, to: caret + rest.length, typed: partial?.text.replace(/^"/, "") ?? "" };
  const [previous, after] = [before.at(-1)?.text ?? "(", query.slice(span.to)];
  const brace = before.findLastIndex(({ text }) => text === "{" || text === "}");
  if (before[brace]?.text === "{") {
    const selector = precedingMatchers(before.slice(brace + 1));
    const name = before.at(-2);
    if (MATCHES.includes(previous) && name?.kind === "word" && !/^["`]/.test(after)) {
      const write = (word: string) =>
        quote(previous.endsWith("~") ? word.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&") : word);
      return { ...span, source: { route: `label/${name.text}/values`, query: selector }, write };
    }
    if (inString || (previous !== "{" && previous !== ",")) return undefined;
    return {
      ...span,
      source: { route: "labels", query: selector },
      write: (word) => (/^\s*[=!]/.test(after) ? word : `${word}=`),
    };
  }
  if (inString) return undefined;
  if (previous === "|") return { ...span, source: STAGES, write: (word) => word };
  const functions = FUNCTIONS.filter((name) => name.startsWith(span.typed));
  return previous === "(" && span.typed ? { ...span, source: functions, write: (word) => `${word}(` } : undefined;
}

export async function fetchCandidates(
  completion: Completion | undefined,
  range: Range | undefined,
  signal: AbortSignal,
): Promise<string[]> {
  if (!completion) return [];
  if (Array.isArray(completion.source)) return completion.source;
  return (
    await lokiRequest<{ data: string[] }>(completion.source.route, { query: completion.source.query, ...range }, signal)
  ).data;
}

/** Filters the candidates: prefix matches first, then substring matches. */
export function matching(words: string[], typed: string): string[] {
  const at = (word: string) => word.toLowerCase().indexOf(typed.toLowerCase());
  return [...words.filter((word) => at(word) === 0), ...words.filter((word) => at(word) > 0)].slice(0, SHOWN_MAX);
}
