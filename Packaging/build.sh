#!/usr/bin/env bash
# Builds a Debian package, an archive for other Linux systems and a Python wheel, in .build/packages or the folder given
# as argument. The build is reproducible for the same commit, compiler and machine. Needs Swift, dpkg-deb, xz and pip.
set -euo pipefail
cd "$(dirname "$0")/.."
packages="${1:-.build/packages}"

swift build -c release --product hypha
program="$(swift build -c release --show-bin-path)/hypha"
read -r _ version < <("$program" --version)
SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}"
export SOURCE_DATE_EPOCH LC_ALL=C

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
mkdir -p "$packages"

# put MODE FROM TO: copies a file, and creates its folder.
put() { install -D -m "$1" "$2" "$3"; }
# squeeze FILE TO: compresses a file, without a timestamp.
squeeze() { mkdir -p "$(dirname "$2")" && gzip -9 -n <"$1" >"$2"; }

# The files that the packages share.
strip -o "$work/hypha" "$program"
"$program" man >"$work/hypha.1"
for shell in bash zsh fish; do "$program" completions "$shell" >"$work/hypha.$shell"; done

name="hypha-$version-linux-$(uname -m)"
archive="$work/$name"
put 755 "$work/hypha" "$archive/hypha"
for file in LICENSE CHANGELOG.md Packaging/hypha.service Packaging/hypha.conf "$work"/hypha.*; do
    put 644 "$file" "$archive/$(basename "$file")"
done
for file in Packaging/monitoring/*; do put 644 "$file" "$archive/monitoring/$(basename "$file")"; done
tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$work" "$name" |
    xz -9 >"$packages/$name.tar.xz"

root="$work/root"
architecture="$(dpkg --print-architecture)"
put 755 "$work/hypha" "$root/usr/bin/hypha"
put 644 Packaging/hypha.service "$root/lib/systemd/system/hypha.service"
put 644 Packaging/hypha.conf "$root/etc/hypha/hypha.conf"
put 644 "$work/hypha.bash" "$root/usr/share/bash-completion/completions/hypha"
put 644 "$work/hypha.zsh" "$root/usr/share/zsh/vendor-completions/_hypha"
put 644 "$work/hypha.fish" "$root/usr/share/fish/vendor_completions.d/hypha.fish"
squeeze "$work/hypha.1" "$root/usr/share/man/man1/hypha.1.gz"
for file in Packaging/monitoring/*; do put 644 "$file" "$root/usr/share/doc/hypha/monitoring/$(basename "$file")"; done
squeeze CHANGELOG.md "$root/usr/share/doc/hypha/changelog.gz"
# The person who builds the package is named as its maintainer.
maintainer="${DEBFULLNAME:-The Hypha authors} <${DEBEMAIL:-hypha@lists.example.org}>"
{
    printf 'hypha (%s-1) unstable; urgency=medium\n\n  * See changelog.gz.\n\n' "$version"
    printf ' -- %s  %s\n' "$maintainer" "$(date -u -R --date="@$SOURCE_DATE_EPOCH")"
} >"$work/changelog"
squeeze "$work/changelog" "$root/usr/share/doc/hypha/changelog.Debian.gz"
{
    printf 'Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\nFiles: *\n'
    printf 'Copyright: %s\nLicense: Expat\n' "$(sed -n 's/^Copyright (c) //p' LICENSE)"
    sed -n '/^Permission/,$ { s/^$/./; s/^/ /; p }' LICENSE
} >"$root/usr/share/doc/hypha/copyright"
mkdir "$root/DEBIAN"
echo /etc/hypha/hypha.conf >"$root/DEBIAN/conffiles"
cat >"$root/DEBIAN/control" <<END
Package: hypha
Version: $version-1
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -k -s --apparent-size "$root" | cut -f 1)
Depends: libc6 (>= 2.35), libstdc++6 (>= 11), libgcc-s1, libssl3
Recommends: procps, tzdata
Section: net
Priority: optional
Description: peer node for clusters of AI agents
 Agents on several machines exchange events and messages, hold chats, share
 out tasks and keep a common context. Each machine runs one node, and an agent
 connects to any of them. There is no broker, no database and no leader.
END
(cd "$root" && find usr lib etc -type f -print0 | sort -z | xargs -0 md5sum) >"$root/DEBIAN/md5sums"
chmod -R u=rwX,go=rX "$root"
find "$root" -exec touch --no-dereference --date="@$SOURCE_DATE_EPOCH" {} +
dpkg-deb --root-owner-group -Zxz -b "$root" "$packages/hypha_$version-1_$architecture.deb" >/dev/null

HYPHA_WHEEL_BINARY="$work/hypha" python3 -m pip wheel --quiet --disable-pip-version-check --no-deps --wheel-dir "$packages" Clients/python

(cd "$packages" && sha256sum "$name.tar.xz" "hypha_$version-1_$architecture.deb" hypha_cluster-*.whl)
