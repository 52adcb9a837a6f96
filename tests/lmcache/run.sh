#!/usr/bin/env bash
# Shares a cache directory between LMCache's filesystem connectors on two machines made of namespaces.
# Needs root, and the programs in $CARGO_TARGET_DIR/release.
#
#   run.sh          installs LMCache and PyTorch from PyPI into a temporary directory, which takes several gigabytes
#   run.sh PYTHON   uses an interpreter below /usr or /opt that already has LMCache
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
[ $# -le 1 ] || { echo "usage: $0 [PYTHON]" >&2; exit 2; }
python=${1:-/usr/bin/python3}

CLUSTER=$(mktemp -d /var/tmp/kosfs-lmcache.XXXXXX)
# shellcheck source=../chaos/machines.sh
. "$here/../chaos/machines.sh"
trap 'set +e; end; rm -rf --one-file-system "$CLUSTER"' EXIT

blocks() { # MACHINE ACTION FIRST_KEY COUNT
    on "$1" timeout --verbose --kill-after=10 600 env LMCACHE_LOG_LEVEL=ERROR "$python" /srv/site/blocks.py \
        "$2" /kos/mem/kv "$3" "$4"
}

mkdir "$CLUSTER/site"
if [ $# = 0 ]; then
    "$python" -m venv "$CLUSTER/venv"
    "$CLUSTER/venv/bin/pip" install --quiet --target "$CLUSTER/site" lmcache==0.5.6
fi
cp "$here/blocks.py" "$CLUSTER/site"
machines 2
for machine in 1 2; do cp -al "$CLUSTER/site" "$CLUSTER/$machine/tree/srv"; done
form 2 --tier-ram 256M
on 2 mkdir /kos/mem/kv
on 2 setfattr -n user.kos.cache -v bytes=64M /kos/mem/kv

# The cache holds about 30 blocks, so each machine fills it three times over.
blocks 1 store 0 90
blocks 2 hit 80 10
blocks 2 store 90 90
blocks 1 hit 170 10
blocks 1 miss 0 90
on 1 cat /kos/sys/caches
