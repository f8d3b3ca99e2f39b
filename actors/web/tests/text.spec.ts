// Tests for parsing and formatting time ranges and queries. They do not need a browser.

import { expect, test } from "@playwright/test";
import { readFileSync } from "node:fs";
import { asLogql, type Field, isLogql, isMetric, tokens, withFilter } from "../src/search/logql";
import { parseRange, stepOf, formatRange, shortRange } from "../src/search/range";
import type { Line } from "../src/search/records";
import { withLevel, withPattern, withValue } from "../src/search/refine";
import { parseTime } from "../src/search/time-input";
import { traceSearch } from "../src/search/trace";
import { nanos } from "../src/time";

const NOW = nanos(Date.parse("2026-03-02T15:00:00Z"));

function inZone<T>(zone: string, run: () => T): T {
  const before = process.env.TZ;
  process.env.TZ = zone;
  try {
    return run();
  } finally {
    if (before === undefined) delete process.env.TZ;
    else process.env.TZ = before;
  }
}

test("the page reads times like the command line", () => {
  const { cases } = JSON.parse(readFileSync("../../tests/golden/time-input.json", "utf8")) as {
    cases: { zone: string; now: string; text: string; instant?: string; day?: string[] }[];
  };
  const at = (time: string) => nanos(Date.parse(time));
  expect(cases.length).toBeGreaterThan(50);
  for (const { zone, now, text, instant, day } of cases) {
    const period = inZone(zone, () => parseTime(text, at(now), "local"));
    expect
      .soft(period && [period.start, period.end], `${text} at ${now}`)
      .toEqual((instant ? [instant, instant] : day)?.map(at));
  }
});

test("a range is displayed in its shortest unambiguous form", () => {
  const shown = (typed: string) =>
    inZone("Europe/Berlin", () => shortRange(parseRange(typed, NOW, "local") ?? { start: 0n, end: 1n }, "local"));
  expect(["yesterday", "14:00-14:20:30", "2026-02-01 to 2026-02-02"].map(shown)).toEqual([
    "2026-03-01",
    "2026-03-02 14:00 to 14:20:30",
    "2026-02-01 00:00 to 2026-02-03 00:00",
  ]);
  const repeatedHour = "2025-10-26T02:10:00+01:00 to 2025-10-26T02:20:00+01:00";
  expect(shown(repeatedHour)).toBe(repeatedHour);
});

test("typed and pasted time ranges are parsed", () => {
  const around = "03-02T13:55:00Z to 03-02T14:05:00Z";
  const cases = {
    " 2h30m ": "03-02T12:30:00Z to 03-02T15:00:00Z",
    "9:00-14:20": "03-02T09:00:00Z to 03-02T14:20:00Z",
    "23:50 – 0:10": "03-01T23:50:00Z to 03-02T00:10:00Z",
    "2026-02-27 to now": "02-27T00:00:00Z to 03-02T15:00:00Z",
    "2026-02-27 10:00:00,5 - 11:00": "02-27T10:00:00.5Z to 02-27T11:00:00Z",
    "1772460000000000001..1772460000000000002": "03-02T14:00:00.000000001Z to 03-02T14:00:00.000000002Z",
    "now-1h": "03-02T14:00:00Z to 03-02T15:00:00Z",
    "now-2h to now-1h": "03-02T13:00:00Z to 03-02T14:00:00Z",
    "2026-02-27": "02-27T00:00:00Z to 02-28T00:00:00Z",
    "2026-02-27 to yesterday": "02-27T00:00:00Z to 03-02T00:00:00Z",
    "yesterday 21:30 to 1:00": "03-01T21:30:00Z to 03-02T01:00:00Z",
    "21:30 to now": "03-01T21:30:00Z to 03-02T15:00:00Z",
    "14:00-24:00": "03-02T14:00:00Z to 03-03T00:00:00Z",
    "14:00": around,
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

test("a click narrows a search in the syntax that it already uses", () => {
  const [plain, logql] = [
    { text: "a OR b", plain: true },
    { text: '{a="b"}', plain: false },
  ];
  const refined = (search: typeof plain) => [
    withValue(search, "k", 'x"\\\n', false),
    withPattern(search, "took <_>", false),
    withLevel(search, "warn"),
  ];
  expect(refined(plain)).toEqual(['a OR b -k:="x\\"\\\\\n"', 'a OR b -@pattern:"took <_>"', "a OR b level:warn"]);
  expect(refined(logql)).toEqual([
    '{a="b"} | extract() | k!="x\\"\\\\\\n"',
    '{a="b"} | search "-@pattern:\\"took <_>\\""',
    '{a="b"} | detected_level="warn"',
  ]);
  expect(withLevel({ text: "level:warn x", plain: true }, "warn")).toBe("level:warn x");
});

test("a trace ID is recognized under its common names", () => {
  const id = "4bf92f3577b34da6a3ce929d0e0e4736";
  const found = (fields: Line["fields"]) =>
    traceSearch({ id: "", at: 0n, tenant: "", text: "", labels: {}, fields, keys: {} });
  for (const name of ["trace_id", "traceId", "TraceID", "dd_trace_id", "otelTraceID", "trace"])
    expect(found({ [name]: id }), name).toBe(id);
  expect(found({ traceparent: `00-${id}-00f067aa0ba902b7-01` })).toBe(id);
  expect(found({ trace_id: "42" })).toBe('trace_id:="42"');
  expect(found({ trace_id: "0".repeat(32), stack_trace: "main.go:12", span_id: id })).toBeUndefined();
});

test("input that is not LogQL is a plain search", () => {
  for (const text of ["timeout (3 s)", '{"user":7}', "#42", "GET /{id}", 'call:="f({a})"'])
    expect([isLogql(text), asLogql(text)]).toEqual([false, `{service_name=~".+"} | search ${JSON.stringify(text)}`]);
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
    "today",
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
