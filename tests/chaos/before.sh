#!/usr/bin/env bash
# Builds the programs of an earlier commit, by default the previous release: before.sh DIR [COMMIT]. They are in DIR/release then.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=$1
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
# With the time of now: cargo is to see that they are other ones.
git archive "${2:-8c36edeb}" | tar -x --touch -C "$sources"
# Release 0.2.0 has no compression libraries. With the prebuilt RocksDB, it would open files that the real release cannot.
export ROCKSDB_LIB_DIR=${CARGO_TARGET_DIR:?make sets it}/rocksdb-source ROCKSDB_STATIC=1
tools/rocksdb-source.sh "$ROCKSDB_LIB_DIR"
cargo build --release --locked --workspace --manifest-path "$sources/Cargo.toml" --target-dir "$target"
