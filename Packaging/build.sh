#!/usr/bin/env bash
# Builds a Debian package, an archive for other Linux systems and a Python wheel, in FOLDER. By default, they replace the
# contents of .build/packages. The build is reproducible for the same commit, compiler and machine.
#
# Needs binutils, dpkg-deb, xz and pip. Also needs Swift, unless --binary names a release build for this architecture.
set -euo pipefail
umask 022
usage="usage: Packaging/build.sh [--binary FILE] [--only deb|archive|wheel] [FOLDER]"
fail() { echo "$*" >&2 && exit 2; }

program="" packages="" kinds=(wheel archive deb)
while [ "$#" -gt 0 ]; do
    case "$1" in
    --binary)
        [[ -f "${2:-}" && -x "$2" ]] || fail "--binary ${2:-}: not an executable file; name a release build of hypha"
        program="$(realpath "$2")" && shift
        ;;
    --only)
        [[ "${2:-}" =~ ^(deb|archive|wheel)$ ]] || fail "--only ${2:-}: choose deb, archive or wheel"
        kinds=("$2") && shift
        ;;
    -h | --help) echo "$usage" && exit ;;
    *)
        [[ "$1" != -* && -z "$packages" ]] || fail "unexpected argument $1; $usage"
        packages="$(realpath -m "$1")"
        ;;
    esac
    shift
done
cd "$(dirname "$0")/.."

if [ -z "$program" ]; then
    swift build -c release --product hypha
    program="$(swift build -c release --show-bin-path)/hypha"
fi
[[ "$("$program" --version)" =~ ^hypha\ ([0-9][^ ]*) ]] || fail "$program is not a build of hypha that runs on this machine"
version="${BASH_REMATCH[1]}"
[[ "$(objdump -p "$program")" != *libswiftCore* ]] || fail "$program needs Swift's libraries; build it with -c release"
# A source archive has no commits.
SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct 2>/dev/null || stat -c %Y CHANGELOG.md)}"
export SOURCE_DATE_EPOCH LC_ALL=C

work="$(mktemp -d)"
trap 'rm -rf "$work"' EXIT
mkdir "$work/packages"

# put MODE FROM TO: copies a file, and creates its folder.
put() { install -D -m "$1" "$2" "$3"; }
# squeeze FILE TO: compresses a file, without a timestamp.
squeeze() { mkdir -p "$(dirname "$2")" && gzip -9 -n <"$1" >"$2"; }

# The files that the packages share.
strip -o "$work/hypha" "$program"
"$program" man >"$work/hypha.1"
for shell in bash zsh fish; do "$program" completions "$shell" >"$work/hypha.$shell"; done

build_archive() {
    name="hypha-$version-linux-$(uname -m)"
    archive="$work/$name"
    put 755 "$work/hypha" "$archive/hypha"
    for file in LICENSE CHANGELOG.md Packaging/hypha.service Packaging/hypha.conf "$work"/hypha.*; do
        put 644 "$file" "$archive/$(basename "$file")"
    done
    for file in Packaging/monitoring/*; do put 644 "$file" "$archive/monitoring/$(basename "$file")"; done
    tar --create --sort=name --mtime="@$SOURCE_DATE_EPOCH" --owner=0 --group=0 --numeric-owner -C "$work" "$name" |
        XZ_OPT="${XZ_OPT:--9}" xz >"$work/packages/$name.tar.xz"
}

build_deb() {
    # A tilde sorts before everything, so 1.2.0~dev is older than 1.2.0.
    revision="${version/-/\~}-1"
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
        printf 'hypha (%s) unstable; urgency=medium\n\n  * See changelog.gz.\n\n' "$revision"
        printf ' -- %s  %s\n' "$maintainer" "$(date -u -R --date="@$SOURCE_DATE_EPOCH")"
    } >"$work/changelog"
    squeeze "$work/changelog" "$root/usr/share/doc/hypha/changelog.Debian.gz"
    {
        printf 'Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\nFiles: *\n'
        printf 'Copyright: %s\nLicense: Expat\n' "$(sed -n 's/^Copyright (c) //p' LICENSE)"
        sed -n '/^Permission/,$ { s/^$/./; s/^/ /; p }' LICENSE
    } >"$root/usr/share/doc/hypha/copyright"
    for script in postinst prerm postrm; do put 755 "Packaging/debian/$script" "$root/DEBIAN/$script"; done
    echo /etc/hypha/hypha.conf >"$root/DEBIAN/conffiles"
    cat >"$root/DEBIAN/control" <<END
Package: hypha
Version: $revision
Architecture: $architecture
Maintainer: $maintainer
Installed-Size: $(du -k -s --apparent-size "$root" | cut -f 1)
Depends: libc6 (>= 2.35), libstdc++6 (>= 11), libgcc-s1, libssl3, passwd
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
    dpkg-deb --root-owner-group -Zxz -b "$root" "$work/packages/hypha_${revision}_$architecture.deb" >/dev/null
}

build_wheel() {
    sdk="$(sed -n 's/^__version__ = "\(.*\)"/\1/p' Clients/python/src/hypha_cluster/__init__.py)"
    [ "$sdk" = "${version/-dev/.dev0}" ] || fail "the program is $version, but the SDK is $sdk; a wheel needs both in one version"
    HYPHA_WHEEL_BINARY="$work/hypha" python3 -m pip wheel --quiet --disable-pip-version-check --no-deps \
        --wheel-dir "$work/packages" Clients/python
}

for kind in "${kinds[@]}"; do "build_$kind"; done
if [ -z "$packages" ]; then
    # The guides and the Dockerfile expect a single version there.
    packages=.build/packages
    rm -f "$packages"/hypha[-_]*.{deb,tar.xz,whl}
fi
mkdir -p "$packages"
cp "$work"/packages/* "$packages"
cd "$work/packages" && sha256sum -- *
