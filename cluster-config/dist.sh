#!/usr/bin/env bash
# Builds the tarball, the Debian package, the image and their checksums. It needs Debian with buildah and dpkg-dev.
#
#   dist.sh                 compiles with the `dist` profile, and writes to target/packages
#   dist.sh BINARY [DIR]    packages an existing binary
#
# MILLPOND_GZIP_LEVEL sets the compression level, from 1 to 9.
set -euo pipefail
umask 022
repository=$(realpath "$(dirname "$0")/..")
target=$(realpath -m "${CARGO_TARGET_DIR:-$repository/target}")
binary=$(realpath -m "${1:-$target/dist/millpond}") out=$(realpath -m "${2:-$target/packages}")
export MILLPOND_GZIP_LEVEL=${MILLPOND_GZIP_LEVEL:-9}
if ! type buildah dpkg-shlibdeps > /dev/null 2>&1; then
    echo "install the packaging tools first: sudo apt-get install buildah dpkg-dev ca-certificates" >&2
    exit 1
fi
cd "$repository"
if [ $# -eq 0 ]; then cargo build --locked --profile dist --package millpond --target-dir "$target"; fi

version=$("$binary" --version | cut -d ' ' -f 2)
name=millpond-$version-$(uname -m)-linux
package=millpond_$version-1_$(dpkg --print-architecture).deb
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$out"

# The tarball has the layout of /usr/local, and the Debian package installs the same files in /usr.
prefix=$work/$name doc=$work/$name/share/doc/millpond
install -D -m 755 "$binary" "$prefix/bin/millpond"
env -u MILLPOND_URL "$binary" man "$prefix/share/man/man1"
gzip -9n "$prefix"/share/man/man1/*.1
install -D -m 644 cluster-config/debian/completions/millpond.bash "$prefix/share/bash-completion/completions/millpond"
install -D -m 644 cluster-config/debian/completions/millpond.zsh "$prefix/share/zsh/site-functions/_millpond"
install -D -m 644 -t "$prefix/share/fish/vendor_completions.d" cluster-config/debian/completions/millpond.fish
install -D -m 644 -t "$doc" README.md CHANGELOG.md
install -D -m 644 -t "$doc/docs" docs/*.md docs/openapi.json
install -D -m 644 -t "$doc/three" cluster-config/three/*.toml
install -D -m 644 -t "$doc/examples" cluster-config/debian/{millpond,millpond-agent}.service cluster-config/debian/{node,agent}.toml
install -m 644 LICENSE "$doc/copyright"
install -m 644 actors/web/dist/LICENSES.md "$doc/web-licenses.md"

tar --create --sort=name --owner=0 --group=0 --numeric-owner --directory "$work" "$name" |
    gzip "-$MILLPOND_GZIP_LEVEL" > "$out/$name.tar.gz"
cluster-config/debian/build.sh "$prefix" "$version-1" "$out/$package"
cluster-config/container/build.sh "$binary" "$out/$name-image.tar"
gzip --force "-$MILLPOND_GZIP_LEVEL" "$out/$name-image.tar"

cd "$out"
sha256sum "$name.tar.gz" "$package" "$name-image.tar.gz" > SHA256SUMS
du -h "$out/$name.tar.gz" "$out/$package" "$out/$name-image.tar.gz" "$out/SHA256SUMS"
