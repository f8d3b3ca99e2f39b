"""The input of a sender: how to reach a secured node, and the records to send."""

import socket
from dataclasses import dataclass
from datetime import datetime, timezone
from itertools import count
from pathlib import Path
from random import randrange

HOST = "127.0.0.1"
SEVERITIES = {"debug": 7, "info": 6, "warn": 4, "error": 3}
_ports = count(randrange(12000, 30000))


def free_port() -> int:
    """Returns a port that is free for both TCP and UDP."""
    while True:
        port = next(_ports)
        with socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
            try:
                tcp.bind((HOST, port))
                udp.bind((HOST, port))
                return port
            except OSError:
                continue


@dataclass
class Record:
    ms: int
    level: str
    text: str
    fields: dict[str, str]

    @property
    def iso(self) -> str:
        return datetime.fromtimestamp(self.ms / 1000, timezone.utc).isoformat(timespec="microseconds")


@dataclass
class Job:
    directory: Path
    ports: dict[str, int]
    url: str
    token: str
    shared_key: str
    authority: str
    certificate: str
    key: str
    records: list[Record]
