"""Runs container specifications in Linux namespaces, for tests on a host that has no container engine.

It needs root, iproute2 and util-linux. A test calls `isolate` first, and then:

    network = Network(scratch)
    host = network.add_host("node-1")
    network.publish("node-1", [host])
    container = Container(Spec(root=image, command=["/usr/bin/millpond", "serve"], user=(65532, 65532)), host, log)
    container.exec(["millpond", "health"])
    container.stop()

A container is PID 1 of its own PID, mount, UTS, IPC and cgroup namespaces, by default without capabilities.
Seccomp and resource limits are not applied.
"""

from __future__ import annotations

import ctypes
import ipaddress
import os
import pickle
import re
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

DEFAULT_PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
SUBNET = ipaddress.ip_network("10.218.0.0/16")
# The test's own address, which also serves DNS.
GATEWAY = str(SUBNET[1])

MS_RDONLY, MS_REMOUNT, MS_BIND = 1, 32, 4096
MNT_DETACH = 2
PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 24, 38
DNS_TYPE_A, DNS_NXDOMAIN = 1, 3


def isolate() -> None:
    """Restarts this program in new network, mount and PID namespaces.

    The test then reaches no other host, and its processes, mounts and interfaces end with it. Install tools before.
    """
    if os.getpid() != 1:
        if os.geteuid() != 0:
            sys.exit("this test creates namespaces: run it as root")
        flags = ["--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
        os.execvp("unshare", ["unshare", *flags, sys.executable, *sys.orig_argv[1:]])
    # PID 1 ignores a signal that it has no handler for.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    os.makedirs("/run/netns", exist_ok=True)
    _mount("tmpfs", "/run/netns", "tmpfs")
    _ip("link set lo up")


def wait_for(what: str, check: Callable[[], T | None], timeout: float = 120, interval: float = 0.2) -> T:
    """Polls until `check` returns a true value, and returns that."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout:.0f} s until {what}")
        time.sleep(interval)
    return result


def root_with(binary: Path, target: str, root: Path) -> Path:
    """Creates a root directory that has only `binary`, at the path `target`, and its shared libraries."""
    libraries = re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", binary], capture_output=True, text=True).stdout)
    for source, path in [(str(binary), target), *zip(libraries, libraries)]:
        copy = root / path.lstrip("/")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, copy)
    return root


def _ip(*commands: str, namespace: str | None = None) -> None:
    where = ["-n", namespace] if namespace else []
    subprocess.run(["ip", *where, "-batch", "-"], input="\n".join(commands), text=True, check=True)


@dataclass(frozen=True)
class Host:
    """A network namespace with one address. Containers on the same host share it, as those of a pod do."""

    name: str
    address: str
    namespace: str
    # Has the files `hosts`, `hostname` and `resolv.conf`.
    etc: Path


class Network:
    """A bridge with a DNS server. A name resolves only while it is published, and no address is used twice."""

    def __init__(self, scratch: Path, search: Sequence[str] = (), ndots: int = 1) -> None:
        self._scratch = scratch
        self._resolver = f"nameserver {GATEWAY}\noptions ndots:{ndots}\n"
        if search:
            self._resolver += f"search {' '.join(search)}\n"
        self._numbers = iter(range(2, SUBNET.num_addresses - 1))
        self._names: dict[str, list[str]] = {}
        # The names that were asked for while they were not published.
        self.unresolved: set[str] = set()
        # A bridge without an address of its own would change it whenever a port leaves.
        bridge = "link add bridge0 address 02:00:00:00:00:01 type bridge"
        _ip(bridge, f"addr add {GATEWAY}/{SUBNET.prefixlen} dev bridge0", "link set bridge0 up")
        self._dns = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._dns.bind((GATEWAY, 53))
        threading.Thread(target=self._serve_dns, daemon=True).start()

    def add_host(self, name: str, aliases: Sequence[str] = ()) -> Host:
        """Adds a host with a new address. Its name and `aliases` are only in its own /etc/hosts."""
        number = next(self._numbers)
        host = Host(name, str(SUBNET[number]), f"host{number}", self._scratch / f"host{number}")
        space = host.namespace
        _ip(f"netns add {space}", f"link add {space} type veth peer name eth0 netns {space}")
        _ip(f"link set {space} master bridge0 up")
        _ip(
            "link set lo up",
            f"addr add {host.address}/{SUBNET.prefixlen} dev eth0",
            "link set eth0 up",
            namespace=space,
        )
        host.etc.mkdir(parents=True)
        own = " ".join([host.address, *aliases, name])
        (host.etc / "hosts").write_text(f"127.0.0.1 localhost\n::1 localhost\n{own}\n")
        (host.etc / "hostname").write_text(f"{name}\n")
        (host.etc / "resolv.conf").write_text(self._resolver)
        return host

    def remove_host(self, host: Host) -> None:
        """Removes a host. Packets to its address are lost from now on."""
        _ip(f"link del {host.namespace}", f"netns del {host.namespace}")

    def publish(self, name: str, hosts: Sequence[Host]) -> None:
        """Makes `name` resolve to these hosts. Without any, the name does not exist."""
        self._names[name.lower()] = [host.address for host in hosts]

    def resolve(self, name: str) -> list[str]:
        """Returns the published addresses of a name. The test's own resolver does not know them."""
        return self._names.get(name.lower(), [])

    def _serve_dns(self) -> None:
        """Answers queries in the format of RFC 1035, section 4.1."""
        while True:
            query, client = self._dns.recvfrom(512)
            labels, end = [], 12
            while length := query[end]:
                labels.append(query[end + 1 : end + 1 + length].decode())
                end += 1 + length
            name = ".".join(labels)
            addresses = self.resolve(name)
            if not addresses:
                self.unresolved.add(name)
            answers = addresses if struct.unpack_from("!H", query, end + 1)[0] == DNS_TYPE_A else []
            header = struct.pack("!5H", 0x8580 | (0 if addresses else DNS_NXDOMAIN), 1, len(answers), 0, 0)
            records = (struct.pack("!3HIH", 0xC00C, DNS_TYPE_A, 1, 0, 4) + socket.inet_aton(each) for each in answers)
            self._dns.sendto(query[:2] + header + query[12 : end + 5] + b"".join(records), client)


@dataclass(frozen=True)
class Mount:
    """A file or directory of the host, or an empty tmpfs if `source` is None."""

    source: Path | None
    target: str
    read_only: bool = False


@dataclass(frozen=True)
class Spec:
    """What a container engine is given. `root` is never changed, so containers can share it."""

    root: Path
    command: Sequence[str]
    # The user and group ids.
    user: tuple[int, int]
    environment: Mapping[str, str] = field(default_factory=dict)
    mounts: Sequence[Mount] = ()
    read_only_root: bool = True
    working_directory: str = "/"
    # Bytes. It is shown in /sys/fs/cgroup/memory.max, but not enforced.
    memory_limit: int | None = None
    # The numbers of the capabilities that root keeps.
    capabilities: Sequence[int] = ()


class Container:
    """A started container. Its standard output and error are appended to `log`."""

    def __init__(self, spec: Spec, host: Host, log: Path) -> None:
        self.spec, self.host, self.log = spec, host, log
        self._environment = {"PATH": DEFAULT_PATH, "HOSTNAME": host.name, **spec.environment}
        reader, writer = os.pipe()
        namespaces = ["--pid", "--fork", "--mount", "--uts", "--ipc", "--cgroup"]
        enter = f"import sys; sys.path[0] = {str(Path(__file__).parent)!r}; import sandbox; sandbox._enter({writer})"
        command = ["nsenter", f"--net=/run/netns/{host.namespace}", "unshare", *namespaces]
        with log.open("ab") as output:
            self._process = subprocess.Popen(
                [*command, sys.executable, "-BSc", enter],
                stdin=subprocess.PIPE,
                stdout=output,
                stderr=output,
                pass_fds=[writer],
            )
        os.close(writer)
        assert self._process.stdin
        with self._process.stdin as request:
            pickle.dump((spec, host, self._environment), request)
        with os.fdopen(reader) as report:
            pid = report.readline()
        if not pid:
            raise RuntimeError(f"cannot create the container {host.name}:\n{self.output()}")
        self.pid = int(pid)

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def exit_code(self) -> int | None:
        """Returns None while the container runs."""
        return self._process.poll()

    def wait(self, timeout: float = 120) -> int:
        return self._process.wait(timeout)

    def exec(self, command: Sequence[str], stdin: str = "", timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Runs a command in the container, with its user and environment."""
        user, group = self.spec.user
        enter = [shutil.which("nsenter") or "nsenter", f"--target={self.pid}", "--all", "--root", "--wd"]
        return subprocess.run(
            [*enter, f"--setuid={user}", f"--setgid={group}", "--", *command],
            env=self._environment,
            input=stdin,
            capture_output=True,
            text=True,
            timeout=timeout,
        )

    def signal(self, number: int) -> None:
        if self.exit_code() is None:
            try:
                os.kill(self.pid, number)
            except ProcessLookupError:
                pass

    def stop(self, grace: float = 30) -> int:
        """Sends SIGTERM, and SIGKILL after `grace` seconds. Returns the exit code."""
        self.signal(signal.SIGTERM)
        try:
            return self.wait(grace)
        except subprocess.TimeoutExpired:
            return self.kill()

    def kill(self) -> int:
        self.signal(signal.SIGKILL)
        return self.wait()


_libc = ctypes.CDLL(None, use_errno=True)


def _call(function: str, *arguments: str | int | None) -> None:
    converted = (each.encode() if isinstance(each, str) else ctypes.c_ulong(each or 0) for each in arguments)
    if getattr(_libc, function)(*converted) != 0:
        raise OSError(ctypes.get_errno(), f"{function}{arguments}: {os.strerror(ctypes.get_errno())}")


def _mount(source: str | None, target: str, kind: str | None, flags: int = 0, options: str | None = None) -> None:
    _call("mount", source, target, kind, flags, options)


def _make_read_only(target: str) -> None:
    _mount(None, target, None, MS_REMOUNT | MS_BIND | MS_RDONLY)


def _attach(root: Path, mount: Mount) -> None:
    target = root / mount.target.lstrip("/")
    if mount.source is None or mount.source.is_dir():
        target.mkdir(parents=True, exist_ok=True)
    elif not target.exists():
        target.parent.mkdir(parents=True, exist_ok=True)
        target.touch()
    if mount.source is None:
        _mount("tmpfs", str(target), "tmpfs")
    else:
        _mount(str(mount.source), str(target), None, MS_BIND)


def _enter(report: int) -> None:
    """Runs as PID 1 of the new namespaces: builds the file system, drops all privileges and executes the command."""
    spec: Spec
    host: Host
    spec, host, environment = pickle.load(sys.stdin.buffer)
    outer_pid = os.readlink("/proc/self")
    os.umask(0o022)
    socket.sethostname(host.name)

    # The writable layer holds the mount points, as in a container engine.
    layers = Path("/run/netns")
    _mount("tmpfs", str(layers), "tmpfs")
    root, upper, work, cgroup = (layers / name for name in ("root", "upper", "work", "cgroup"))
    for directory in (root, upper, work, cgroup):
        directory.mkdir()
    _mount("overlay", str(root), "overlay", 0, f"lowerdir={spec.root},upperdir={upper},workdir={work}")
    (cgroup / "memory.max").write_text(f"{spec.memory_limit or 'max'}\n")
    mounts = [
        *(Mount(Path("/dev", name), f"/dev/{name}") for name in ("null", "zero", "random", "urandom")),
        *(Mount(file, f"/etc/{file.name}", read_only=True) for file in host.etc.iterdir()),
        Mount(cgroup, "/sys/fs/cgroup", read_only=True),
        *sorted(spec.mounts, key=lambda mount: len(mount.target)),
    ]
    for mount in mounts:
        _attach(root, mount)
    (root / "proc").mkdir(exist_ok=True)
    _mount("proc", str(root / "proc"), "proc")

    os.chdir(root)
    subprocess.run(["pivot_root", ".", "."], check=True)
    _call("umount2", ".", MNT_DETACH)
    os.chdir(spec.working_directory)
    for mount in mounts:
        if mount.read_only:
            _make_read_only(mount.target)
    if spec.read_only_root:
        _make_read_only("/")

    for capability in range(int(Path("/proc/sys/kernel/cap_last_cap").read_text()) + 1):
        if capability not in spec.capabilities:
            _call("prctl", PR_CAPBSET_DROP, capability, 0, 0, 0)
    _call("prctl", PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    user, group = spec.user
    os.setgroups([])
    os.setgid(group)
    os.setuid(user)
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    program = shutil.which(spec.command[0], path=environment["PATH"])
    if program is None:
        sys.exit(f"{spec.command[0]} is not an executable file in the container")
    os.set_inheritable(report, False)
    os.write(report, f"{outer_pid}\n".encode())
    os.execve(program, list(spec.command), environment)
