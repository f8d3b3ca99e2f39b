// Parsing and formatting of the time ranges that users type or paste.

import { formatRfc3339, millis, MS, nanos, SECOND, formatTime, type Zone } from "../time";

/** In nanoseconds. The start is inclusive and the end exclusive. */
export type Range = { start: bigint; end: bigint };

export const RANGE_FORMS =
  "Enter 15m, 2h30m, 14:00-14:20, one timestamp, or two separated by “to”. A timestamp is RFC 3339, or Unix time in s, ms, µs or ns.";

const UNITS: Record<string, number> = { ms: 1, s: 1e3, m: 6e4, h: 36e5, d: 864e5, w: 6048e5, y: 31_536e6 };
const DAY = 86_400n * SECOND;
/** A single timestamp expands to this much time on each side. */
const AROUND = 300n * SECOND;
const LATEST = 2n ** 63n - 1n;
const CLOCK = /^\d?\d:\d\d(:\d\d)?$/;
const TIMESTAMP = /^(\d{4}-\d\d-\d\d)?[T ]?(?:(\d?\d:\d\d)(:\d\d)?(?:[.,](\d{1,9}))?)? ?(Z|UTC|[+-]\d\d:?\d\d)?$/i;

export function parseSpan(text: string): bigint | undefined {
  if (!/^(\d{1,9}(\.\d+)?(ms|[smhdwy]) ?)+$/.test(text)) return undefined;
  return [...text.matchAll(/([\d.]+)([a-z]+)/g)].reduce(
    (all, [, count, unit = ""]) => all + nanos(Number(count) * (UNITS[unit] ?? 0)),
    0n,
  );
}

function parseTimestamp(text: string, now: bigint, zone: Zone): bigint | undefined {
  if (text === "now") return now;
  const [, whole, decimals = ""] = /^(\d{9,19})(?:\.(\d{1,9}))?$/.exec(text) ?? [];
  if (whole) {
    const digits = whole.length <= 11 ? 9 : whole.length <= 14 ? 6 : whole.length <= 17 ? 3 : 0;
    return BigInt(whole + decimals.padEnd(digits, "0").slice(0, digits));
  }
  const [, date, clock, seconds = ":00", fraction = "", zoneName] = TIMESTAMP.exec(text) ?? [];
  if (!date && !clock) return undefined;
  const day = date ?? formatTime(millis(now), zone).slice(0, 10);
  const suffix = zoneName?.replace(/^(z|utc)$/i, "Z").replace(/(\d\d)(\d\d)/, "$1:$2") ?? (zone === "utc" ? "Z" : "");
  const ms = Date.parse(`${day}T${(clock ?? "00:00").padStart(5, "0")}${seconds}${suffix}`);
  // Date.parse accepts 30 February as a day in March.
  if (Number.isNaN(ms) || !formatTime(Date.parse(day), "utc").startsWith(day)) return undefined;
  return nanos(ms) + BigInt(fraction.padEnd(9, "0"));
}

function parseEnds(text: string, now: bigint, zone: Zone): Range | undefined {
  const clocks = text.split(/\s*(?:[-–]|to)\s*/);
  const areClocks = clocks.every((part) => CLOCK.test(part));
  const [first = "", second, third] = areClocks ? clocks : text.split(/\s+(?:to|[-–])\s+|\s*\.\.\s*/);
  let start = parseTimestamp(first, now, zone);
  // A time of day in the future refers to yesterday.
  if (areClocks && start !== undefined && start > now) start = parseTimestamp(first, now - DAY, zone);
  if (start === undefined || third !== undefined) return undefined;
  if (second === undefined) return { start: start - AROUND, end: start + AROUND };
  let end = parseTimestamp(second, CLOCK.test(second) ? start : now, zone);
  if (CLOCK.test(second) && end !== undefined && end < start) end = parseTimestamp(second, start + DAY, zone);
  return end === undefined ? undefined : { start, end };
}

export function parseRange(typed: string, now: bigint, zone: Zone): Range | undefined {
  const span = parseSpan(typed.trim());
  const range =
    span === undefined ? parseEnds(typed.trim(), now, zone) : { start: now > span ? now - span : 0n, end: now };
  return range && 0n <= range.start && range.start < range.end && range.end <= LATEST ? range : undefined;
}

/** Formats a range as absolute times. */
export const formatRange = ({ start, end }: Range, zone: Zone = "utc"): string =>
  `${formatRfc3339(start, zone)} to ${formatRfc3339(end, zone)}`;

export const shifted = ({ start, end }: Range, spans: bigint): Range => ({
  start: start + spans * (end - start),
  end: end + spans * (end - start),
});

const STEPS_MS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500, 1e3, 2e3, 5e3, 1e4, 15e3, 3e4, 6e4, 12e4, 3e5, 6e5, 9e5, 18e5, 36e5, 72e5, 108e5,
  216e5, 432e5,
];

/** Returns a round step that splits the range into at most `max` slots, including partial ones at both ends. */
export function stepOf({ start, end }: Range, max: number): bigint {
  const min = Number(end - start) / 1e6 / (max - 1);
  return BigInt(STEPS_MS.find((step) => step >= min) ?? Math.ceil(min / 864e5) * 864e5) * MS;
}
