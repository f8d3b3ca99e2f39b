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
./extract.sh "$scratch" "rsyslog rsyslog-elasticsearch rsyslog-gnutls" syslog-ng-core systemd-journal-remote

DAEMONS=$scratch/root "$scratch/venv/bin/python" check.py "$millpond" "${@:2}"
