"""A real Kubernetes control plane without nodes: etcd, kube-apiserver and kube-controller-manager, from PATH."""

from __future__ import annotations

import http.client
import json
import secrets
import ssl
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from sandbox import GATEWAY, wait_for

# An object of the Kubernetes API.
Object = dict[str, Any]

PORT = 6443
# The API server closes idle connections.
IDLE_SECONDS_MAX = 30
NAMESPACE = "logs"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
CONTROLLERS = (
    "statefulset,daemonset,job,endpointslice,disruption,garbagecollector,serviceaccount,root-ca-cert-publisher,"
    "pvc-protection"
)


class ApiError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


class ControlPlane:
    """Has one namespace, which enforces the Pod Security level `restricted`. It must run in `sandbox.isolate`."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._token = secrets.token_hex()
        self._thread = threading.local()
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self.kubeconfig = scratch / "kubeconfig"
        self._write_credentials()
        self._tls = ssl.create_default_context(cafile=scratch / "ca.crt")
        self._start("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--bind-address={GATEWAY}",
            f"--advertise-address={GATEWAY}",
            f"--secure-port={PORT}",
            "--tls-cert-file=server.crt",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            "--service-account-key-file=server.key",
            "--service-account-signing-key-file=server.key",
            "--service-cluster-ip-range=10.219.0.0/24",
        )
        wait_for("the API server is ready", self._is_ready)
        self._start(
            "kube-controller-manager",
            "--kubeconfig=kubeconfig",
            f"--controllers={CONTROLLERS}",
            "--root-ca-file=ca.crt",
            "--leader-elect=false",
            "--secure-port=0",
        )
        labels = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
        self.request("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        wait_for("the controllers run", lambda: self.find(f"{CORE}/configmaps/kube-root-ca.crt"))

    def request(self, method: str, path: str, body: Object | None = None) -> Object:
        if time.monotonic() > getattr(self._thread, "reusable_until", 0):
            self._thread.connection = http.client.HTTPSConnection(GATEWAY, PORT, context=self._tls, timeout=60)
        self._thread.reusable_until = time.monotonic() + IDLE_SECONDS_MAX
        connection: http.client.HTTPSConnection = self._thread.connection
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": kind}
        try:
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            text = response.read().decode()
        except OSError:
            connection.close()
            raise
        if response.status >= 300:
            raise ApiError(response.status, text)
        return json.loads(text) if text.startswith("{") else {"text": text}

    def find(self, path: str) -> Object | None:
        try:
            return self.request("GET", path)
        except ApiError as error:
            if error.status != 404:
                raise
            return None

    def items(self, path: str) -> list[Object]:
        return list(self.request("GET", path)["items"] or [])

    def run(self, program: str, *arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs helm or kubectl against this control plane."""
        cache = [f"--cache-dir={self._scratch}/cache"] if program == "kubectl" else []
        command = [program, f"--kubeconfig={self.kubeconfig}", f"--namespace={NAMESPACE}", *cache, *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=400)

    def stop(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _write_credentials(self) -> None:
        def certificate(name: str, *more: str) -> None:
            key = ["-newkey", "rsa:2048", "-nodes", "-keyout", f"{name}.key"]
            command = ["openssl", "req", "-x509", *key, "-out", f"{name}.crt", "-subj", f"/CN={name}", *more]
            subprocess.run(command, cwd=self._scratch, capture_output=True, check=True)

        certificate("ca", "-addext", "keyUsage=keyCertSign")
        extensions = ["-addext", f"subjectAltName=IP:{GATEWAY}", "-addext", "basicConstraints=CA:FALSE"]
        certificate("server", "-CA", "ca.crt", "-CAkey", "ca.key", *extensions)
        (self._scratch / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{GATEWAY}:{PORT}", "certificate-authority": "ca.crt"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(config))

    def _start(self, *command: str) -> None:
        with (self._scratch / f"{command[0]}.log").open("wb") as log:
            self._processes[command[0]] = subprocess.Popen(command, cwd=self._scratch, stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        for name, process in self._processes.items():
            assert process.poll() is None, f"{name} has exited:\n{(self._scratch / f'{name}.log').read_text()[-4000:]}"
        try:
            return bool(self.request("GET", "/readyz"))
        except (OSError, ApiError):
            return False
