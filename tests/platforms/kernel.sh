#!/usr/bin/env bash
# Tests a standalone node and a cluster on the guest's kernel and processor: kernel.sh [SUITE…]
set -euo pipefail
: "${KOS_GUEST:?run this through tests/platforms/guest.sh}"
here=$(dirname "$0")
export KOS_MOUNT=/kos
mkdir /tmp/lib
mount --bind /tmp/lib /var/lib
for nodes in 1 3; do
    kos up --web off --tier-ram 128M --nodes $nodes --failure-timeout 30
    # The suites come first, because the bucket's fetchers keep running and take the emulator's time.
    [ $# = 0 ] || "$here/../suites/run.sh" --running "$@"
    "$here/features.sh" mappings mapped_writes job bucket
    [ $nodes != 1 ] || "$here/features.sh" cached_names
    kos down --wipe
done
