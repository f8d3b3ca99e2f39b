#!/usr/bin/env bash
# Builds the Debian package from the tarball's files. cluster-config/dist.sh calls it.
set -euo pipefail
umask 022
usage="usage: $0 PREFIX VERSION PACKAGE"
prefix=${1:?$usage} version=${2:?$usage} package=${3:?$usage}
here=$(dirname "$0") work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
root=$work/debian/millpond

install -D -m 755 -t "$root/DEBIAN" "$here"/{postinst,prerm,postrm}
cp -R "$prefix" "$root/usr"
mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
install -D -m 644 -t "$root/lib/systemd/system" "$here"/{millpond,millpond-agent}.service
install -D -m 644 -t "$root/etc/millpond" "$here"/{node,agent}.toml
printf '%s\n' /etc/millpond/{node,agent}.toml > "$root/DEBIAN/conffiles"
(cd "$root" && find lib usr -type f -exec md5sum {} + > DEBIAN/md5sums)

# dpkg-shlibdeps runs only in a source package.
touch "$work/debian/control"
libraries=$(cd "$work" && dpkg-shlibdeps -O "$root/usr/bin/millpond")
cat > "$root/DEBIAN/control" << END
Package: millpond
Version: $version
Architecture: $(dpkg --print-architecture)
Maintainer: The Millpond developers <millpond@localhost>
Installed-Size: $(du -sk "$root" | cut -f 1)
Depends: ${libraries#shlibs:Depends=}, adduser
Recommends: ca-certificates
Section: admin
Priority: optional
Description: highly available log store
 Services send log records to any of three equal nodes. A record is on the
 disks of a majority of them before it is acknowledged.
END
dpkg-deb --build --root-owner-group -Zgzip "-z${MILLPOND_GZIP_LEVEL:-9}" "$root" "$package" > /dev/null
