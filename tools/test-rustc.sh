#!/usr/bin/env bash
# Cargo calls this in place of rustc when `make test` compiles the workspace's crates: test-rustc.sh RUSTC ARGUMENT…
# It turns on debug assertions and overflow checks. The dependencies are the same as in `make build`.
# Most tests wait more than they compute, so optimising them costs more time than it saves. The libraries and
# binaries that the integration tests use are still optimised.
set -euo pipefail

checks=(-C debug-assertions=on -C overflow-checks=on)
[[ " $* " = *" --test "* ]] || exec "$@" "${checks[@]}"
case $CARGO_CRATE_NAME in
kos_code) level=3 ;;
# These run simulations, or generate and compare much data.
kos_fuse | kos_store | kos_tests | suite | cli | node | power | socket | kernels) level=1 ;;
*) level=0 ;;
esac
exec "$@" "${checks[@]}" -C "opt-level=$level"
