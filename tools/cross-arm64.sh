#!/usr/bin/env bash
# Runs a command in an environment in which cargo builds for ARM64: cross-arm64.sh COMMAND [ARGUMENT…]
# The results are below $CARGO_TARGET_DIR/arm64.
set -euo pipefail
cd "$(dirname "$0")/.."
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:?make sets it}/arm64 CARGO_BUILD_TARGET=aarch64-unknown-linux-gnu
# Unlike GCC 12's, the static C++ library of GCC 11 works with glibc 2.34.
tools/deps.sh g++-11-aarch64-linux-gnu qemu-user
export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc-11
export CC_aarch64_unknown_linux_gnu=aarch64-linux-gnu-gcc-11 CXX_aarch64_unknown_linux_gnu=aarch64-linux-gnu-g++-11
export BINDGEN_EXTRA_CLANG_ARGS=-I/usr/aarch64-linux-gnu/include

if [ ! -d "$(rustc --print target-libdir --target "$CARGO_BUILD_TARGET")" ]; then
    echo "cross-arm64.sh: Rust's standard library for ARM64 is missing: run rustup target add $CARGO_BUILD_TARGET" >&2
    exit 1
fi

export ROCKSDB_LIB_DIR=$CARGO_TARGET_DIR/rocksdb ROCKSDB_STATIC=1
headers=/usr/aarch64-linux-gnu/include/c++/11
CXX=aarch64-linux-gnu-g++-11 tools/rocksdb-source.sh "$ROCKSDB_LIB_DIR" \
    --target=aarch64-linux-gnu -nostdinc++ -isystem "$headers" -isystem "$headers/aarch64-linux-gnu"
ln -sf "$(aarch64-linux-gnu-g++-11 -print-file-name=libstdc++.a)" "$ROCKSDB_LIB_DIR"
exec "$@"
