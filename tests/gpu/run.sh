#!/usr/bin/env bash
# Builds the kernel tests as the current user, and runs report.py as root: run.sh BINARIES.
set -euo pipefail
binaries=$(realpath "${1:?usage: run.sh BINARIES}")
cd "$(dirname "$0")/../.."
tests=$(cargo test --release --locked --workspace --test kernels --no-run --message-format=json-render-diagnostics |
    sed -n 's|.*"executable":"\([^"]*/kernels-[0-9a-f]*\)".*|\1|p')
# Name the interpreter by its path, so that sudo keeps a virtual environment that has PyTorch.
report=("$(command -v python3)" -B tests/gpu/report.py "$binaries" --vendor "${KOS_GPU_VENDOR:-auto}" --kernel-tests "$tests")
[ "$(id -u)" = 0 ] || exec sudo "${report[@]}"
exec "${report[@]}"
