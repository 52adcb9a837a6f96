#!/usr/bin/env bash
# Cargo calls this in place of rustc when `make test` compiles the test programs: test-rustc.sh RUSTC ARGUMENT…
# Most tests wait more than they compute, so optimising them costs more time than it saves. The libraries and
# binaries that the integration tests use are still the fully optimised ones.
set -euo pipefail

[[ " $* " = *" --test "* ]] || exec "$@"
case $CARGO_CRATE_NAME in
kos_code) level=3 ;;
# These run simulations, or generate and compare much data.
kos_fuse | kos_store | kos_tests | suite | cli | node | power | socket | kernels) level=1 ;;
*) level=0 ;;
esac
exec "$@" -C "opt-level=$level" -C debug-assertions=off
