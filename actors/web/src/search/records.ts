// Records as the node answers them, and how a long result is fetched page by page.

import { ask } from "../api";
import type { Explained } from "./explain";
import type { Range } from "./range";

/** The most that a node answers at once. */
export const PAGE_MAX = 5000;

export type Labels = Record<string, string>;

export interface Line {
  at: bigint;
  text: string;
  stream: Labels;
  /** Its metadata, and what the stages of the query found. */
  fields: Labels;
}

export interface Stream {
  stream: Labels;
  values: [string, string, { structuredMetadata?: Labels; parsed?: Labels }?][];
}

export interface Series {
  metric: Labels;
  values: [number, string][];
}

export interface Cost {
  stats: { summary: { execTime: number; totalBytesProcessed: number; totalLinesProcessed: number } };
  explain?: Explained;
}

export interface Result<T> {
  data: Cost & { result: T[] };
}

/** What is searched. */
export interface Question {
  query: string;
  range: Range;
  oldestFirst: boolean;
  explain?: boolean;
}

export const linesOf = (streams: Stream[]): Line[] =>
  streams.flatMap(({ stream, values }) =>
    values.map(([at, text, more]) => ({
      at: BigInt(at),
      text,
      stream,
      fields: { ...more?.structuredMetadata, ...more?.parsed },
    })),
  );

const content = ({ text, stream, fields }: Line) => JSON.stringify([stream, fields, text]);

/** Names a line in an address: its time and a hash of its stream and text. */
export function idOf({ at, stream, text }: Line): string {
  let hash = 0;
  for (const letter of JSON.stringify(stream) + text) hash = (Math.imul(hash, 31) + (letter.codePointAt(0) ?? 0)) >>> 0;
  return `${at}-${hash.toString(36)}`;
}

/** The lines that are not among those known. Equal lines count one by one. */
export function without(lines: Line[], known: Line[]): Line[] {
  const [left, times] = [Map.groupBy(known, (line) => line.at + content(line)), new Set(known.map(({ at }) => at))];
  return lines.filter((line) => !(times.has(line.at) && left.get(line.at + content(line))?.pop()));
}

export async function fetchLines(
  { query, range, oldestFirst, explain }: Question,
  limit: number,
  signal: AbortSignal,
): Promise<{ lines: Line[]; cost: Cost }> {
  const parameters = {
    query,
    ...range,
    limit,
    direction: oldestFirst ? "forward" : "backward",
    explain: String(Boolean(explain)),
  };
  const { result, ...cost } = (await ask<Result<Stream>>("query_range", parameters, signal)).data;
  return {
    lines: linesOf(result).sort((one, other) => Number(oldestFirst ? one.at - other.at : other.at - one.at)),
    cost,
  };
}

/** A page may end among lines of the same time. So the next one begins at that time and drops those that are known. */
export class Pager {
  /** What is not fetched yet; undefined at the end. */
  rest?: Range;
  /** That of the first page. */
  cost?: Cost;
  /** Whether lines may be missing, since a whole page had one time. */
  skipped = false;
  private edge: Line[] = [];

  constructor(private readonly question: Question) {
    this.rest = question.range;
  }

  async next(limit: number, signal: AbortSignal): Promise<Line[]> {
    const range = this.rest;
    if (!range) return [];
    const { lines, cost } = await fetchLines({ ...this.question, range }, limit, signal);
    const [fresh, last] = [without(lines, this.edge), lines.at(-1)?.at ?? 0n];
    this.cost ??= cost;
    this.edge = lines.filter(({ at }) => at === last);
    const past = this.edge.length === PAGE_MAX ? 1n : 0n;
    this.skipped ||= past > 0n;
    const rest = this.question.oldestFirst ? { ...range, start: last + past } : { ...range, end: last + 1n - past };
    this.rest = lines.length < limit || rest.start >= rest.end ? undefined : rest;
    return fresh;
  }
}
