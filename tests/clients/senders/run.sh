#!/usr/bin/env bash
# Installs third-party clients for every protocol into a temporary directory, then runs check.py to send through each.
# Requires python3 with venv, node with npm, and the Debian 12 package lists.
# Usage: tests/clients/senders/run.sh MILLPOND [SENDER ..]
set -euo pipefail
millpond=$(realpath "$1")
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

python3 -m venv "$scratch/venv"
"$scratch/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check -r requirements.txt
npm ci --ignore-scripts --omit=optional --no-audit --no-fund --loglevel=error

# The daemons are extracted instead of installed, because rsyslog and syslog-ng conflict and neither should run as a service.
for daemon in "rsyslog rsyslog-elasticsearch rsyslog-gnutls" syslog-ng-core systemd-journal-remote; do
    # shellcheck disable=SC2086 # split into package names
    apt-get install --simulate --reinstall --no-install-recommends $daemon | awk '/^Inst/ { print $2 }'
done | sort -u > "$scratch/packages"
(cd "$scratch" && xargs apt-get download -qq < packages)
for package in "$scratch"/*.deb; do dpkg --extract "$package" "$scratch/root"; done

DAEMONS=$scratch/root "$scratch/venv/bin/python" check.py "$millpond" "${@:2}"
