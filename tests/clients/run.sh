#!/usr/bin/env bash
# Starts the built binary, sends to it from unmodified third-party clients over TLS with a token, and checks that a query finds every
# record. Then replays Grafana's requests and compares the LogQL parser with Grafana's published grammar.
# Requires python3 with venv and pip, node with npm, and access to the package registries. `cargo test` needs none of these.
# Usage: tests/clients/run.sh [MILLPOND]
set -euo pipefail
cd "$(dirname "$0")/../.."

target=${CARGO_TARGET_DIR:-$PWD/target}
millpond=${1:-$target/debug/millpond}
records=300
scratch=$(mktemp -d)
node=
finish() {
    if [[ -n $node ]]; then kill "$node" 2>/dev/null || true; wait "$node" 2>/dev/null || true; fi
    rm -rf "$scratch"
}
trap finish EXIT

read -r http peer < <(python3 - <<'PY'
import random, socket
def free():
    while True:
        port = random.randrange(12000, 32000)
        with socket.socket() as s:
            try:
                s.bind(("127.0.0.1", port))
                return port
            except OSError:
                pass
print(free(), free())
PY
)
cat > "$scratch/cluster.toml" <<TOML
name = "clients"
shards = 4
replication = 1
cookie = "clients"

[[nodes]]
id = 1
name = "node-1"
peer = "127.0.0.1:$peer"
http = "127.0.0.1:$http"
TOML
"$millpond" certs create --cluster "$scratch/cluster.toml" > /dev/null
cat > "$scratch/node-1.toml" <<TOML
cluster = "cluster.toml"
id = 1
data = "$scratch/data"
authentication = true

[tls]
certificate = "tls/node-1.pem"
key = "tls/node-1.key"
authority = "tls/authority.pem"
TOML
url=https://127.0.0.1:$http
export MILLPOND_AUTHORITY=$scratch/tls/authority.pem
# Runs a client that trusts the node's CA. Not set globally, because the package registries use other CAs.
believing() { SSL_CERT_FILE=$MILLPOND_AUTHORITY REQUESTS_CA_BUNDLE=$MILLPOND_AUTHORITY "$@"; }
"$millpond" serve --config "$scratch/node-1.toml" > "$scratch/node.log" 2>&1 &
node=$!
for _ in $(seq 300); do
    if believing python3 -c "import urllib.request as r; r.urlopen('$url/ready', timeout=1)" 2>/dev/null; then ready=1; break; fi
    kill -0 "$node" 2>/dev/null || break
    sleep 0.1
done
if [[ -z ${ready:-} ]]; then echo "the node did not become ready; its log:"; cat "$scratch/node.log"; exit 1; fi

"$millpond" token create clients --role write,read --node "$url" --token-file "$scratch/data/admin.key" > "$scratch/token"
export MILLPOND_TOKEN_FILE=$scratch/token
token=$(cat "$scratch/token")

expect() { # NAME SELECTOR: waits up to 30 s for all of a client's records
    local found=
    for _ in $(seq 60); do
        found=$("$millpond" query "$2" --node "$url" --raw --limit 5000 | grep -c "record" || true)
        if [[ $found == "$records" ]]; then echo "$1: $found of $records records found"; return; fi
        sleep 0.5
    done
    echo "$1: $found of $records records found; end of the node's log:"
    tail -n 30 "$scratch/node.log"
    exit 1
}

python3 -m venv "$scratch/venv"
"$scratch/venv/bin/pip" install --quiet --disable-pip-version-check -r tests/clients/python/requirements.txt
believing "$scratch/venv/bin/python" tests/clients/python/send.py "$url" "$records" "$token"
expect python-logging-loki '{service="python-client"}'

"$scratch/venv/bin/pip" install --quiet --disable-pip-version-check -r tests/clients/grafana/requirements.txt
believing "$scratch/venv/bin/python" tests/clients/grafana/play.py "$url" "$token"

CARGO_TARGET_DIR=$target/clients cargo build --quiet --locked --manifest-path tests/clients/tracing-loki/Cargo.toml
believing "$target/clients/debug/rust-client" "$url" "$records" "$token"
expect tracing-loki '{service_name="rust-client"}'

npm ci --prefix tests/clients/logql --ignore-scripts --no-audit --no-fund --loglevel=error
node tests/clients/logql/compare.js "$millpond"
