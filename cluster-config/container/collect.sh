#!/usr/bin/env bash
# Collects the image's files from a binary and from this Debian system, which must be able to run it.
#
#   collect.sh BINARY DIR    writes DIR/system, which root will own, and DIR/state, which the node's user will own
#
# The time zone rules are compiled into the binary, and the C library resolves names without further modules.
set -euo pipefail
umask 022
binary=${1:?usage: $0 BINARY DIR} files=${2:?usage: $0 BINARY DIR}
repository=$(dirname "$0")/../.. system=$files/system

install -D -m 755 "$binary" "$system/usr/bin/millpond"
libraries=$(ldd "$binary")
if grep 'not found' <<< "$libraries" >&2; then exit 1; fi
for library in $(grep -oE '/[^ ]+' <<< "$libraries"); do
    install -D -m 755 "$library" "$system$library"
done

# Only Debian's roots: the system's bundle may also hold private CAs of the build host.
mkdir -p "$system/etc/ssl/certs"
awk 1 /usr/share/ca-certificates/mozilla/*.crt > "$system/etc/ssl/certs/ca-certificates.crt"
printf '%s\n' 'root:x:0:0::/:/nonexistent' 'millpond:x:65532:65532::/var/lib/millpond:/nonexistent' > "$system/etc/passwd"
printf '%s\n' 'root:x:0:' 'millpond:x:65532:' > "$system/etc/group"
echo 'hosts: files dns' > "$system/etc/nsswitch.conf"

install -D -m 644 "$repository/LICENSE" "$system/usr/share/doc/millpond/copyright"
install -m 644 "$repository/actors/web/dist/LICENSES.md" "$system/usr/share/doc/millpond/web-licenses.md"
for package in libc6 libgcc-s1 ca-certificates; do
    install -D -m 644 "/usr/share/doc/$package/copyright" "$system/usr/share/doc/$package/copyright"
done

mkdir -p "$system/var/lib" "$files/state/millpond"
install -d -m 1777 "$system/tmp"
