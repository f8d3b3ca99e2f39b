#!/usr/bin/env bash
# Tests the Helm chart with a real Kubernetes control plane, and runs its pods in namespaces.
# It needs root, Python 3.11, openssl, iproute2, util-linux and micromamba.
# Usage: tests/deploy/run.sh BINARY
set -euo pipefail
binary=$(realpath "${1:?usage: $0 BINARY}")
cd "$(dirname "$0")/../.."
target=$(realpath -m "${CARGO_TARGET_DIR:-target}")

kubernetes=1.34.3 helm=4.2.0 etcd=3.4.16 yaml=6.0.3
tools=$target/kubernetes-$kubernetes-helm-$helm
if [ ! -d "$tools/python/yaml" ]; then
    rm -rf "$tools"
    micromamba create --quiet --yes --prefix "$tools" --override-channels --channel conda-forge \
        "kubernetes-server==$kubernetes" "kubernetes-client==$kubernetes" "kubernetes-helm==$helm" "etcd==$etcd"
    python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --target "$tools/python" "PyYAML==$yaml"
fi
PATH=$tools/bin:$PATH PYTHONPATH=$tools/python PYTHONDONTWRITEBYTECODE=1 exec python3 tests/deploy/chart.py "$binary"
