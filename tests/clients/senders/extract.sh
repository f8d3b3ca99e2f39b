#!/usr/bin/env bash
# Extracts Debian packages and their missing dependencies into DIRECTORY/root. They are not installed, because rsyslog and syslog-ng
# conflict and neither should run as a service. Each argument lists packages that can be installed together.
# Usage: extract.sh DIRECTORY PACKAGES ..
set -euo pipefail
cd "$1"
for together in "${@:2}"; do
    # shellcheck disable=SC2086 # split into package names
    apt-get install --simulate --reinstall --no-install-recommends $together | awk '/^Inst/ { print $2 }'
done | sort -u | xargs apt-get download -qq
for package in *.deb; do dpkg --extract "$package" root; done
