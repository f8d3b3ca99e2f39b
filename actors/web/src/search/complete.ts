// Suggestions for the place of the caret: labels, their values, stages and functions.

import { ask } from "../api";
import { quote, significant, STAGES, type Token } from "./logql";
import type { Range } from "./range";

const SHOWN_MAX = 50;
const OVER_TIME = "count bytes sum avg min max quantile first last stddev stdvar absent"
  .split(" ")
  .map((name) => `${name}_over_time`);
const FUNCTIONS = [..."sum avg min max count topk bottomk rate bytes_rate".split(" "), ...OVER_TIME];
const MATCHES = ["=", "!=", "=~", "!~"];

/** What could stand between two places of a query. */
export interface Gap {
  from: number;
  to: number;
  typed: string;
  /** The words themselves, or the route that has them. */
  source: string[] | { route: string; query: string };
  write: (word: string) => string;
}

/** The matchers before the one at the caret: they narrow what is suggested. */
function others(inside: Token[]): string {
  const whole = inside.slice(
    0,
    Math.max(
      inside.findLastIndex(({ text }) => text === ","),
      0,
    ),
  );
  const selects = whole.some(({ text }) => text === "=" || text === "=~");
  return selects ? `{${whole.map(({ text }) => text).join("")}}` : "";
}

export function gapAt(query: string, caret: number): Gap | undefined {
  const before = significant(query.slice(0, caret));
  const last = before.at(-1);
  const inString = last?.kind === "string" && /^"(?:[^"\\]|\\.)*$/.test(last.text);
  const partial = last?.to === caret && (last.kind === "word" || inString) ? before.pop() : undefined;
  const rest = (inString ? /^[^",}\n]*"/ : /^\w*/).exec(query.slice(caret))?.[0] ?? "";
  const span = { from: partial?.from ?? caret, to: caret + rest.length, typed: partial?.text.replace(/^"/, "") ?? "" };
  const [previous, after] = [before.at(-1)?.text ?? "(", query.slice(span.to)];
  const brace = before.findLastIndex(({ text }) => text === "{" || text === "}");
  if (before[brace]?.text === "{") {
    const narrowed = others(before.slice(brace + 1));
    const name = before.at(-2);
    if (MATCHES.includes(previous) && name?.kind === "word" && !/^["`]/.test(after)) {
      const write = (word: string) =>
        quote(previous.endsWith("~") ? word.replace(/[\\^$.*+?()[\]{}|]/g, "\\$&") : word);
      return { ...span, source: { route: `label/${name.text}/values`, query: narrowed }, write };
    }
    if (inString || (previous !== "{" && previous !== ",")) return undefined;
    return {
      ...span,
      source: { route: "labels", query: narrowed },
      write: (word) => (/^\s*[=!]/.test(after) ? word : `${word}=`),
    };
  }
  if (inString) return undefined;
  if (previous === "|") return { ...span, source: STAGES, write: (word) => word };
  const functions = FUNCTIONS.filter((name) => name.startsWith(span.typed));
  return previous === "(" && span.typed ? { ...span, source: functions, write: (word) => `${word}(` } : undefined;
}

export async function wordsOf(gap: Gap | undefined, range: Range | undefined, signal: AbortSignal): Promise<string[]> {
  if (!gap) return [];
  if (Array.isArray(gap.source)) return gap.source;
  return (await ask<{ data: string[] }>(gap.source.route, { query: gap.source.query, ...range }, signal)).data;
}

/** Words that begin with what is typed come first, then those that hold it. */
export function fitting(words: string[], typed: string): string[] {
  const at = (word: string) => word.toLowerCase().indexOf(typed.toLowerCase());
  return [...words.filter((word) => at(word) === 0), ...words.filter((word) => at(word) > 0)].slice(0, SHOWN_MAX);
}
