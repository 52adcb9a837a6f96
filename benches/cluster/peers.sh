#!/usr/bin/env bash
# Sets up another filesystem inside a machine of the testbed. peers.py calls the steps in this order:
#
#   peers.sh PEER start MACHINE MIB   on each machine, beginning with the first: starts the servers
#   peers.sh PEER format              on machine 1: creates the filesystem
#   peers.sh PEER mount DIRECTORY     on any machine
#
# The servers use no authentication. Only the testbed's machines can reach them, and they end with the machines.
set -euo pipefail

[ "$0" = /tmp/peers.sh ] || { echo "peers.sh: run.py runs this script inside its machines" >&2; exit 2; }
first=10.77.0.1
storage=/srv/peers/$1

# Repeats a command until it succeeds, for about two minutes.
retry() {
    for _ in $(seq 120); do
        ! "$@" || return 0
        sleep 1
    done
    return 1
}

gluster_start() {
    mkdir -p /var/log/glusterfs /var/lib/glusterd /var/run
    glusterd
}

gluster_format() {
    retry gluster peer probe 10.77.0.2
    retry gluster peer probe 10.77.0.3
    retry gluster --mode=script volume create bench disperse 3 redundancy 1 10.77.0.{1,2,3}:"$storage/brick" force
    gluster volume start bench
    retry sh -c 'gluster volume status bench detail | grep -c "^Online *: Y" | grep -x 3'
}

gluster_mount() { mount -t glusterfs "$first:/bench" "$1"; }

moosefs_start() {
    local common=("WORKING_USER = root" "WORKING_GROUP = root" "NICE_LEVEL = 0")
    mkdir master server chunks
    if [ "$1" = 1 ]; then
        echo "* / rw,alldirs,maproot=0" >exports
        printf '%s\n' "${common[@]}" "DATA_PATH = $storage/master" "EXPORTS_FILENAME = $storage/exports" \
            "CHUNKS_LOOP_MIN_TIME = 60" >master.cfg
        printf 'MFSM NEW' >master/metadata.mfs
        mfsmaster -c "$storage/master.cfg" start
    fi
    echo "$storage/chunks" >disks
    printf '%s\n' "${common[@]}" "DATA_PATH = $storage/server" "HDD_CONF_FILENAME = $storage/disks" \
        "MASTER_HOST = $first" "HDD_TEST_SPEED = 0" >server.cfg
    mfschunkserver -c "$storage/server.cfg" start
}

moosefs_format() {
    mkdir root
    moosefs_mount root
    mfssettrashtime 0 root
    # A new file gets three copies only when all chunk servers have registered.
    mfssetgoal 3 root
    retry sh -c 'rm -f root/probe; echo >root/probe; mfsfileinfo root/probe | grep "copy 3"'
    rm root/probe
    mfssetgoal 2 root
    umount root
}

moosefs_mount() { mfsmount "$1" -H "$first" -o mfsnice=0; }

ceph_start() {
    local cluster=00000000-0000-4000-8000-000000000001 osd=$(($1 - 1)) uuid
    mkdir -p mon mds osd /etc/ceph /var/run/ceph /var/log/ceph
    cat >/etc/ceph/ceph.conf <<END
[global]
fsid = $cluster
mon_host = [v2:$first:3300]
public_network = 10.77.0.0/24
ms_bind_msgr1 = false
auth_cluster_required = none
auth_service_required = none
auth_client_required = none
mon_data = $storage/mon
mds_data = $storage/mds
osd_data = $storage/osd
bluestore_block_size = $(($2 + 1024))M
osd_memory_target = 1G
osd_op_queue = wpq
osd_pool_default_pg_autoscale_mode = off
END
    if [ "$1" = 1 ]; then
        monmaptool --create --addv a "[v2:$first:3300]" --fsid "$cluster" monmap
        ceph-mon -i a --mkfs --monmap "$storage/monmap"
        ceph-mon -i a
    fi
    uuid=$(</proc/sys/kernel/random/uuid)
    ceph osd new "$uuid" "$osd"
    ceph-osd -i "$osd" --mkfs --osd-uuid "$uuid"
    ceph-osd -i "$osd"
}

ceph_format() {
    retry sh -c 'ceph osd stat | grep "3 up"'
    ceph osd erasure-code-profile set coded k=2 m=1 plugin=isa crush-failure-domain=host
    ceph osd pool create metadata 8
    ceph osd pool create data 8
    ceph osd pool create coded 16 16 erasure coded
    ceph osd pool set coded allow_ec_overwrites true
    ceph fs new bench metadata data
    ceph fs add_data_pool bench coded
    ceph-mds -i a
    retry sh -c 'ceph mds stat | grep up:active'
    mkdir root
    ceph_mount "$storage/root"
    setfattr -n ceph.dir.layout.pool -v coded root
    umount root
}

ceph_mount() { ceph-fuse "$1"; }

juicefs_start() { [ "$1" != 1 ] || redis-server --bind "$first" --protected-mode no --save '' --daemonize yes; }

juicefs_format() {
    retry juicefs format --storage redis --bucket "redis://$first:6379/2" --trash-days 0 "redis://$first:6379/1" bench
}

juicefs_mount() { juicefs mount -d --no-usage-report --backup-meta 0 --cache-size 0 "redis://$first:6379/1" "$1"; }

mkdir -p "$storage"
cd "$storage"
# The output goes to a file: a daemon that inherited the caller's pipes would keep the caller waiting.
trap 'tail log >&2' ERR
("$1_$2" "${@:3}") >>log 2>&1
