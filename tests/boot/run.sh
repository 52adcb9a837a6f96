#!/usr/bin/env bash
# Boots Debian 12 on machines of its own, which install, use and remove the packages of `make dist`: run.sh DIR
# First single machines (alone.sh, tarball.sh, rpm.sh), then two with a network that no other machine is in (first.sh, second.sh).
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
dist=$(realpath "${1:?usage: run.sh DIR}")
base=${CARGO_TARGET_DIR:?make sets it}/debian-12-with-rpm.tar
# Seconds for a boot and what is tried after it, which takes ten; a busy machine needs more.
limit=600

if [ "$(id -u)" != 0 ]; then
    exec sudo env CARGO_TARGET_DIR="$CARGO_TARGET_DIR" "$0" "$dist"
fi
if [ ! -s "$base" ]; then
    echo "boot: fetching a Debian 12"
    mmdebstrap --quiet --variant=minbase --include=systemd-sysv,dbus,fuse3,attr,acl,curl,rpm \
        bookworm "$base.new.tar"
    mv "$base.new.tar" "$base"
fi
if [ -z "${BOOT_NETWORK:-}" ]; then
    exec unshare --net env BOOT_NETWORK=1 "$0" "$dist"
fi
ip link set lo up
ip link add lan type bridge
ip link set lan up

# As Debian boots, on machines with older groups too.
export SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1
dir=$(mktemp -d)
# What was closed under a mount cannot be removed otherwise.
trap 'chattr -R -f -i "$dir"/*/{kos,mnt} || true; rm -rf --one-file-system "$dir"' EXIT
mkdir "$dir/shared"

# machine NAME NUMBER: it boots until it says that all passed, or something is wrong
machine() {
    local name=$1 number=$2 root=$dir/$1 options status format
    mkdir "$root"
    tar --extract --numeric-owner --xattrs --file "$base" --directory "$root"
    for format in deb rpm tar.gz; do cp "$dist"/kosfs*."$format" "$root/root/kosfs.$format"; done
    install -m 0755 "$here/lib.sh" "$here/$name.sh" "$root/root/"
    cat >"$root/etc/systemd/system/trial.service" <<UNIT
[Service]
ExecStart=/root/$name.sh
StandardOutput=append:/root/log
StandardError=append:/root/log
[Install]
WantedBy=multi-user.target
UNIT
    ln -s ../trial.service "$root/etc/systemd/system/multi-user.target.wants/trial.service"
    printf '[Match]\nName=host0\n[Network]\nAddress=10.78.0.%s/24\nLinkLocalAddressing=no\n' "$number" \
        >"$root/etc/systemd/network/10-lan.network"
    echo "$name" >"$root/etc/hostname"
    systemctl --quiet --root="$root" enable systemd-networkd systemd-networkd-wait-online
    options=(--quiet --boot --directory="$root" --machine="kosfs-$name-$$" --network-bridge=lan
        --bind=/dev/fuse --bind="$dir/shared:/shared" --console=pipe)
    if [ -d /run/systemd/system ]; then
        options+=(--property="DeviceAllow=/dev/fuse rwm")
    else
        # Nobody here keeps account of containers.
        options+=(--register=no --keep-unit)
    fi
    # Without an account of it a machine that boots again ends with 133, and whoever started it does so again.
    status=133
    while [ "$status" = 133 ]; do
        status=0
        timeout --kill-after=30 "$limit" systemd-nspawn "${options[@]}" </dev/null >>"$dir/$name.console" 2>&1 || status=$?
    done
    if grep -qx "all passed" "$root/root/log" 2>/dev/null; then
        grep '^== ' "$root/root/log"
        return
    fi
    echo "boot: $name FAILED (systemd-nspawn: exit $status)" >&2
    tail -n 40 "$dir/$name.console" >&2
    cat "$root/root/log" >&2 || echo "boot: it did not come to try anything" >&2
    touch "$dir/shared/failed"
    return 1
}

(cd "$dist" && sha256sum --quiet --check SHA256SUMS)
machine alone 9
machine tarball 8
machine rpm 7
machine first 1 &
first=$!
machine second 2 || { wait "$first" || true; exit 1; }
wait "$first"
