#!/bin/sh
# Installs kosfs from this directory into /usr/local, or upgrades it there. With --uninstall, it stops and removes
# kosfs, but keeps the data and /etc/kosfs.toml.
set -eu
cd "$(dirname "$0")"
# shellcheck source=hooks.sh
. ./hooks.sh
prefix=/usr/local
manifest=$prefix/share/doc/kosfs/installed-files
umask 022

fail() {
    echo "install.sh: $*" >&2
    exit 1
}

# Replaces a file by renaming, so that a running node never starts a half-written program.
put() { # SOURCE DESTINATION
    if [ -x "$1" ]; then mode=755; else mode=644; fi
    install -D -m "$mode" "$1" "$2.new"
    mv -f "$2.new" "$2"
    grep -qxF "$2" "$manifest" || echo "$2" >>"$manifest"
}

install_files() {
    files/bin/fabricd --version >/dev/null || fail "the programs do not run here; they need x86-64 and glibc 2.34 or later"
    mkdir -p "${manifest%/*}"
    touch "$manifest"
    find files -type f | while read -r file; do
        case $file in
        # mount(8) does not look for its helpers under /usr/local.
        files/sbin/*) put "$file" "/${file#files/}" ;;
        *) put "$file" "$prefix/${file#files/}" ;;
        esac
    done
    [ -e /etc/kosfs.toml ] || install -m 644 kosfs.toml /etc
    [ ! -d /etc/needrestart/conf.d ] || put needrestart.conf /etc/needrestart/conf.d/kosfs.conf
    after_install "$prefix/bin"
    for pair in fusermount3:fuse3 setfattr:attr setfacl:acl curl:curl; do
        command -v "${pair%:*}" >/dev/null || echo "install.sh: ${pair%:*} is missing; install the package ${pair#*:}" >&2
    done
    echo "kosfs is installed. To start it now and at every boot, run: sudo systemctl enable --now kosfs"
}

remove_files() {
    [ -f "$manifest" ] || fail "this script has not installed kosfs on this machine"
    before_removal "$prefix/bin"
    disable_service
    xargs rm -f <"$manifest"
    rm -r "${manifest%/*}"
    reload_units
    echo "kosfs is removed. Its data and /etc/kosfs.toml were kept."
}

case "$*" in
'') action=install_files ;;
--uninstall) action=remove_files ;;
*) fail "usage: install.sh [--uninstall]" ;;
esac
[ "$(id -u)" = 0 ] || fail "run this script as root"
[ ! -e /usr/bin/kos ] || fail "kosfs is installed as a package; use the package manager to upgrade or remove it"
"$action"
