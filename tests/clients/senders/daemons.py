"""Runs Debian's rsyslog, syslog-ng and systemd-journal-upload, extracted into the directory $DAEMONS.

The two syslog daemons receive the records on their own port and forward them to the node.
"""

import os
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from job import HOST, SEVERITIES, Job, free_port

ROOT = Path(os.environ["DAEMONS"])
ENVIRONMENT = {"LD_LIBRARY_PATH": ":".join({str(file.parent) for file in ROOT.rglob("lib*.so*")})}
Running = AbstractContextManager[None]


@contextmanager
def running(command: list[object], **options: object) -> Iterator[None]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield
        finally:
            process.terminate()


def connect(port: int) -> socket.socket:
    for _ in range(300):
        try:
            return socket.create_connection((HOST, port))
        except ConnectionRefusedError:
            time.sleep(0.1)
    raise TimeoutError("the daemon is not listening")


@contextmanager
def relaying(command: list[object], port: int, job: Job) -> Iterator[None]:
    escapes = str.maketrans({sign: "\\" + sign for sign in '"\\]'})
    with running(command, env=ENVIRONMENT), connect(port) as daemon:
        for record in job.records:
            data = " ".join(f'{name}="{value.translate(escapes)}"' for name, value in record.fields.items())
            message = f"<{8 + SEVERITIES[record.level]}>1 {record.iso} web-1 shop 7 - [shop {data}] {record.text}".encode()
            daemon.sendall(b"%d %s" % (len(message), message))
        yield


def rsyslog(job: Job, output: str) -> Running:
    port, settings = free_port(), job.directory / "rsyslog.conf"
    settings.write_text(f"""
        global(workDirectory="{job.directory}" parser.escapeControlCharactersOnReceive="off" net.enableDNS="off"
               defaultNetstreamDriverCAFile="{job.authority}" defaultNetstreamDriverCertFile="{job.certificate}"
               defaultNetstreamDriverKeyFile="{job.key}")
        module(load="imtcp")
        input(type="imtcp" address="{HOST}" port="{port}")
        {output}
    """)
    modules = next(ROOT.rglob("imtcp.so")).parent
    return relaying([ROOT / "usr/sbin/rsyslogd", "-n", "-iNONE", "-f", settings, "-M", modules], port, job)


def omfwd(job: Job, listener: str, options: str) -> Running:
    return rsyslog(job, f'action(type="omfwd" target="{HOST}" port="{job.ports[listener]}" template="RSYSLOG_SyslogProtocol23Format" {options})')


def omelasticsearch(job: Job) -> Running:
    return rsyslog(job, f"""
        module(load="omelasticsearch")
        module(load="mmpstrucdata")
        template(name="document" type="list" option.jsonf="on") {{
            property(outname="@timestamp" name="timereported" dateFormat="rfc3339" format="jsonf")
            property(outname="severity" name="syslogseverity-text" format="jsonf")
            property(outname="order" name="$!rfc5424-sd!shop!order" format="jsonf")
            property(outname="city" name="$!rfc5424-sd!shop!city" format="jsonf")
            property(outname="message" name="msg" format="jsonf")
        }}
        action(type="mmpstrucdata")
        action(type="omelasticsearch" server="{job.url}" tls.cacert="{job.authority}" uid="shop" pwd="{job.token}"
               template="document" searchIndex="shop" bulkmode="on")
    """)


def syslog_ng(job: Job) -> Running:
    port, settings = free_port(), job.directory / "syslog-ng.conf"
    settings.write_text(f"""@version: 3.38
        options {{ frac-digits(6); keep-hostname(yes); use-dns(no); dns-cache(no); }};
        log {{
            source {{ syslog(ip("{HOST}") port({port})); }};
            destination {{ syslog("{HOST}" port({job.ports["syslog"]}) transport("tls")
                tls(ca-file("{job.authority}") cert-file("{job.certificate}") key-file("{job.key}"))); }};
        }};
    """)
    files = [f"--{option}={job.directory}/{option}" for option in ["persist-file", "pidfile", "control"]]
    modules = f"--module-path={next(ROOT.rglob('libafsocket.so')).parent}"
    return relaying([ROOT / "usr/sbin/syslog-ng", "--foreground", "--no-caps", "-f", settings, modules, *files], port, job)


def journal_upload(job: Job) -> None:
    """Writes the records to a real journal file and uploads it."""
    export, journal = b"", job.directory / "shop.journal"
    for at, record in enumerate(job.records, 1):
        fields = {"__REALTIME_TIMESTAMP": record.ms * 1000, "__MONOTONIC_TIMESTAMP": at, "_BOOT_ID": "1" * 32, "PRIORITY": SEVERITIES[record.level]}
        export += "".join(f"{name.upper()}={value}\n" for name, value in {**fields, **record.fields}.items()).encode()
        export += b"MESSAGE\n%s%s\n\n" % (len(record.text.encode()).to_bytes(8, "little"), record.text.encode())
    tools = ROOT / "lib/systemd"
    subprocess.run([tools / "systemd-journal-remote", "--output", journal, "-"], input=export, env=ENVIRONMENT, check=True, timeout=60)
    tls = [f"--trust={job.authority}", f"--cert={job.certificate}", f"--key={job.key}"]
    subprocess.run([tools / "systemd-journal-upload", "--url", job.url, f"--file={journal}", "--follow=no", *tls], env=ENVIRONMENT, check=True, timeout=60)


COUNTED = 'protocol="tcp" TCP_Framing="octet-counted"'
SENDERS = {
    "rsyslog-tcp": lambda job: omfwd(job, "syslog-open", COUNTED),
    "rsyslog-tls": lambda job: omfwd(job, "syslog", f'{COUNTED} StreamDriver="gtls" StreamDriverMode="1" StreamDriverAuthMode="x509/certvalid"'),
    "rsyslog-udp": lambda job: omfwd(job, "syslog-udp", 'protocol="udp" udp.sendDelay="3000"'),
    "rsyslog-omelasticsearch": omelasticsearch,
    "syslog-ng": syslog_ng,
    "systemd-journal-upload": journal_upload,
}
