#!/usr/bin/env bash
# Builds each earlier release from git history, as DIRECTORY/COMMIT/millpond, for MILLPOND_RELEASED. Existing binaries are kept.
# Usage: tests/released/build.sh DIRECTORY
set -euo pipefail
if [ $# -ne 1 ]; then
    echo "usage: tests/released/build.sh DIRECTORY" >&2
    exit 2
fi
mkdir -p "$1"
output=$(realpath "$1")
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Each release has a fixture directory that is named after its commit.
for commit in */; do
    commit=${commit%/}
    if [ -x "$output/$commit/millpond" ]; then continue; fi
    if ! git cat-file -e "$commit^{commit}" 2> /dev/null; then
        echo "this clone does not have release $commit; run \`git fetch --unshallow\`" >&2
        exit 1
    fi
    echo "building release $commit"
    mkdir -p "$scratch/$commit" "$output/$commit"
    # The releases share a target directory. --touch gives the files new times, so that Cargo does not reuse another release's crates.
    git -C ../.. archive "$commit" | tar --extract --touch --directory "$scratch/$commit"
    (cd "$scratch/$commit" && CARGO_TARGET_DIR=$scratch/target CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=false \
        CARGO_PROFILE_DEV_OPT_LEVEL=0 cargo build --quiet --locked --bin millpond)
    cp "$scratch/target/debug/millpond" "$output/$commit/millpond"
done
