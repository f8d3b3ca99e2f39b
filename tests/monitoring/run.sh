#!/usr/bin/env bash
# Checks cluster-config/monitoring: tests the alert rules with promtool, then runs every dashboard query on a real Prometheus that scrapes
# `millpond demo --keep`. It needs Debian and Python 3. Prometheus is unpacked into the build directory, so that no service is installed.
#
#   tests/monitoring/run.sh target/debug/millpond
set -euo pipefail
if [ $# -ne 1 ]; then
    echo "usage: $0 MILLPOND" >&2
    exit 2
fi
millpond=$(realpath "$1")
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

unpacked=$(tests/monitoring/unpack.sh)
export PATH=$unpacked:$PATH

promtool check rules cluster-config/monitoring/alerts.yml
promtool test rules cluster-config/monitoring/alerts.test.yml
python3 tests/monitoring/check.py "$millpond" "$work"
