#!/bin/sh
# Upgrades three nodes from OLD_BINARY to this build, one at a time under load, and rolls one of them back along the way.
set -eu
if [ $# -ne 1 ] || [ ! -x "$1" ]; then
    echo "usage: tests/upgrade.sh OLD_BINARY" >&2
    exit 2
fi
MILLPOND_OLD="$(realpath "$1")"
export MILLPOND_OLD
cd "$(dirname "$0")/.."
exec cargo test --workspace --test released -- --ignored --nocapture a_cluster_of_a_release
