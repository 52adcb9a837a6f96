#!/usr/bin/env bash
# Tests the ARM64 package in dist/ on an emulated machine with pages of 16 KiB, beside two x86-64 machines.
set -euo pipefail
cd "$(dirname "$0")/../.."
here=$PWD/tests/platforms
CLUSTER=$(mktemp -d /var/tmp/kosfs-arm64.XXXXXX)
# The guest can read the target directory.
shared=$(mktemp -d "${CARGO_TARGET_DIR:?make sets it}/guest-files.XXXXXX")
export CLUSTER
trap '"$here/vms.sh" end; rm -rf --one-file-system "$CLUSTER" "$shared"' EXIT
x86() { tests/chaos/machines.sh on "$1" timeout 600 bash -ec "$2"; }
arm() { "$here/vms.sh" on 3 timeout 1800 bash -ec "$1"; }
options='--tier-ram 128M --web off --failure-timeout 20'
write_files() { echo "mkdir $1; cd $1; for size in 1 70K 9M; do head -c \$size /dev/urandom >\$size; done; sha256sum * >sums; sync *"; }

tests/chaos/machines.sh machines 2
x86 1 "kos up $options; $(write_files /kos/mem/stored); cd /; kos down"
x86 1 'tar --create --sparse -C /var/lib/kosfs .' >"$shared/state.tar"
GUEST_KERNEL=linux-image-6.12-arm64-16k "$here/vms.sh" boot 3
[ "$(arm 'getconf PAGESIZE')" = 16384 ]

echo "arm64: a data directory that was written on x86-64"
arm "tar -xf $shared/state.tar -C /var/lib/kosfs; kos up $options; cd /kos/mem/stored; sha256sum -c sums; kos check /kos"
arm "KOS_MOUNT=/kos $here/features.sh mappings job"
arm "mkdir /tmp/target; ln -s /usr/bin /tmp/target/release; ln -s $CARGO_TARGET_DIR/arm64/suites /tmp/target
    CARGO_TARGET_DIR=/tmp/target $PWD/tests/suites/run.sh --running pjdfstest; kos down"

echo "arm64: a cluster of both architectures"
join=$(x86 1 'kos init --joins 2' | grep -o 'kos join .*')
x86 2 "$join $options"
arm "$join $options --state /tmp/member"
x86 2 'until kos status --json | grep -q "leader_may_fail.: true"; do sleep 1; done'
arm "$(write_files /kos/mem/arm)"
x86 1 "$(write_files /kos/mem/x86)"
# Without machine 1, each architecture has to decode the other's parity.
tests/chaos/machines.sh halt 1
x86 2 'cd /kos/mem/arm; sha256sum -c sums'
arm 'cd /kos/mem/x86; sha256sum -c sums'
echo "arm64: ok"
