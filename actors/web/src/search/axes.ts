// The positions and labels of the ticks on a chart's axes.

import { formatTime, millis, nanos, type Zone } from "../time";
import type { Unit } from "./quantity";
import { type Range, stepOf } from "./range";

const DAY_MS = 86_400_000;
const DATE = new Intl.DateTimeFormat("en", { month: "short", day: "numeric", timeZone: "UTC" });

/** Returns the position of a time in a range, in percent. */
export const positionIn = ({ start, end }: Range, at: bigint): number =>
  (100 * Number(at - start)) / Number(end - start);

/** Returns at most `max` ticks at round times of day in the zone. Midnight is labelled with its date. */
export function timeTicks(range: Range, max: number, zone: Zone): { position: number; label: string }[] {
  const step = millis(stepOf(range, max));
  const shift = (ms: number) => (zone === "utc" ? 0 : -new Date(ms).getTimezoneOffset() * 60_000);
  const [start, end] = [millis(range.start), millis(range.end)];
  const ticks = [];
  // Step through wall-clock times, so that ticks stay round across a daylight saving change.
  for (let clock = Math.ceil((start + shift(start)) / step) * step; clock <= end + shift(end); clock += step) {
    const time = formatTime(clock, "utc").slice(11, step >= 60_000 ? 16 : step >= 1000 ? 19 : 23);
    ticks.push({
      position: positionIn(range, nanos(clock - shift(clock - shift(clock)))),
      label: clock % DAY_MS === 0 ? DATE.format(clock) : time,
    });
  }
  return ticks;
}

/** Formats a span of time briefly, with a second date only if it differs from the first. */
export function formatSpan({ start, end }: Range, zone: Zone): string {
  const [from = "", to = ""] = [start, end].map((at) => formatTime(millis(at), zone).replace(/\.000$/, ""));
  return `${from} to ${to.startsWith(from.slice(0, 10)) ? to.slice(11) : to}`;
}

export interface ValueAxis {
  ticks: number[];
  unit: Unit;
  /** Returns the distance of a value from the top, in percent. */
  y: (value: number) => number;
}

interface AxisOptions {
  /** The largest number of intervals between the lowest and the highest value. */
  intervals: number;
  unit?: Unit;
  integers?: boolean;
}

/** Returns an axis with round ticks that includes zero and all finite values. */
export function valueAxis(
  values: (number | undefined)[],
  { intervals, unit = "number", integers }: AxisOptions,
): ValueAxis {
  const finite = values.filter((value): value is number => Number.isFinite(value));
  const min = finite.reduce((one, other) => Math.min(one, other), 0);
  const max = finite.reduce((one, other) => Math.max(one, other), 0) || (min ? 0 : 1);
  const least = Math.max((max - min) / intervals, integers ? 1 : 0);
  const power = 10 ** Math.floor(Math.log10(least));
  const step = power * ([1, 2, 5].find((factor) => factor * power >= least) ?? 10);
  const [first, last] = [Math.floor(min / step), Math.ceil(max / step)];
  return {
    ticks: Array.from({ length: last - first + 1 }, (_, at) => (first + at) * step),
    unit,
    y: (value) => (100 * (last - value / step)) / (last - first),
  };
}
