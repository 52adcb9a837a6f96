#!/usr/bin/env bash
# Virtual machines with their own kernels and clocks: vms.sh machines N | on N COMMAND… | halt N | boot N | end
# The commands are those of tests/chaos/machines.sh, whose machines can share the switch. The switch has no route out.
# Machine 2 runs Linux 6.12, and the others 6.1. Each delays its packets by 1 ms, and installs the package in dist/.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
namespaces=$here/../chaos/machines.sh
PORT=7000

at_switch() { nsenter --target "$(<"${CLUSTER:?}/switch/pid")" --net "$@"; }

# Runs in the guest.
start() { # MACHINE
    : "${KOS_GUEST:?}"
    hostname "machine$1"
    mount -t tmpfs none /usr/local/bin
    mkdir -p /tmp/data /var/lib/kosfs
    mount --bind /tmp/data /var/lib/kosfs
    if [ ! -e /tmp/installed ]; then
        rm -f /etc/kosfs.{toml,data-dirs}
        # The ARM64 system is only unpacked, so dpkg knows none of its packages.
        dpkg --install --no-triggers --force-depends "$here/../../dist/"kosfs_*_"$(dpkg --print-architecture)".deb
        echo 'failure-timeout = 20' >>/etc/kosfs.toml
        touch /tmp/installed
        sync
    fi
    ip address add "10.77.0.$1/24" dev eth0
    tc qdisc add dev eth0 root netem delay 1ms
    ip link set eth0 up
    unset KOS_CONFIG
    busybox nc -ll -p $PORT -e "$here/vms.sh" answer
}

# Runs in the guest for each connection. A daemon would keep the socket open, so the output goes through a file.
answer() {
    local command output status=0
    read -r command
    output=$(mktemp -p /run)
    (cd / && env --default-signal bash -c "$command") </dev/null >"$output" 2>&1 || status=$?
    echo "$status"
    cat "$output"
    rm "$output"
}

ask() { # MACHINE COMMAND…
    local status
    exec 3<>"/dev/tcp/10.77.0.$1/$PORT"
    shift
    echo "${*@Q}" >&3
    read -r status <&3
    cat <&3
    return "$status"
}

on() { at_switch "$0" ask "$@"; }

boot() { # MACHINE
    local dir=$CLUSTER/vm$1 kernel=linux-image-amd64 deadline=$((SECONDS + 900))
    [ "$1" != 2 ] || kernel=linux-image-6.12-amd64
    if [ ! -d "$dir" ]; then
        mkdir "$dir"
        at_switch sh -ec "ip address replace 10.77.0.254/24 dev lan; ip tuntap add tap$1 mode tap; ip link set tap$1 master lan up"
    fi
    GUEST_DIR=$dir GUEST_KERNEL=${GUEST_KERNEL:-$kernel} GUEST_NETWORK=/proc/$(<"$CLUSTER/switch/pid")/ns/net \
        QEMU_OPTIONS="-pidfile $dir/qemu -netdev tap,id=lan,ifname=tap$1,script=no,downscript=no \
        -device virtio-net-pci,netdev=lan,romfile=,mac=02:00:00:00:01:0$1" \
        "$here/guest.sh" "$here/vms.sh" start "$1" >"$dir/console" 2>&1 &
    until on "$1" uname -nrm 2>/dev/null; do
        { kill -0 $! && [ $SECONDS -lt $deadline ]; } || { cat "$dir/console" >&2 && return 1; }
        sleep 2
    done
}

halt() { # MACHINE
    local pid
    pid=$(<"$CLUSTER/vm$1/qemu")
    kill -KILL "$pid"
    rm "$CLUSTER/vm$1/qemu"
    while [ -e "/proc/$pid" ]; do sleep 0.1; done
}

machines() { # COUNT
    "$namespaces" machines 0
    seq "$1" | xargs -P0 -n1 "$0" boot
}

end() {
    local dir
    for dir in "${CLUSTER:?}"/vm*; do
        [ ! -e "$dir/qemu" ] || halt "${dir##*vm}"
        rm -rf "$dir"
    done
    "$namespaces" end
}

"$@"
