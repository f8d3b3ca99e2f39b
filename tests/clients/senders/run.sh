#!/usr/bin/env bash
# Installs published clients of every protocol into a temporary folder, and has check.py send through each.
# Needs python3 with venv, node with npm, and the package lists of Debian 12.
# Usage: tests/clients/senders/run.sh MILLPOND [SENDER ..]
set -euo pipefail
millpond=$(realpath "$1")
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

python3 -m venv "$scratch/venv"
"$scratch/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check -r requirements.txt
npm ci --ignore-scripts --omit=optional --no-audit --no-fund --loglevel=error

# The daemons are unpacked and not installed: rsyslog and syslog-ng exclude each other, and neither is to run as a service.
for daemon in "rsyslog rsyslog-elasticsearch rsyslog-gnutls" syslog-ng-core systemd-journal-remote; do
    # shellcheck disable=SC2086 # one name a word
    apt-get install --simulate --reinstall --no-install-recommends $daemon | awk '/^Inst/ { print $2 }'
done | sort -u > "$scratch/packages"
(cd "$scratch" && xargs apt-get download -qq < packages)
for package in "$scratch"/*.deb; do dpkg --extract "$package" "$scratch/root"; done

DAEMONS=$scratch/root "$scratch/venv/bin/python" check.py "$millpond" "${@:2}"
