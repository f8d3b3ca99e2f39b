#!/usr/bin/env python3
"""Runs everyday questions about a day of request records on one node and on ClickHouse, and compares the answers and times.

It needs `pip install chdb`, and exits with 1 if an answer differs. Both engines are warm, and neither uses a result cache.
"""

import argparse
import http.client
import json
import math
import os
import re
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from chdb.session import Session

DAY = 86_400
BATCH = 10_000
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))
ALL = '{service_name=~".+"}'
TEXT = "LowCardinality(String)"
# The name, type and value of each field. `share` is uniform in (0, 1). A trace has four records in a row, and a user has one address.
FIELDS = [
    ("trace_id", "String", "lower(hex(sipHash128(intDiv(number, 4))))"),
    ("span_id", "String", "lower(hex(reinterpretAsFixedString(sipHash64(number))))"),
    ("user_id", "String", "concat('u', toString(toUInt32(pow(850000, share(number, 1)))))"),
    ("client_ip", "String", "IPv4NumToString(toUInt32(sipHash64(user_id)))"),
    ("route", TEXT, "concat('/api/v1/resource', toString(sipHash64(number, 2) % 20), '/:id')"),
    ("path", "String", "replaceOne(route, ':id', toString(toUInt32(pow(100000, share(number, 3)))))"),
    ("method", TEXT, "['GET', 'GET', 'GET', 'POST', 'PUT'][sipHash64(number, 4) % 5 + 1]"),
    ("status", "UInt16", "multiIf(share(number, 5) < 0.01, 500, share(number, 5) < 0.05, 404, 200)"),
    ("duration_ms", "Float64", "round(exp(3 + sqrt(-2 * log(share(number, 6))) * cos(2 * pi() * share(number, 7))), 2)"),
    ("bytes_out", "UInt32", "toUInt32(100 * pow(1000, share(number, 8)))"),
    ("bytes_in", "UInt32", "sipHash64(number, 9) % 4000"),
    ("region", TEXT, "concat('region-', toString(sipHash64(user_id) % 4))"),
    ("pod", TEXT, "concat(service, '-', toString(sipHash64(number, 10) % 8))"),
    ("version", TEXT, "concat('1.4.', toString(sipHash64(pod) % 3))"),
    ("agent", TEXT, "concat('Mozilla/5.0 (X11; Linux x86_64) Firefox/', toString(100 + sipHash64(user_id) % 30))"),
    ("cache", TEXT, "['hit', 'miss'][sipHash64(number, 11) % 2 + 1]"),
]


def questions(trace, user):
    """Yields each question's name, LogQL, SQL that returns keys and values, and allowed relative error."""
    count = f"count_over_time({ALL} %s [1d])"
    total = f"sum_over_time({ALL} | unwrap %s [1d])"
    top = "GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT 10"
    p95 = f"quantile_over_time(0.95, {ALL} | unwrap duration_ms [1d]) by (route)"
    yield "p95 of duration by route", p95, "route, quantileExactInclusive(0.95)(duration_ms) FROM logs GROUP BY 1", 0.004
    for name, field in ("top 10 client addresses", "client_ip"), ("top 10 paths", "path"):
        yield name, f"topk(10, sum by ({field}) ({count % ''}))", f"{field}, count() FROM logs {top}", 0
    yield "distinct users", f"count(sum by (user_id) ({count % ''}))", "'', uniqExact(user_id) FROM logs", 0
    # ClickHouse rounds after each addition.
    yield "top traces by summed duration", f"topk(10, sum by (trace_id) ({total % 'duration_ms'}))", f"trace_id, sum(duration_ms) FROM logs {top}", 1e-12
    yield "count by route", f"sum by (route) ({count % ''})", "route, count() FROM logs GROUP BY 1", 0
    yield "sum of a field", f"sum({total % 'bytes_out'})", "'', sum(bytes_out) FROM logs", 0
    for name, field, value in ("one trace id", "trace_id", trace), ("one user", "user_id", user):
        yield name, f'{ALL} | {field}="{value}"', f"span_id, bytes_out, * FROM logs WHERE {field} = '{value}' ORDER BY time DESC LIMIT 100", 0
    yield "status at least 500", f"sum({count % '| status >= 500'})", "'', count() FROM logs WHERE status >= 500", 0
    yield "a word in any case", f"sum({count % '|~ `(?i)timeout`'})", "'', count() FROM logs WHERE message ILIKE '%timeout%'", 0


