#!/usr/bin/env bash
# GlusterFS 10, dispersed 4+2 over six bricks in memory. All of it is in namespaces of its own and ends with the input;
# there /mnt is the mount, which "ready" says. Exits with status 77 if GlusterFS is not installed.
set -euo pipefail
command -v glusterd >/dev/null || exit 77
[ "${1:-}" = inside ] || exec unshare --net --mount --pid --fork --kill-child --mount-proc "$0" inside
exec 3>&1 >&2
addr=10.231.77.1 # it refuses 127.0.0.1
ip link set lo up
ip addr add "$addr/32" dev lo
for dir in /run /srv /var/lib/glusterd /var/log/glusterfs; do mount -t tmpfs none "$dir"; done
mkdir /run/gluster
glusterd
volume() { gluster --mode=script volume "$@"; }
for _ in $(seq 100); do
    ! volume list || break
    sleep 0.1
done
volume create bench disperse-data 4 redundancy 2 "$addr":/srv/{1,2,3,4,5,6} force
volume start bench
mount -t glusterfs "$addr:/bench" /mnt
echo ready >&3
cat
