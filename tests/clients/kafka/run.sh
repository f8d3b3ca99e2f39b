#!/usr/bin/env bash
# Installs third-party Kafka clients into a temporary directory, then runs check.py.
# Requires python3 with venv, node with npm, and the Debian 12 package lists.
# Usage: tests/clients/kafka/run.sh MILLPOND [PART OF A CHECK'S NAME ..]
set -euo pipefail
millpond=$(realpath "$1")
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

python3 -m venv "$scratch/venv"
"$scratch/venv/bin/pip" install --quiet --no-compile --disable-pip-version-check -r requirements.txt
npm ci --ignore-scripts --no-audit --no-fund --loglevel=error
../senders/extract.sh "$scratch" "kcat rsyslog rsyslog-kafka"

DAEMONS=$scratch/root PYTHONPATH=../senders "$scratch/venv/bin/python" check.py "$millpond" "${@:2}"
