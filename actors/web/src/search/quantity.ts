// Formatting of the values of numeric fields, for people and for queries.

/** Durations are in seconds. */
export type Unit = "number" | "duration" | "bytes";

const PRECISE = new Intl.NumberFormat("en", {
  maximumSignificantDigits: 3,
  maximumFractionDigits: 0,
  roundingPriority: "morePrecision",
});
const COMPACT = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });
const LITERAL = new Intl.NumberFormat("en", { useGrouping: false, maximumSignificantDigits: 15 });

type Scale = [size: number, suffix: string];

const DURATIONS: Scale[] = [
  [1, "s"],
  [1e-3, "ms"],
  [1e-6, "µs"],
  [1e-9, "ns"],
];
/** Decimal units, because the edges of bins are round decimal numbers. */
const SIZES = ["B", "KB", "MB", "GB", "TB"].map((suffix, power): Scale => [1000 ** power, suffix]).reverse();

/** Returns the largest multiple of the unit that is not more than the value. */
function scaleOf(value: number, unit: Unit): Scale {
  const scales = { number: [], duration: DURATIONS, bytes: SIZES }[unit];
  return scales.find(([size]) => size <= Math.abs(value)) ?? scales.find(([size]) => size === 1) ?? [1, ""];
}

export function formatQuantity(value: number | undefined, unit: Unit): string {
  if (value === undefined) return "";
  const [size, suffix] = scaleOf(value, unit);
  return `${PRECISE.format(value / size)} ${suffix}`.trim();
}

/** A shorter form for axes, such as 1.5M. */
export const formatTick = (value: number, unit: Unit): string =>
  value === 0 || (unit === "number" && Math.abs(value) >= 10_000) ? COMPACT.format(value) : formatQuantity(value, unit);

/** Writes a value as plain search and LogQL read it. */
export function literal(value: number, unit: Unit): string {
  if (unit === "bytes") return `${Math.ceil(value)}B`;
  const [size, suffix] = scaleOf(value, unit);
  return LITERAL.format(value / size) + suffix;
}

/** Formats a share of a whole. Only an exact 0 or 1 is shown as 0% or 100%. */
export function percent(part: number, whole: number): string {
  const share = (100 * part) / (whole || 1);
  if (share > 0 && share < 0.1) return "<0.1%";
  if (share > 99 && share < 100) return ">99%";
  return `${Number(share.toFixed(share < 10 ? 1 : 0))}%`;
}
