#!/usr/bin/env bash
# Licences, bans and sources of what we depend on, by cargo-deny, which is built once beside our own build.
# Arguments name further checks, such as `advisories`, which downloads the RustSec database.
set -euo pipefail
tools=${CARGO_TARGET_DIR:?make sets it}/suites
export PATH=$tools/bin:$PATH
# It runs for a second, and its own profile optimises for minutes.
command -v cargo-deny >/dev/null ||
    CARGO_TARGET_DIR=$CARGO_TARGET_DIR/suites-build CARGO_PROFILE_RELEASE_LTO=off CARGO_PROFILE_RELEASE_CODEGEN_UNITS=16 \
        CARGO_PROFILE_RELEASE_OPT_LEVEL=1 cargo install --quiet --locked --root "$tools" cargo-deny@0.20.2
cargo deny --all-features check bans licenses sources "$@"
