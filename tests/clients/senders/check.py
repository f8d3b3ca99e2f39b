"""Starts a secured node and sends 200 records through each third-party client.

Every record must be found exactly once, with its text, time, level and fields.

Usage: check.py MILLPOND [SENDER ..]
"""

import json
import os
import ssl
import subprocess
import sys
import tempfile
import time
from contextlib import nullcontext
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import Request, urlopen

import daemons
import libraries
from job import HOST, Job, Record, free_port

RECORDS = 200
WITHIN_SECONDS = 90
TEXTS = [
    "order was paid",
    'Grüße, 世界 😀 "quoted" \\ [x] <b>100%</b>',
    'it failed\nTraceback (most recent call last):\n  File "shop.py", line 7, in pay\n\traise ValueError("no card")\nValueError: no card',
]
LISTENERS = {
    "grpc": 'protocol = "http"',
    "syslog": 'protocol = "syslog"',
    "syslog-open": 'protocol = "syslog"\ninsecure = true',
    "syslog-udp": 'protocol = "syslog-udp"\ninsecure = true',
    "forward": 'protocol = "forward"\nshared_key_file = "shared.key"',
    "forward-open": 'protocol = "forward"\ninsecure = true',
    "gelf": 'protocol = "gelf"',
    "gelf-udp": 'protocol = "gelf-udp"\ninsecure = true',
}
OF_NODE = "otlp-http-js otlp-grpc-js pino-elasticsearch winston-elasticsearch fluent-logger-js fluent-org-logger gelf-pro".split()


def by_node(name: str, job: Job) -> None:
    environment = {**os.environ, "NODE_EXTRA_CA_CERTS": job.authority}
    subprocess.run(["node", "libraries.js", name], input=json.dumps(asdict(job), default=str), text=True, env=environment, check=True, timeout=WITHIN_SECONDS)


SENDERS = {**libraries.SENDERS, **{name: partial(by_node, name) for name in OF_NODE}, **daemons.SENDERS}


def records_of(sender: str) -> list[Record]:
    """Generates records whose text does not mention the level, so a stored level must have come from the protocol."""
    start, levels = int(time.time() - 600) * 1000, ["debug", "info", "warn", "error"]
    fields = [{"order": str(at), "city": 'Zü"rich]'} for at in range(RECORDS)]
    return [Record(start + 125 * at, levels[at % 4], f"by {sender} #{at} {TEXTS[at % 3]}", fields[at]) for at in range(RECORDS)]


def found(job: Job, sender: str) -> list[Record]:
    # This client sends only a text, so its documentation recommends encoding the fields in it as JSON.
    stages = '| json | line_format "{{.message}}"' if sender == "splunk-handler" else ""
    asked = urlencode({"query": f'{{service_name=~".+"}} |= "by {sender} #" {stages}', "limit": 5000})
    request = Request(f"{job.url}/loki/api/v1/query_range?{asked}", headers={"Authorization": f"Bearer {job.token}"})
    records = []
    for stream in json.load(urlopen(request, context=ssl.create_default_context(cafile=job.authority)))["data"]["result"]:
        # journald uppercases field names, and winston nests them under `fields`.
        has = {name.lower().removeprefix("fields_"): value for name, value in stream["stream"].items()}
        fields = {name: has.get(name) for name in job.records[0].fields}
        records += [Record(round(int(at) / 1000) / 1000, has["detected_level"], text, fields) for at, text in stream["values"]]
    return sorted(records, key=lambda record: record.ms)


def holds(job: Job, sender: str) -> bool:
    deadline = time.monotonic() + WITHIN_SECONDS
    # Keep a daemon running until its records have arrived.
    with SENDERS[sender](job) or nullcontext():
        while len(found(job, sender)) < RECORDS and time.monotonic() < deadline:
            time.sleep(0.2)
    stored = found(job, sender)
    wrong = [f"\n  sent  {sent}\n  found {back}" for sent, back in zip(job.records, stored) if sent != back]
    print(f"{sender}: {len(stored)} of {RECORDS} records found, {len(wrong)} differ", *wrong[:1], flush=True)
    return stored == job.records


def configure(directory: Path) -> dict[str, int]:
    ports = {name: free_port() for name in ["http", "peer", *LISTENERS]}
    member = f'id = 1, name = "node-1", peer = "{HOST}:{ports["peer"]}", http = "{HOST}:{ports["http"]}"'
    (directory / "cluster.toml").write_text(f'name = "senders"\nshards = 4\nnodes = [{{ {member} }}]\n')
    tls = 'certificate = "tls/node-1.pem", key = "tls/node-1.key", authority = "tls/authority.pem"'
    listeners = "".join(f'[[listeners]]\naddress = "{HOST}:{ports[name]}"\n{lines}\n' for name, lines in LISTENERS.items())
    (directory / "node.toml").write_text(f'cluster = "cluster.toml"\ndata = "data"\nauthentication = true\ntls = {{ {tls} }}\n{listeners}')
    (directory / "shared.key").write_text("a shared key\n")
    return ports


def main(directory: Path, millpond: str, *chosen: str) -> bool:
    def run(words: str, check: bool = True) -> str:
        return subprocess.run([millpond, *words.split()], cwd=directory, check=check, capture_output=True, text=True).stdout.strip()

    # An inherited value would override the CA that is passed to a client.
    os.environ["REQUESTS_CA_BUNDLE"] = f"{directory}/tls/authority.pem"
    ports = configure(directory)
    url, deadline = f"https://{HOST}:{ports['http']}", time.monotonic() + WITHIN_SECONDS
    run("certs create --cluster cluster.toml")
    run("certs client write")
    with daemons.running([millpond, "serve", "--config", "node.toml"], cwd=directory, env={"MILLPOND_LOG": "warn"}):
        admin = f"--node {url} --authority tls/authority.pem --token-file data/admin.key"
        while not json.loads(run(f"status --json {admin}", check=False) or "{}").get("ready") and time.monotonic() < deadline:
            time.sleep(0.2)
        token = run(f"token create senders --role write,read {admin}")
        job = Job(directory, ports, url, token, "a shared key", *(f"{directory}/tls/{file}" for file in ["authority.pem", "write.pem", "write.key"]), [])
        return all([holds(replace(job, records=records_of(sender)), sender) for sender in chosen or SENDERS])


with tempfile.TemporaryDirectory() as scratch:
    sys.exit(0 if main(Path(scratch), *sys.argv[1:]) else 1)
