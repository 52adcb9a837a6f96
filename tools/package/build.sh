#!/usr/bin/env bash
# Packs the programs in BIN as a Debian package, an RPM and a tarball, and builds the Python wheel: build.sh BIN [amd64|arm64]
# The files and their checksums replace the contents of dist/.
set -euo pipefail
cd "$(dirname "$0")/../.."
here=$PWD/tools/package
bin=${1:?usage: build.sh BIN [amd64|arm64]}
arch=${2:-amd64} machine=x86_64 emulator=()
[ "$arch" = amd64 ] || machine=aarch64 emulator=(qemu-aarch64 -L /usr/aarch64-linux-gnu)
version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
# RHEL 9 has this version, and Ubuntu 22.04 and Debian 12 have newer ones.
glibc=2.34
umask 022
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
tree=$work/tree
out=$work/dist

fail() {
    echo "dist: $*" >&2
    exit 1
}

check_portable() { # PROGRAM
    local newest libraries library
    newest=$(readelf --version-info "$1" | grep -oP 'Name: GLIBC_\K\S+' | sort -V | tail -n 1)
    printf '%s\n' "$newest" "$glibc" | sort -CV || fail "${1##*/} needs glibc $newest, but $glibc is the limit; build on Debian 12"
    libraries=$(readelf --dynamic "$1" | grep -oP '\(NEEDED\).*\[\K[^]]+')
    for library in $libraries; do
        case $library in
        libc.so.* | libm.so.* | libgcc_s.so.* | ld-linux*) ;;
        *) fail "${1##*/} needs the shared library $library" ;;
        esac
    done
}

# Lays out the files that all three formats install.
stage() {
    local program pages=$work/pages share=$tree/usr/share
    install -D -t "$tree/usr/bin" "$bin"/{kos,fabricd,kos-kernel,kos-serve,kos-upstream,kos-csi}
    install -D "$bin/mount-kosfs" "$tree/usr/sbin/mount.kosfs"
    for program in "$tree"/usr/{bin,sbin}/*; do
        # The symbols stay, so that backtraces and profiles name functions.
        "$machine-linux-gnu-strip" --strip-debug "$program"
        check_portable "$program"
    done
    install -D "$here/generator" "$tree/usr/lib/systemd/system-generators/kosfs"
    install -D -m 644 -t "$tree/usr/lib/systemd/system" "$here/kosfs.service"
    install -D -m 644 -t "$tree/etc" "$here/kosfs.toml"
    "${emulator[@]}" "$bin/examples/kos-pages" "$pages"
    gzip -9n "$pages"/*.1
    install -D -m 644 -t "$share/man/man1" "$pages"/*.1.gz
    install -D -m 644 "$pages/kos.bash" "$share/bash-completion/completions/kos"
    install -D -m 644 -t "$share/zsh/site-functions" "$pages/_kos"
    install -D -m 644 -t "$share/fish/vendor_completions.d" "$pages/kos.fish"
    install -D -m 644 LICENSE "$share/doc/kosfs/copyright"
    "$here/licences.py" >"$share/doc/kosfs/third-party-licences"
}

# Writes a Debian maintainer script that consists of hooks.sh and the standard input.
maintainer_script() { # PATH
    { printf '#!/bin/sh\nset -e\n' && cat "$here/hooks.sh" -; } >"$1"
    chmod 755 "$1"
}

build_deb() {
    local root=$work/deb
    cp -a "$tree" "$root"
    mv "$root"/usr/share/zsh/{site-functions,vendor-completions}
    mkdir "$root/DEBIAN"
    (cd "$root" && find usr -type f -exec md5sum {} +) >"$root/DEBIAN/md5sums"
    install -D -m 644 "$here/needrestart.conf" "$root/etc/needrestart/conf.d/kosfs.conf"
    printf '%s\n' /etc/kosfs.toml /etc/needrestart/conf.d/kosfs.conf >"$root/DEBIAN/conffiles"
    cat >"$root/DEBIAN/control" <<END
Package: kosfs
Version: $version-1
Architecture: $arch
Maintainer: The kosfs authors <kosfs@localhost>
Section: admin
Priority: optional
Installed-Size: $(du -sk "$tree" | cut -f1)
Depends: libc6 (>= $glibc), libgcc-s1, fuse3, attr, acl, curl
Recommends: ca-certificates, clang
Description: distributed POSIX filesystem with a built-in job scheduler
 kosfs pools the RAM and disks of a cluster and mounts them at /kos.
 To start it now and at every boot, run: systemctl enable --now kosfs
END
    maintainer_script "$root/DEBIAN/postinst" <<'END'
if [ "$1" = configure ]; then
    after_install /usr/bin
fi
END
    maintainer_script "$root/DEBIAN/prerm" <<'END'
[ "$1" != remove ] || before_removal /usr/bin
END
    maintainer_script "$root/DEBIAN/postrm" <<'END'
[ "$1" != purge ] || disable_service
reload_units
END
    dpkg-deb --root-owner-group -Zxz -z3 --build "$root" "$out" >/dev/null
}

build_rpm() {
    rpmbuild --quiet -bb --target "$machine" --define "_topdir $work/rpm" --define "_dbpath $work/rpm/db" --define "_sourcedir $here" \
        --define "_buildhost localhost" --define "_binary_payload w10.zstdio" \
        --define "kos_version $version" --define "kos_tree $tree" "$here/kosfs.spec"
    mv "$work"/rpm/RPMS/*/*.rpm "$out"
}

build_tarball() {
    local name
    name=kosfs-$version-linux-$machine
    install -D -t "$work/$name" "$here/install.sh"
    install -m 644 -t "$work/$name" "$here"/{hooks.sh,kosfs.toml,needrestart.conf}
    cp -a "$tree/usr" "$work/$name/files"
    sed -i 's|/usr/bin/kos|/usr/local/bin/kos|' "$work/$name"/files/lib/systemd/*/*
    tar --create --gzip --owner=0 --group=0 --sort=name --file "$out/$name.tar.gz" --directory "$work" "$name"
}

mkdir "$out"
stage
build_deb
build_rpm
build_tarball
/usr/bin/python3 -m hatchling build --target wheel --directory "$out" >/dev/null
chmod 644 "$out"/*.whl
(cd "$out" && sha256sum kosfs* >SHA256SUMS)
rm -rf dist
mv "$out" dist
du -h dist/*
