"""Checks the alert rules and dashboards against a real Prometheus that scrapes the demo. run.sh calls it."""

import contextlib
import json
import math
import os
import re
import signal
import socket
import ssl
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
MONITORING = REPOSITORY / "cluster-config/monitoring"
# Only a failure waits this long.
TIMEOUT_SECONDS = 180
# What Grafana would put in place of each variable.
VARIABLES = {"$job": "millpond", "$instance": ".+", "$__rate_interval": "2m"}


def require(holds, problem):
    if not holds:
        sys.exit(f"error: {problem}")


def wait_for(what, find_problems):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while problems := find_problems():
        require(time.monotonic() < deadline, f"timed out waiting for {what}:\n" + "\n".join(problems))
        time.sleep(0.3)


def fetch(url, data=None, headers=None, tls=None):
    """Returns the status and the body, or 0 and the reason if there is no response."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
    try:
        with opener.open(urllib.request.Request(url, data, headers or {}), timeout=60) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()
    except OSError as error:
        return 0, str(error)


@contextlib.contextmanager
def running(command, log, env=None):
    """Runs a process and its children until the block ends. Prints its log if the block fails."""
    with log.open("w") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output, env=env, start_new_session=True)
    try:
        yield process
    except BaseException:
        print(log.read_text()[-3000:], file=sys.stderr)
        raise
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Demo:
    """The secured demo cluster, once it has finished its own run."""

    def __init__(self, millpond, folder):
        self.millpond, self.authority, self.token_file = millpond, folder / "tls/authority.pem", folder / "token"
        self.addresses = re.findall(r'^http = "(.+)"', (folder / "cluster.toml").read_text(), re.M)
        self.tls = ssl.create_default_context(cafile=self.authority)
        self.token = (folder / "data-1/admin.key").read_text().strip()
        created = self.request("/api/v1/tokens", json.dumps({"name": "monitoring", "roles": ["admin"]}))
        self.token = json.loads(created)["token"]
        self.token_file.write_text(self.token)

    def request(self, path, body=None, expected=200):
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": "application/json"}
        status, text = fetch(f"https://{self.addresses[0]}{path}", body and body.encode(), headers, self.tls)
        require(status in (expected, 503), f"{path}: {status} {text}")
        return text

    def run(self, *arguments):
        access = ["--node", f"https://{self.addresses[0]}", "--authority", self.authority, "--token-file", self.token_file]
        return subprocess.run([self.millpond, *arguments, *access], capture_output=True, text=True, check=False)

    def use(self):
        """Writes, queries and has a record rejected, because a rate needs events between two scrapes."""
        for timestamp, status in [(time.time_ns(), 204), (time.time_ns() + 10**15, 400)]:
            stream = {"stream": {"app": "monitoring"}, "values": [[str(timestamp), "a line"]]}
            self.request("/loki/api/v1/push", json.dumps({"streams": [stream]}), status)
        self.request("/loki/api/v1/query_range?" + urllib.parse.urlencode({"query": '{app="monitoring"}'}))


def prometheus_config(demo):
    job = {
        "job_name": "millpond",
        "scheme": "https",
        "tls_config": {"ca_file": str(demo.authority)},
        "authorization": {"credentials_file": str(demo.token_file)},
        "static_configs": [{"targets": demo.addresses}],
    }
    intervals = {"scrape_interval": "2s", "evaluation_interval": "2s"}
    return json.dumps({"global": intervals, "rule_files": [str(MONITORING / "alerts.yml")], "scrape_configs": [job]})


def dashboard_queries():
    """Returns the place and the PromQL of each query of a panel or a variable."""
    queries = []
    for file in sorted(MONITORING.glob("dashboards/*.json")):
        dashboard = json.loads(file.read_text())
        for variable in dashboard["templating"]["list"]:
            if variable["type"] == "query":
                series, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
                queries.append((f"{file.name}: ${variable['name']}", f"count by ({label}) ({series})"))
        for panel in dashboard["panels"]:
            place = f"{file.name}: {panel['title']}"
            require(panel["targets"], f"{place} has no query")
            sources = {part["datasource"]["uid"] for part in [panel, *panel["targets"]]}
            require(sources == {"${datasource}"}, f"{place} does not use the data source variable")
            queries += [(place, target["expr"]) for target in panel["targets"]]
    require(queries, "there are no dashboards")
    return queries


def without_data(api, queries):
    problems = []
    for place, query in queries:
        for name, value in VARIABLES.items():
            query = query.replace(name, value)
        status, text = fetch(f"{api}/query", urllib.parse.urlencode({"query": query}).encode())
        require(status == 200, f"{place}: {query}: {text}")
        if not any(math.isfinite(float(series["value"][1])) for series in json.loads(text)["data"]["result"]):
            problems.append(f"{place}: {query}")
    return problems


def load_rules(api):
    return [rule for group in json.loads(fetch(f"{api}/rules")[1])["data"]["groups"] for rule in group["rules"]]


def check_rules(rules):
    tests = (MONITORING / "alerts.test.yml").read_text()
    headings = re.findall(r"^#+ (.+)", (REPOSITORY / "docs/OPERATIONS.md").read_text(), re.M)
    sections = {"docs/OPERATIONS.md#" + heading.lower().replace(" ", "-") for heading in headings}
    require(rules, "Prometheus has loaded no rules")
    for rule in rules:
        require(rule["annotations"].get("runbook") in sections, f"the runbook of {rule['name']} does not exist")
        require(f'alertname="{rule["name"]}"' in tests, f"{rule['name']} has no test in alerts.test.yml")


def check_metric_names(queries):
    """A misspelt name would go unnoticed in a rule, or in one half of an `or`. Another test compares METRICS.md with the code."""
    documented = set(re.findall(r"^\| `(\w+)` \|", (REPOSITORY / "docs/METRICS.md").read_text(), re.M))
    for place, query in queries:
        for name in re.findall(r"\b(?:millpond|process)_\w+", query):
            require(name.removesuffix("_bucket") in documented, f"{place} uses the unknown metric {name}")


def check_prometheus(api, demo, backups):
    wait_for("Prometheus", lambda: [] if fetch(f"{api}/query?query=up")[0] == 200 else ["it does not respond"])
    rules, queries = load_rules(api), dashboard_queries()
    check_rules(rules)
    check_metric_names(queries + [(rule["name"], rule["query"]) for rule in rules])
    backup = demo.run("backup", "run", f"file://{backups}")
    require(backup.returncode == 0, f"the backup failed: {backup.stderr}")

    def use_and_query():
        demo.use()
        return without_data(api, queries)

    wait_for("data in every panel", use_and_query)
    wait_for("the rules to be evaluated", lambda: [rule["name"] for rule in load_rules(api) if rule["health"] != "ok"])
    print(f"{len(rules)} rules have a runbook and a test, and all {len(queries)} dashboard queries return data")


def main(millpond, work):
    folder, log = work / "demo", work / "demo.log"
    (work / "tier").mkdir()
    # The demo's nodes inherit the environment.
    env = {**os.environ, "MILLPOND_CLUSTER__TIER__URL": f"file://{work}/tier", "MILLPOND_CLUSTER__TIER__AFTER": "1s"}
    with running([millpond, "demo", "--keep", "--secure", "--seconds", "4", "--folder", folder], log, env) as process:

        def is_unfinished():
            require(process.poll() is None, "the demo has exited")
            return [] if "the cluster is still running" in log.read_text() else ["it has not finished its run"]

        wait_for("the demo", is_unfinished)
        demo = Demo(millpond, folder)
        (work / "prometheus.yml").write_text(prometheus_config(demo))
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = f"127.0.0.1:{free.getsockname()[1]}"
        options = [f"--config.file={work}/prometheus.yml", f"--storage.tsdb.path={work}/tsdb"]
        with running(["prometheus", *options, f"--web.listen-address={address}"], work / "prometheus.log"):
            check_prometheus(f"http://{address}/api/v1", demo, work / "backups")


if __name__ == "__main__":
    # Exiting by an exception stops the child processes.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("error: terminated"))
    main(sys.argv[1], Path(sys.argv[2]))
