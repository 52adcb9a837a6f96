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

# `rustup target add aarch64-unknown-linux-gnu` provides the standard library. Without it, Debian's compiler is used.
if [ ! -d "$(rustc --print target-libdir --target "$CARGO_BUILD_TARGET")" ]; then
    root=$CARGO_TARGET_DIR/rust
    export RUSTC=$root/rustc
    if [ ! -x "$RUSTC" ]; then
        tools/debian-unpack.sh arm64 "$root" all libstd-rust-web-dev
        tools/debian-unpack.sh amd64 "$root" all rustc-web
        mkdir -p "$root/private"
        ln -sf "$root"/usr/lib/x86_64-linux-gnu/lib{rustc_driver,LLVM}* "$root/private"
        printf '#!/bin/bash\nLD_LIBRARY_PATH=%q exec %q --sysroot %q "$@"\n' "$root"/{private,usr/bin/rustc,usr} >"$RUSTC"
        chmod +x "$RUSTC"
    fi
fi

export ROCKSDB_LIB_DIR=$CARGO_TARGET_DIR/rocksdb ROCKSDB_STATIC=1
headers=/usr/aarch64-linux-gnu/include/c++/11
CXX=aarch64-linux-gnu-g++-11 tools/rocksdb-source.sh "$ROCKSDB_LIB_DIR" \
    --target=aarch64-linux-gnu -nostdinc++ -isystem "$headers" -isystem "$headers/aarch64-linux-gnu"
ln -sf "$(aarch64-linux-gnu-g++-11 -print-file-name=libstdc++.a)" "$ROCKSDB_LIB_DIR"
exec "$@"
