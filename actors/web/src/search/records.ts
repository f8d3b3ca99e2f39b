// The types of query responses, and pagination of long results.

import { lokiRequest } from "../api";
import type { QueryExplanation } from "./explain";
import type { Range } from "./range";

/** The maximum number of records in one response. */
export const PAGE_MAX = 5000;

export type Labels = Record<string, string>;

export interface Line {
  at: bigint;
  text: string;
  stream: Labels;
  /** The structured metadata and the fields extracted by the query. */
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

export interface QueryStats {
  stats: { summary: { execTime: number; totalBytesProcessed: number; totalLinesProcessed: number } };
  explain?: QueryExplanation;
}

export interface Result<T> {
  data: QueryStats & { result: T[] };
}

/** The parameters of a search. */
export interface SearchRequest {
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

/** Identifies a line in a URL by its timestamp and a hash of its stream and text. */
export function idOf({ at, stream, text }: Line): string {
  let hash = 0;
  for (const character of JSON.stringify(stream) + text)
    hash = (Math.imul(hash, 31) + (character.codePointAt(0) ?? 0)) >>> 0;
  return `${at}-${hash.toString(36)}`;
}

/** Removes the `known` lines. Each known line cancels only one identical line. */
export function without(lines: Line[], known: Line[]): Line[] {
  const [left, times] = [Map.groupBy(known, (line) => line.at + content(line)), new Set(known.map(({ at }) => at))];
  return lines.filter((line) => !(times.has(line.at) && left.get(line.at + content(line))?.pop()));
}

export async function fetchLines(
  { query, range, oldestFirst, explain }: SearchRequest,
  limit: number,
  signal: AbortSignal,
): Promise<{ lines: Line[]; queryStats: QueryStats }> {
  const parameters = {
    query,
    ...range,
    limit,
    direction: oldestFirst ? "forward" : "backward",
    explain: String(Boolean(explain)),
  };
  const { result, ...queryStats } = (await lokiRequest<Result<Stream>>("query_range", parameters, signal)).data;
  return {
    lines: linesOf(result).sort((one, other) => Number(oldestFirst ? one.at - other.at : other.at - one.at)),
    queryStats,
  };
}

/** A page can end between lines with the same timestamp. So the next page starts at that timestamp and drops the duplicates. */
export class Pager {
  /** The range that remains to be fetched, or undefined at the end. */
  rest?: Range;
  /** The statistics of the first page. */
  queryStats?: QueryStats;
  /** Whether lines may be missing because a whole page had the same timestamp. */
  skipped = false;
  private boundary: Line[] = [];

  constructor(private readonly search: SearchRequest) {
    this.rest = search.range;
  }

  async next(limit: number, signal: AbortSignal): Promise<Line[]> {
    const range = this.rest;
    if (!range) return [];
    const { lines, queryStats } = await fetchLines({ ...this.search, range }, limit, signal);
    const [fresh, last] = [without(lines, this.boundary), lines.at(-1)?.at ?? 0n];
    this.queryStats ??= queryStats;
    this.boundary = lines.filter(({ at }) => at === last);
    const past = this.boundary.length === PAGE_MAX ? 1n : 0n;
    this.skipped ||= past > 0n;
    const rest = this.search.oldestFirst ? { ...range, start: last + past } : { ...range, end: last + 1n - past };
    this.rest = lines.length < limit || rest.start >= rest.end ? undefined : rest;
    return fresh;
  }
}
