#!/usr/bin/env bash
# Unpacks Debian's Prometheus into the build directory, so that no service is installed. Prints the directory of prometheus and promtool.
set -euo pipefail
cd "$(dirname "$0")/../.."
installed=$(realpath -m "${CARGO_TARGET_DIR:-target}/prometheus")
if [ ! -x "$installed/usr/bin/promtool" ]; then
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    (cd "$work" && apt-get download -qq -o APT::Sandbox::User="$(id -un)" prometheus >&2)
    mkdir -p "$installed"
    dpkg-deb --extract "$work"/prometheus_*.deb "$installed"
fi
echo "$installed/usr/bin"
