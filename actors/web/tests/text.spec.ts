// Tests for parsing and formatting time ranges and queries. They do not need a browser.

import { expect, test } from "@playwright/test";
import { asLogql, type Field, isMetric, tokens, withFilter } from "../src/search/logql";
import { parseRange, stepOf, formatRange } from "../src/search/range";
import { nanos } from "../src/time";

const NOW = nanos(Date.parse("2026-03-02T15:00:00Z"));

test("typed and pasted time ranges are parsed", () => {
  const around = "03-02T13:55:00Z to 03-02T14:05:00Z";
  const cases = {
    " 2h30m ": "03-02T12:30:00Z to 03-02T15:00:00Z",
    "9:00-14:20": "03-02T09:00:00Z to 03-02T14:20:00Z",
    "23:50 – 0:10": "03-01T23:50:00Z to 03-02T00:10:00Z",
    "2026-02-27 to now": "02-27T00:00:00Z to 03-02T15:00:00Z",
    "2026-02-27 10:00:00,5 - 11:00": "02-27T10:00:00.5Z to 02-27T11:00:00Z",
    "1772460000000000001..1772460000000000002": "03-02T14:00:00.000000001Z to 03-02T14:00:00.000000002Z",
    "2026-03-02T09:00:00-05:00": around,
    "2026-03-02 15:00 +0100": around,
    "1772460000": around,
    "1772460000000": around,
  };
  for (const [typed, written] of Object.entries(cases)) {
    const range = parseRange(typed, NOW, "utc");
    expect(range && formatRange(range).replaceAll("2026-", ""), typed).toBe(written);
  }
  for (const typed of ["", "15", "0s", "25:00", "2026-02-30", "now to 2026-01-01", "9999-01-01"])
    expect(parseRange(typed, NOW, "utc"), typed).toBeUndefined();
});

test("adding a filter leaves the rest of the query unchanged", () => {
  const added = (query: string, source: Field["source"], name = "k") => withFilter(query, { name, source }, "=", "v");
  expect(added('{a="}"} |= "x"', "stream")).toBe('{a="}", k="v"} |= "x"');
  expect(added('{k = "v",}', "stream")).toBe('{k = "v",}');
  expect(added('({a="b"}) # | json', "json")).toBe('({a="b"} | json | k="v") # | json');
  expect(added('{a="b"} | json x', "json")).toBe('{a="b"} | json x | json | k="v"');
  expect(added('{a="b"} | logfmt', "logfmt", "keep")).toBe('{a="b"} | logfmt | (keep="v")');
});

test("input that is not LogQL is searched as text", () => {
  for (const text of ["timeout (3 s)", '{"user":7}', "#42", "GET /{id}"])
    expect(asLogql(text)).toContain(`|= ${JSON.stringify(text)}`);
  expect(
    ['# errors\n{a="b"}', '2 * rate( {a="b"}[1m])'].map((text) => [asLogql(text) === text, isMetric(text)]),
  ).toEqual([
    [true, false],
    [true, true],
  ]);
});

test("tokenizing any text is lossless, and any parsed range round-trips through formatting", () => {
  const pieces = [
    ...'{}"`\\#|=\n 😀0159:.-+TZdmy',
    " to ",
    "now",
    "2026-03-01",
    "0000-00-00",
    "14:00",
    "24:00",
    "1772460000",
    "999999999",
  ];
  let seed = 1;
  const random = (below: number) => (seed = (seed * 48_271) % 2_147_483_647) % below;
  const texts = Array.from({ length: 200_000 }, () =>
    Array.from({ length: 1 + random(6) }, () => pieces[random(pieces.length)]).join(""),
  );
  expect(
    texts.filter(
      (text) =>
        tokens(text)
          .map((token) => token.text)
          .join("") !== text,
    ),
  ).toEqual([]);
  const ranges = texts.flatMap((text) => parseRange(text, NOW, "local") ?? []);
  expect(ranges.length).toBeGreaterThan(1000);
  expect(ranges.map((range) => parseRange(formatRange(range, "local"), 0n, "utc"))).toEqual(ranges);
  expect(
    ranges.filter((range) => (range.end - 1n) / stepOf(range, 100) - range.start / stepOf(range, 100) >= 100n),
  ).toEqual([]);
});
