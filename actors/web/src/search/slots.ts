// Evaluates a metric query over consecutive time slots that cover a range exactly.

import { lokiRequest } from "../api";
import { MS, nanos } from "../time";
import type { Range } from "./range";
import type { Labels, Result, Series } from "./records";

/** A series with one point per slot. A slot without matching records has no value. */
export interface SlotSeries {
  labels: Labels;
  points: (number | undefined)[];
}

/** Builds a metric query from a range expression such as `[5m]`. */
export type Metric = (window: string) => string;

/** Splits a range at the multiples of `step`. */
export function slotsOf({ start, end }: Range, step: bigint): Range[] {
  const slots = [];
  for (let at = start - (start % step); at < end; at += step)
    slots.push({ start: at < start ? start : at, end: at + step > end ? end : at + step });
  return slots;
}

export const parseSample = (value: string): number => Number(value.replace("Inf", "Infinity"));

/** A LogQL window excludes its start and includes its end. An offset of 1 ns makes it match a slot exactly. */
const windowOf = (span: bigint) => `\n[${span / MS}ms${span % MS}ns] offset 1ns`;

/** Returns one value per series for the whole range. */
export async function evaluateOnce(metric: Metric, { start, end }: Range, signal: AbortSignal) {
  const { data } = await lokiRequest<Result<{ metric: Labels; value: [number, string] }>>(
    "query",
    { query: metric(windowOf(end - start)), time: end },
    signal,
  );
  return data.result.map(({ metric, value }) => ({ labels: metric, value: parseSample(value[1]) }));
}

/** Sends one request for the full slots, which the node can cache, and one for each partial slot at the ends. */
export async function evaluateSlots(
  metric: Metric,
  range: Range,
  step: bigint,
  signal: AbortSignal,
): Promise<SlotSeries[]> {
  const slots = slotsOf(range, step);
  const indexes = new Map(slots.map(({ end }, at) => [end, at]));
  const all = new Map<string, SlotSeries>();
  const put = (labels: Labels, end: bigint, value: number) => {
    const [key, at] = [JSON.stringify(labels), indexes.get(end)];
    const series = all.get(key) ?? { labels, points: slots.map(() => undefined) };
    if (at !== undefined) series.points[at] = value;
    all.set(key, series);
  };
  const evaluateFull = async (first?: Range, last?: Range) => {
    if (!first || !last) return;
    const parameters = { query: metric(windowOf(step)), start: first.end, end: last.end, step: `${step / MS}ms` };
    const { data } = await lokiRequest<Result<Series>>("query_range", parameters, signal);
    for (const { metric, values } of data.result)
      for (const [seconds, value] of values) put(metric, nanos(seconds * 1000), parseSample(value));
  };
  const evaluatePartial = async (slot: Range) => {
    for (const { labels, value } of await evaluateOnce(metric, slot, signal)) put(labels, slot.end, value);
  };
  const { full = [], partial = [] } = Object.groupBy(slots, ({ start, end }) =>
    end - start === step ? "full" : "partial",
  );
  await Promise.all([evaluateFull(full[0], full.at(-1)), ...partial.map(evaluatePartial)]);
  return [...all.values()];
}

/** Adds up several series, slot by slot. */
export const added = (slots: Range[], series: SlotSeries[]): number[] =>
  slots.map((_, at) => series.reduce((all, { points }) => all + (points[at] ?? 0), 0));
