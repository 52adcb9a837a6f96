#!/usr/bin/env bash
# Builds the programs of an earlier commit, by default the previous release: before.sh DIR [COMMIT]. They are in DIR/release then.
set -euo pipefail
cd "$(dirname "$0")/../.."

target=$1
sources=$(mktemp -d)
trap 'rm -rf "$sources"' EXIT
# With the time of now: cargo is to see that they are other ones.
git archive "${2:-be8417ba}" | tar -x --touch -C "$sources"
cargo build --release --locked --workspace --manifest-path "$sources/Cargo.toml" --target-dir "$target"
