#!/usr/bin/env bash
# Checks the sources of the page, holds the committed files to a fresh build, and runs the tests in Chromium against real nodes.
# Needs Node 20.19 or later with npm, and Chromium.
# Usage: actors/web/tests/run.sh [MILLPOND]
set -euo pipefail
if [[ $# -gt 0 ]]; then MILLPOND=$(realpath "$1") && export MILLPOND; fi
cd "$(dirname "$0")/.."

npm ci --ignore-scripts --no-audit --no-fund --loglevel=error
npm run --silent check
built=$(mktemp -d)
trap 'rm -rf "$built"' EXIT
npm run --silent build -- --outDir "$built" --emptyOutDir
if ! diff --recursive --brief dist "$built"; then
    echo "actors/web/dist is not what the sources give: run \`npm run build\` in actors/web and commit it"
    exit 1
fi
npm run --silent test
