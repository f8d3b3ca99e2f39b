#!/usr/bin/env bash
# Tests the image, the Compose files, the Debian package and the tarball. It needs root, Debian 12, Python 3 and micromamba.
#
#   packages.sh BINARY    packages this binary first
#   packages.sh DIR       tests what `just dist` wrote, such as target/packages
set -euo pipefail
given=$(realpath "${1:?usage: $0 BINARY|DIR}")
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

needed=(buildah busybox ca-certificates dpkg-dev iproute2 mandoc strace systemd)
if ! dpkg --status "${needed[@]}" > /dev/null 2>&1; then
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${needed[@]}" > /dev/null
fi
compose=$target/docker-compose-5.5.1 prometheus=$target/prometheus
if [ ! -x "$compose/bin/docker-compose" ]; then
    micromamba create --quiet --yes --prefix "$compose" --override-channels --channel conda-forge docker-compose==5.5.1
fi
# Installing this package would start a service.
if [ ! -x "$prometheus/usr/bin/prometheus" ]; then
    (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root prometheus)
    dpkg-deb --extract "$work"/prometheus_*.deb "$prometheus"
fi

packages=$given
if [ ! -d "$given" ]; then
    packages=$work/packages
    # Most of the time goes into copying and compressing the binary.
    strip -o "$work/stripped" "$given"
    MILLPOND_GZIP_LEVEL=1 cluster-config/dist.sh "$work/stripped" "$packages"
fi
(cd "$packages" && sha256sum --check --quiet SHA256SUMS)
{ read -r _ tarball; read -r _ deb; read -r _ image; } < "$packages/SHA256SUMS"

export PATH=$compose/bin:$prometheus/usr/bin:$PATH PYTHONDONTWRITEBYTECODE=1
python3 tests/deploy/image.py "$packages/$image"
# These two mostly wait, each in its own namespaces.
python3 tests/deploy/compose.py "$packages/$image" &
status=0
python3 tests/deploy/package.py "$packages/$deb" "$packages/$tarball" || status=$?
wait $!
exit "$status"