class ClickHouse:
    def __init__(self, path):
        self.session = Session(str(path))
        self.session.query("CREATE DATABASE IF NOT EXISTS day; USE day; SET use_query_cache = 0, use_query_condition_cache = 0")
        self.session.query("CREATE OR REPLACE FUNCTION share AS (n, seed) -> (sipHash64(n, seed) % 1000000000 + 0.5) / 1e9")

    def load(self, source):
        columns = ", ".join(f"{name} {kind}" for name, kind, _ in FIELDS)
        self.session.query(f"""CREATE TABLE logs (time Int64, service {TEXT}, message String, {columns},
            INDEX traces trace_id TYPE bloom_filter GRANULARITY 1) ENGINE = MergeTree ORDER BY (service, time)""")
        self.session.query(f"INSERT INTO logs {source}; OPTIMIZE TABLE logs FINAL")

    def answer(self, sql):
        rows = map(json.loads, self.session.query(f"SELECT {sql}", "JSONCompactEachRow").bytes().splitlines())
        return {row[0]: float(row[1]) for row in rows}

    def ndjson(self, source):
        names = ", ".join(name for name, _, _ in FIELDS)
        sql = f"SELECT toString(time) AS timestamp, map('service_name', service) AS labels, message, {names} FROM ({source})"
        return self.session.query(sql, "JSONEachRow").bytes()


def generated(start, records, first, count):
    values = ", ".join(f"{value} AS {name}" for name, _, value in FIELDS)
    return f"""SELECT {start * 10**9 + 1000} + number * {DAY * 10**6 // records * 1000} AS time,
        concat('service-', toString(sipHash64(number, 0) % 12)) AS service,
        if(status = 500, 'request failed: upstream Timeout', 'request completed') AS message, {values} FROM numbers({first}, {count})"""


