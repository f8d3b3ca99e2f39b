"""Runs three nodes with Kafka listeners."""

import json
import ssl
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import urlopen

from job import HOST, free_port
from wiretap import Wiretap

NODES = [1, 2, 3]
PARTITIONS = 4
WITHIN_SECONDS = 90


@dataclass(frozen=True)
class Target:
    """How a client connects: in plain text, or with SASL PLAIN over TLS if there is a token."""

    servers: str
    authority: str | None = None
    token: str | None = None


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WITHIN_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.1)


class Cluster:
    """Each node has two Kafka listeners. The second advertises a port of the wiretap."""

    def __init__(self, millpond: str, directory: Path, secure: bool = False) -> None:
        self.millpond, self.directory, self.secure = millpond, directory, secure
        self.authority = f"{directory}/tls/authority.pem" if secure else None
        self.ports = {node: {name: free_port() for name in ["http", "peer", "kafka", "tapped"]} for node in NODES}
        self.processes: dict[int, subprocess.Popen] = {}
        self.tls: ssl.SSLContext | None = None
        self.wiretap = Wiretap()
        self.target = Target(",".join(f"{HOST}:{ports['kafka']}" for ports in self.ports.values()), self.authority)
        taps = {node: f"{HOST}:{self.wiretap.forward(ports['tapped'])}" for node, ports in self.ports.items()}
        self.tapped = Target(",".join(taps.values()))

        directory.mkdir()
        members = ""
        for node, ports in self.ports.items():
            members += f'[[nodes]]\nid = {node}\nname = "node-{node}"\npeer = "{HOST}:{ports["peer"]}"\nhttp = "{HOST}:{ports["http"]}"\n'
            tls = f'certificate = "tls/node-{node}.pem", key = "tls/node-{node}.key", authority = "tls/authority.pem"'
            (directory / f"node-{node}.toml").write_text(f"""
                cluster = "cluster.toml"
                id = {node}
                data = "data-{node}"
                authentication = {json.dumps(secure)}
                {f"tls = {{ {tls} }}" if secure else ""}
                listeners = [
                    {{ protocol = "kafka", address = "{HOST}:{ports["kafka"]}" }},
                    {{ protocol = "kafka", address = "{HOST}:{ports["tapped"]}", advertise = "{taps[node]}" }},
                ]
            """)
        (directory / "cluster.toml").write_text(f'name = "kafka"\nshards = {PARTITIONS}\n{members}')

    def __enter__(self) -> "Cluster":
        if self.secure:
            subprocess.run([self.millpond, "certs", "create", "--cluster", "cluster.toml"], cwd=self.directory, check=True, capture_output=True)
            self.tls = ssl.create_default_context(cafile=self.authority)
        for node in NODES:
            self.start(node)
        return self

    def __exit__(self, *_: object) -> None:
        for node in NODES:
            self.kill(node)

    def start(self, node: int) -> None:
        with (self.directory / f"node-{node}.log").open("a") as log:
            command = [self.millpond, "serve", "--config", f"node-{node}.toml"]
            self.processes[node] = subprocess.Popen(command, cwd=self.directory, env={"MILLPOND_LOG": "warn"}, stdout=log, stderr=log)

    def kill(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def wait_until_ready(self) -> None:
        for node in NODES:
            wait_until(f"node {node} is ready", lambda: self.is_ready(node))

    def is_ready(self, node: int) -> bool:
        assert self.processes[node].poll() is None, self.server_logs()
        try:
            with urlopen(f"{self.url(node)}/ready", context=self.tls):
                return True
        except OSError:
            return False

    def url(self, node: int) -> str:
        return f"{'https' if self.secure else 'http'}://{HOST}:{self.ports[node]['http']}"

    def run(self, words: str) -> subprocess.CompletedProcess:
        """Runs a command as an admin."""
        access = "--authority tls/authority.pem --certificate tls/admin.pem --key tls/admin.key" if self.secure else ""
        command = [self.millpond, *f"{words} --node {self.url(1)} {access}".split()]
        return subprocess.run(command, cwd=self.directory, capture_output=True, text=True)

    def search(self, query: str) -> list[tuple[int, str]]:
        """Returns the time in milliseconds and the line of each record that a query finds over HTTP, oldest first."""
        parameters = urlencode({"query": query, "limit": 5000})
        streams = json.load(urlopen(f"{self.url(2)}/loki/api/v1/query_range?{parameters}"))["data"]["result"]
        return sorted((int(at) // 1_000_000, line) for stream in streams for at, line in stream["values"])

    def server_logs(self) -> str:
        return "".join(f"{path}:\n{path.read_text()}" for path in sorted(self.directory.glob("node-*.log")))
