// Time ranges as people type and paste them.

import { exact, millis, MS, nanos, SECOND, stamp, type Zone } from "../time";

/** With its start and without its end, in nanoseconds. */
export type Range = { start: bigint; end: bigint };

export const RANGE_FORMS =
  "Write 15m, 2h30m, 14:00-14:20, one moment, or two with “to” between them. A moment is RFC 3339, or epoch in s, ms, µs or ns.";

const UNITS: Record<string, number> = { ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5, w: 6048e5, y: 31_536e6 };
const DAY = 86_400n * SECOND;
/** One moment stands for so much time on each side of it. */
const AROUND = 300n * SECOND;
const LATEST = 2n ** 63n - 1n;
const CLOCK = /^\d?\d:\d\d(:\d\d)?$/;
const MOMENT = /^(\d{4}-\d\d-\d\d)?[T ]?(?:(\d?\d:\d\d)(:\d\d)?(?:[.,](\d{1,9}))?)? ?(Z|UTC|[+-]\d\d:?\d\d)?$/i;

export function parseSpan(text: string): bigint | undefined {
  if (!/^(\d{1,9}(\.\d+)?(ms|[smhdwy]) ?)+$/.test(text)) return undefined;
  return [...text.matchAll(/([\d.]+)([a-z]+)/g)].reduce(
    (all, [, count, unit = ""]) => all + nanos(Number(count) * (UNITS[unit] ?? 0)),
    0n,
  );
}

function parseMoment(text: string, now: bigint, zone: Zone): bigint | undefined {
  if (text === "now") return now;
  const [, whole, decimals = ""] = /^(\d{9,19})(?:\.(\d{1,9}))?$/.exec(text) ?? [];
  if (whole) {
    const digits = whole.length <= 11 ? 9 : whole.length <= 14 ? 6 : whole.length <= 17 ? 3 : 0;
    return BigInt(whole + decimals.padEnd(digits, "0").slice(0, digits));
  }
  const [, date, clock, seconds = ":00", fraction = "", named] = MOMENT.exec(text) ?? [];
  if (!date && !clock) return undefined;
  const day = date ?? stamp(millis(now), zone).slice(0, 10);
  const suffix = named?.replace(/^(z|utc)$/i, "Z").replace(/(\d\d)(\d\d)/, "$1:$2") ?? (zone === "utc" ? "Z" : "");
  const ms = Date.parse(`${day}T${(clock ?? "00:00").padStart(5, "0")}${seconds}${suffix}`);
  // Date.parse takes the 30th of February for a day in March.
  if (Number.isNaN(ms) || !stamp(Date.parse(day), "utc").startsWith(day)) return undefined;
  return nanos(ms) + BigInt(fraction.padEnd(9, "0"));
}

function parseEnds(text: string, now: bigint, zone: Zone): Range | undefined {
  const clocks = text.split(/\s*(?:[-–]|to)\s*/);
  const areClocks = clocks.every((part) => CLOCK.test(part));
  const [first = "", second, third] = areClocks ? clocks : text.split(/\s+(?:to|[-–])\s+|\s*\.\.\s*/);
  let start = parseMoment(first, now, zone);
  // A time of day that has not come yet is that of yesterday.
  if (areClocks && start !== undefined && start > now) start = parseMoment(first, now - DAY, zone);
  if (start === undefined || third !== undefined) return undefined;
  if (second === undefined) return { start: start - AROUND, end: start + AROUND };
  let end = parseMoment(second, CLOCK.test(second) ? start : now, zone);
  if (CLOCK.test(second) && end !== undefined && end < start) end = parseMoment(second, start + DAY, zone);
  return end === undefined ? undefined : { start, end };
}

export function parseRange(typed: string, now: bigint, zone: Zone): Range | undefined {
  const span = parseSpan(typed.trim());
  const range =
    span === undefined ? parseEnds(typed.trim(), now, zone) : { start: now > span ? now - span : 0n, end: now };
  return range && 0n <= range.start && range.start < range.end && range.end <= LATEST ? range : undefined;
}

/** Fixed times that mean the same to everybody. */
export const writeRange = ({ start, end }: Range, zone: Zone = "utc"): string =>
  `${exact(start, zone)} to ${exact(end, zone)}`;

export const shifted = ({ start, end }: Range, spans: bigint): Range => ({
  start: start + spans * (end - start),
  end: end + spans * (end - start),
});

const STEPS_MS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500, 1e3, 2e3, 5e3, 1e4, 15e3, 3e4, 6e4, 12e4, 3e5, 6e5, 9e5, 18e5, 36e5, 72e5, 108e5,
  216e5, 432e5,
];

/** A round step that cuts the range into at most so many parts, the cut ones at both ends among them. */
export function stepOf({ start, end }: Range, most: number): bigint {
  const least = Number(end - start) / 1e6 / (most - 1);
  return BigInt(STEPS_MS.find((step) => step >= least) ?? Math.ceil(least / 864e5) * 864e5) * MS;
}