class Node:
    def __init__(self, binary, work, start):
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        self.url, self.start = f"http://{address}", start
        with open(work / "log", "ab") as log:
            self.process = subprocess.Popen([binary, "serve", "--http", address, "--data", work / "data"], stdout=log, stderr=log)

    def send(self, path, body=None):
        """Retries for two minutes while the node starts or is busy."""
        headers = {"Content-Type": "application/x-ndjson"} if body else {"Cache-Control": "no-cache"}
        for _ in range(1200):
            try:
                return OPENER.open(urllib.request.Request(self.url + path, body, headers)).read()
            except urllib.error.HTTPError as error:
                if error.code not in (429, 503) or "?" in path:
                    sys.exit(f"{urllib.parse.unquote_plus(path)}: {error.read().decode()}")
            except urllib.error.URLError:
                pass
            time.sleep(0.1)
        sys.exit(f"the node does not accept {path}")

    def get(self, path, **parameters):
        times = {"start": self.start, "end": self.start + DAY, "time": self.start + DAY}
        return json.loads(self.send(f"{path}?{urllib.parse.urlencode(times | parameters)}"))

    def answer(self, query):
        if query.startswith("{"):
            streams = [found["stream"] for found in self.get("/loki/api/v1/query_range", query=query)["data"]["result"]]
            return {labels["span_id"]: float(labels["bytes_out"]) for labels in streams}
        result = self.get("/loki/api/v1/query", query=query)["data"]["result"]
        return {"".join(series["metric"].values()): float(series["value"][1]) for series in result}

    def cpu_seconds(self):
        return sum(map(int, Path(f"/proc/{self.process.pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")

    def peak_mib(self):
        return int(re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{self.process.pid}/status").read_text())[1]) // 1024

    def settle(self, seconds=3):
        """Waits for compactions to end."""
        before = -math.inf
        while self.cpu_seconds() - before > 0.1 + seconds / 30:
            before = self.cpu_seconds()
            time.sleep(seconds)


def timed(rounds, run, *arguments, **options):
    """Returns the result, and the median of the milliseconds after a first run."""
    times = []
    for _ in range(rounds + 1):
        began = time.perf_counter()
        result = run(*arguments, **options)
        times.append(1000 * (time.perf_counter() - began))
    return result, statistics.median(times[1:])


def sought_ids(node, clickhouse, records):
    """Returns a trace in the middle of the day and a user with 30 records."""
    source = generated(node.start, records, 0, records)
    [trace] = clickhouse.answer(f"trace_id, 0 FROM ({generated(node.start, records, records // 2, 1)})")
    [user] = clickhouse.answer(f"user_id, count() FROM ({source}) GROUP BY 1 HAVING count() = 30 ORDER BY 1 LIMIT 1")
    return trace, user


def growth(nodes, clickhouse, rounds):
    """Prints how much longer each question takes on the larger of two nodes, given with their numbers of records.

    A shared machine's speed drifts by more than the margin to be measured, so the nodes take turns, for at least half a second each.
    """

    def mean_ms(node, logql):
        began, count = time.perf_counter(), 0
        while time.perf_counter() - began < 0.5:
            node.answer(logql)
            count += 1
        return 1000 * (time.perf_counter() - began) / count

    print(f"| question | {nodes[0][1]} records, ms | {nodes[1][1]} records, ms | growth | least and most |\n|---|--:|--:|--:|--:|")
    for pair in zip(*(questions(*sought_ids(node, clickhouse, records)) for node, records in nodes)):
        times = [[mean_ms(node, asked[1]) for (node, _), asked in zip(nodes, pair)] for _ in range(rounds + 1)][1:]
        small, large = map(statistics.median, zip(*times))
        ratios = [large / small for small, large in times]
        print(f"| {pair[0][0]} | {small:.1f} | {large:.1f} | {statistics.median(ratios):.1f} | {min(ratios):.1f}, {max(ratios):.1f} |", flush=True)


def compare(node, clickhouse, records, rounds):
    """Prints the table, and returns the questions whose answers differ."""
    trace, user = sought_ids(node, clickhouse, records)
    asked, ratios, wrong = list(questions(trace, user)), [], []
    print("| question | Millpond, ms | ClickHouse, ms | ratio |\n|---|--:|--:|--:|")
    for name, logql, sql, error in asked:
        (found, own), (expected, baseline) = timed(rounds, node.answer, logql), timed(rounds, clickhouse.answer, sql)
        if found.keys() != expected.keys() or not all(math.isclose(found[key], expected[key], rel_tol=error) for key in found):
            wrong.append(f"{name}: expected {expected}, got {found}")
        ratios.append(own / baseline)
        print(f"| {name} | {own:.0f} | {baseline:.0f} | {ratios[-1]:.2f} |", flush=True)
    print(f"geometric mean of the ratios: {statistics.geometric_mean(ratios):.2f}")
    print(f"a pasted trace id: {timed(rounds, node.get, '/api/v1/search', q=trace)[1]:.0f} ms")
    print(f"the field list: {timed(1, node.get, '/api/v1/search/fields')[1]:.0f} ms")
    with ThreadPoolExecutor(4) as pool:
        began, running, sent = time.perf_counter(), [pool.submit(node.answer, logql) for _, logql, _, _ in asked[1:5]], 0
        while not all(query.done() for query in running):
            node.send("/api/v1/records", clickhouse.ndjson(generated(int(time.time()) - DAY, records, sent % records, BATCH)))
            sent += BATCH
        took = time.perf_counter() - began
        wrong += [f"{name}: differs under load" for (name, logql, _, _), query in zip(asked[1:], running) if query.result() != node.answer(logql)]
    print(f"four large queries during the ingest of {sent} records: {took:.1f} s; peak memory {node.peak_mib()} MiB")
    return wrong


def agents(node, clickhouse, records, seconds=30):
    """Returns the cores that the node uses while 200 agents each push 25 records a second."""
    lines = clickhouse.ndjson(generated(int(time.time()) - 3600, records, 0, 200 * 25 * seconds)).splitlines(keepends=True)
    began, before = time.monotonic(), node.cpu_seconds()

    def push(agent):
        connection = http.client.HTTPConnection(node.url.removeprefix("http://"))
        for request in range(agent, 200 * seconds, 200):
            body = re.sub(rb'"service_name":"[^"]*"', b'"service_name":"agent-%d"' % agent, b"".join(lines[25 * request : 25 * request + 25]))
            time.sleep(max(0, began + request / 200 - time.monotonic()))
            connection.request("POST", "/api/v1/records", body, {"Content-Type": "application/x-ndjson"})
            response = connection.getresponse()
            text = response.read()
            if response.status >= 300:
                sys.exit(f"a push failed: {text.decode()}")

    with ThreadPoolExecutor(200) as pool:
        list(pool.map(push, range(200)))
    return (node.cpu_seconds() - before) / (time.monotonic() - began)


@contextmanager
def started(binary, work, start):
    work.mkdir(exist_ok=True)
    node = Node(binary, work, start)
    try:
        node.send("/ready")
        yield node
    finally:
        node.process.terminate()
        node.process.wait()


def load(node, clickhouse, records):
    for first in range(0, records, BATCH):
        node.send("/api/v1/records", clickhouse.ndjson(generated(node.start, records, first, min(BATCH, records - first))))
        if first % 1_000_000 == 0:
            print(f"sent {first} of {records} records", file=sys.stderr)
    # An idle node seals its last records after 20 seconds. That belongs to the ingest, as ClickHouse's final merge does.
    node.settle(25)
    print(f"ingest of {records} records: {node.cpu_seconds():.0f} CPU seconds; peak memory {node.peak_mib()} MiB")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", help="a release build of millpond")
    parser.add_argument("--records", type=int, default=20_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--keep", type=Path, metavar="DIR", help="keep the data in this directory, or use what it has")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--agents", action="store_true", help="measure small pushes instead; run it with each build to compare")
    mode.add_argument("--growth", action="store_true", help="compare with a second node that has a tenth of the records instead")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        work = args.keep or Path(temporary)
        work.mkdir(exist_ok=True)
        loaded = work / "loaded.json"
        start, records = json.loads(loaded.read_text()) if loaded.exists() else ((int(time.time()) // DAY - 2) * DAY, args.records)
        clickhouse = ClickHouse(work / "clickhouse")
        with started(args.binary, work, start) as node:
            if args.agents:
                return print(f"200 agents: {agents(node, clickhouse, records):.3f} cores")
            if not loaded.exists():
                clickhouse.load(generated(start, records, 0, records))
                load(node, clickhouse, records)
                loaded.write_text(json.dumps([start, records]))
            node.settle()
            if not args.growth:
                sys.exit("\n".join(compare(node, clickhouse, records, args.rounds)) or 0)
            with started(args.binary, Path(temporary) / "tenth", start) as tenth:
                load(tenth, clickhouse, records // 10)
                growth([(tenth, records // 10), (node, records)], clickhouse, args.rounds)


if __name__ == "__main__":
    main()
