#!/usr/bin/env bash
# Builds what the main job needs, and in a first build says each minute how far it is: first-build.sh ROCKSDB_DIR
set -euo pipefail

# What RocksDB takes of it.
hundredths=55

tools/rocksdb.sh "$1" "$hundredths"
rocksdb=$SECONDS
if [ "$rocksdb" -ge 60 ]; then
    total=$((rocksdb * 100 / hundredths / 60 + 1))
    while sleep 60; do
        [ $((SECONDS / 60)) -lt "$total" ] || total=$((SECONDS / 60 + 1))
        echo "build: $((SECONDS / 60)) of about $total minutes"
    done &
    # shellcheck disable=SC2064 # the process that was just started
    trap "kill $!" EXIT
fi
# Select binaries, not packages. With -p, dependencies would get other features than in the full build, which would
# then compile them again.
cargo build --release --locked --workspace --bin fabricd --bin kos --bin mount-kosfs
