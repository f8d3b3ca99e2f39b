// Formatting of numbers, sizes and durations.

const GROUPED = new Intl.NumberFormat("en");

export const number = (value: number): string => GROUPED.format(value);

export const pluralize = (count: number, one: string, many = `${one}s`): string =>
  `${number(count)} ${count === 1 ? one : many}`;

export function bytes(value: number): string {
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), 5);
  const scaled = value / 1024 ** power;
  return `${scaled.toFixed(power > 0 && scaled < 10 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB"][power]}`;
}

/** Formats a duration using only its largest unit, so that the text rarely changes. */
export function age(ms: number): string {
  const seconds = Math.max(Math.floor(ms / 1000), 0);
  if (seconds < 60) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} d`;
}

export const sum = (values: number[]): number => values.reduce((all, value) => all + value, 0);

/** Natural sort order: shard-2 comes before shard-10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;
