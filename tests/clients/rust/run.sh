#!/usr/bin/env bash
# Packages `millpond-client`, builds its example against that package in a new project outside the checkout, and runs it against a node.
# It needs Python 3 and access to the package registry.
# Usage: tests/clients/rust/run.sh [MILLPOND]
set -euo pipefail
repository=$(realpath "$(dirname "$0")/../../..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
millpond=$(realpath "${1:-$target/debug/millpond}")
scratch=$(mktemp -d)
node=
finish() {
    if [[ -n $node ]]; then kill "$node" 2> /dev/null || true; wait "$node" 2> /dev/null || true; fi
    rm -rf "$scratch"
}
trap finish EXIT
cd "$scratch"
unset "${!MILLPOND_@}"

cargo package --quiet --no-verify --allow-dirty --manifest-path "$repository/actors/client/Cargo.toml" --target-dir packaged
mkdir client src
tar --extract --strip-components=1 --directory client --file packaged/package/millpond-client-*.crate
cp client/examples/quickstart.rs src/main.rs
cat > Cargo.toml << 'TOML'
[package]
name = "quickstart"
edition = "2024"

[dependencies]
millpond-client = { path = "client", features = ["tracing"] }
tokio = { version = "1", features = ["macros", "rt"] }
tracing = { version = "0.1", default-features = false }
tracing-subscriber = { version = "0.3", default-features = false, features = ["registry"] }

[profile.dev]
debug = false
TOML
# The same versions as in the checkout, so that a new release of a dependency does not change the result.
cp "$repository/Cargo.lock" .
export CARGO_TARGET_DIR=$target/clients
cargo build --quiet

http=$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
cat > node.toml << TOML
id = 1
data = "$scratch/data"
http = "127.0.0.1:$http"
TOML
"$millpond" serve --config node.toml > node.log 2>&1 &
node=$!
url=http://127.0.0.1:$http

# The example retries until the node is ready.
timeout 120 "$CARGO_TARGET_DIR/debug/quickstart" "$url" > output || { cat output; tail -n 30 node.log; exit 1; }
"$millpond" query '{service_name="quickstart"}' --node "$url" --raw >> output
for expected in '^query: paid .*"order": "17"' '^query: paid .*"order": "18"' '^count: 2$' '^tail: card declined .*"user": "ann"' '^done$'; do
    grep -q "$expected" output || { echo "no line matches $expected:"; cat output; exit 1; }
done
echo "ok: the example of millpond-client builds outside the checkout, and pushes, queries, tails and traces"
