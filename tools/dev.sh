#!/usr/bin/env bash
# The fast edit-and-test loop: dev.sh build|test [CARGO ARGUMENT…], for example
#
#   tools/dev.sh test --test cli -- machines::first_join
#
# It reuses the dependencies that `make build` compiled, and compiles the workspace incrementally and without
# optimisation, but with debug assertions and overflow checks. Its binaries replace the optimised ones until the next
# `make build`, so do not measure with them.
set -euo pipefail

case ${1:?usage: dev.sh build|test [CARGO ARGUMENT…]} in
build | test)
    export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$HOME/.cache/kosfs/target}
    export ROCKSDB_LIB_DIR=${ROCKSDB_LIB_DIR:-$CARGO_TARGET_DIR/rocksdb} ROCKSDB_STATIC=1
    RUSTC_WORKSPACE_WRAPPER=$(realpath "$0")
    export RUSTC_WORKSPACE_WRAPPER
    [ "$1" = test ] || exec cargo build --release --workspace "${@:2}"
    # Tests start the binaries. Selecting one package would change the dependencies' features and recompile them.
    cargo build --release --workspace --quiet
    "$(dirname "$0")/conda.sh" nextest
    exec "$CARGO_TARGET_DIR/conda/nextest/bin/cargo-nextest" nextest run --release --workspace "${@:2}"
    ;;
esac

# Cargo calls this script in place of rustc. Erasure coding is too slow without optimisation.
checks=(-C debug-assertions=on -C overflow-checks=on)
[ "${CARGO_PKG_NAME:-kos-code}" != kos-code ] || exec "$@" "${checks[@]}"
exec "$@" "${checks[@]}" -C opt-level=0 -C "incremental=$CARGO_TARGET_DIR/incremental"
