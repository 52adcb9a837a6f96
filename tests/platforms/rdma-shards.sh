#!/usr/bin/env bash
# Tests the transport of shards on soft-RoCE, with three nodes. TCP uses loopback, so it survives the RDMA link.
set -euo pipefail
: "${KOS_GUEST:?run this through tests/platforms/guest.sh}"
here=$(cd "$(dirname "$0")" && pwd)
trap 'kos status; tail /var/lib/kosfs/log/*.log' ERR
mkdir /tmp/lib
mount --bind /tmp/lib /var/lib
ip link add roce mtu 9000 type dummy
ip address add 192.0.2.1/24 dev roce
ip link set roce up
rdma link add rxe0 type rxe netdev roce
head -c 24M /dev/urandom >/tmp/data

counter() { cat "/sys/class/infiniband/rxe0/ports/1/hw_counters/$1"; }
verify() { dd if="/kos/mem/$1" iflag=direct bs=1M status=none | cmp - /tmp/data; }
# Writes until all three nodes report the transport.
await_transport() { # PATTERN
    local deadline=$((SECONDS + 600))
    until [ "$(kos status | grep -c "^shards .*: $1")" = 3 ]; do
        [ $SECONDS -lt $deadline ]
        dd if=/tmp/data of=/kos/mem/probe bs=1M count=1 conv=fsync status=none
        sleep 2
    done
    kos status | grep ^shards
}

kos up --web off --tier-ram 384M --nodes 3 --failure-timeout 30 --shard-transport rdma
await_transport rdma
before=$(counter rcvd_pkts)
dd if=/tmp/data of=/kos/mem/first bs=1M conv=fsync status=none
verify first
# A packet holds at most 4 KiB. The write moves 36 MiB, including parity, and the read 24 MiB.
echo "rdma-shards: $(($(counter rcvd_pkts) - before)) packets"
[ $(($(counter rcvd_pkts) - before)) -ge $((60 * 256)) ]
before=$(counter rcvd_pkts)
"$CARGO_TARGET_DIR/suites/bin/fsx" -f "$here/../suites/fsx.toml" -N 1000 -S 1 -P /tmp /kos/mem/fsx
[ "$(counter rcvd_pkts)" -gt "$before" ]
kos bench --size 1M --seconds 0.1 --wait 300 | tee /tmp/bench
[ "$(grep -cE '^[123] +(tcp|rdma) ' /tmp/bench)" = 6 ]
# Flow control never lets a message arrive without a buffer.
[ "$(counter rcvd_rnr_err)" = 0 ]

echo "rdma-shards: the link goes down during a write"
before=$(counter rcvd_pkts)
dd if=/tmp/data of=/kos/mem/second bs=4M oflag=sync status=none &
while [ "$(counter rcvd_pkts)" -lt $((before + 100)) ]; do kill -0 $!; done
ip link set roce down
kill -0 $!
wait $!
verify second
await_transport 'tcp: '

ip link set roce up
await_transport rdma
verify second
kos check /kos
kos down --wipe
