// Timestamp formatting. Record timestamps are nanoseconds in a bigint, because a number would lose precision.

export type Zone = "local" | "utc";

export const MS = 1_000_000n;
export const SECOND = 1000n * MS;

export const nanos = (ms: number): bigint => BigInt(Math.round(ms)) * MS;
export const millis = (at: bigint): number => Number(at / MS);

const two = (value: number) => String(value).padStart(2, "0");

/** Returns the local UTC offset at a given time, such as +01:00. */
export function offset(ms: number): string {
  const minutes = -new Date(ms).getTimezoneOffset();
  return `${minutes < 0 ? "-" : "+"}${two(Math.floor(Math.abs(minutes) / 60))}:${two(Math.abs(minutes) % 60)}`;
}

/** Formats a time like 2026-12-25 14:00:00.123. */
export function formatTime(ms: number, zone: Zone): string {
  const shift = zone === "utc" ? 0 : new Date(ms).getTimezoneOffset() * 60_000;
  return new Date(ms - shift).toISOString().slice(0, 23).replace("T", " ");
}

/** Formats a time as RFC 3339, with as many fractional digits as needed. */
export function formatRfc3339(at: bigint, zone: Zone): string {
  const fraction = `.${String(at % SECOND).padStart(9, "0")}`.replace(/\.?0*$/, "");
  return (
    formatTime(millis(at), zone).slice(0, 19).replace(" ", "T") + fraction + (zone === "utc" ? "Z" : offset(millis(at)))
  );
}
