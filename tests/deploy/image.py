"""Runs the entry point of the image from the image's own files, read-only and as its user.

image.py ARCHIVE
"""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from sandbox import Container, Mount, Network, Spec, isolate, wait_for

DATA = "/var/lib/millpond"


@dataclass(frozen=True)
class Image:
    root: Path
    # The `config` object of the image's configuration.
    config: dict[str, Any] = field(default_factory=dict)

    @staticmethod
    def load(archive: Path, root: Path) -> Image:
        """Unpacks a file in the format of `docker save`."""
        with tempfile.TemporaryDirectory() as saved:
            subprocess.run(["tar", "-xf", archive, "-C", saved], check=True)
            [manifest] = json.loads(Path(saved, "manifest.json").read_text())
            root.mkdir()
            for layer in manifest["Layers"]:
                subprocess.run(["tar", "--numeric-owner", "-xf", Path(saved, layer), "-C", root], check=True)
            return Image(root, json.loads(Path(saved, manifest["Config"]).read_text())["config"])

    def spec(self, command: list[str] | None = None, user: str | None = None) -> Spec:
        uid, gid = (user or self.config["User"]).split(":")
        return Spec(
            root=self.root,
            command=[*self.config.get("Entrypoint", []), *(command or self.config["Cmd"])],
            user=(int(uid), int(gid)),
            environment=dict(variable.split("=", 1) for variable in self.config.get("Env", [])),
            working_directory=self.config.get("WorkingDir", "/"),
        )

    def volume(self, directory: Path, target: str) -> Path:
        """Creates a volume if it is missing. As in Docker, it starts as a copy of the image's directory."""
        own = self.root / target.lstrip("/")
        if not directory.exists():
            subprocess.run(["cp", "-a", own, directory] if own.exists() else ["mkdir", "-m755", directory], check=True)
        return directory


def check(archive: Path, scratch: Path) -> None:
    image, network = Image.load(archive, scratch / "root"), Network(scratch)
    programs = [path.relative_to(image.root) for path in image.root.glob("**/*bin/*")]
    assert programs == [Path("usr/bin/millpond")], programs
    assert list(image.config["Volumes"]) == [DATA]
    assert "BEGIN CERTIFICATE" in (image.root / "etc/ssl/certs/ca-certificates.crt").read_text()
    assert (image.root / "usr/bin/millpond").stat().st_uid == 0
    assert (image.root / "tmp").stat().st_mode & 0o7777 == 0o1777
    spec = replace(image.spec(), mounts=[Mount(image.volume(scratch / "data", DATA), DATA)])
    assert (spec.command, spec.user) == (["/usr/bin/millpond", "serve"], (65532, 65532)), spec
    kind, *health = image.config["Healthcheck"]["Test"]
    assert kind == "CMD"
    host = network.add_host("millpond")

    def start(log: str) -> Container:
        node = Container(spec, host, scratch / log)
        wait_for("the node is healthy", lambda: node.exit_code() is not None or node.exec(health).returncode == 0)
        assert node.exit_code() is None, node.output()
        return node

    node = start("first.log")
    with socket.socket() as client:
        assert client.connect_ex((host.address, 3100)) != 0, "the default node is open to the network"
    sent = node.exec(["millpond", "send", "--label", "service_name=image"], stdin="kept in the volume\n")
    assert sent.returncode == 0, sent.stderr
    assert node.stop() == 0, node.output()

    node = start("second.log")
    found = node.exec(["millpond", "search", "volume"])
    assert "kept in the volume" in found.stdout, found
    assert node.stop() == 0, node.output()

    probe = Container(replace(spec, command=health), host, scratch / "probe.log")
    assert probe.wait() == 1, probe.output()
    exposed = Container(
        replace(spec, environment={"MILLPOND_NODE__HTTP": "0.0.0.0:3100"}), host, scratch / "exposed.log"
    )
    assert exposed.wait() == 78, exposed.output()
    print("ok: the image serves from its volume, reports its health, and is closed to the network by default")


if __name__ == "__main__":
    isolate()
    with tempfile.TemporaryDirectory() as directory:
        check(Path(sys.argv[1]), Path(directory))
