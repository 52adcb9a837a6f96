#!/usr/bin/env bash
# Install what suites and the benchmark run, and Debian does not have: tools.sh [pjdfstest] [fsx]
set -euo pipefail
target=${CARGO_TARGET_DIR:?make sets it}
tools=$target/suites
declare -A versions=([pjdfstest]=0.2.0 [fsx]=0.3.1)
# pjdfstest only makes system calls, so optimising it would gain nothing.
declare -A levels=([pjdfstest]=0 [fsx]=3)
[ $# -gt 0 ] || set -- "${!versions[@]}"
for crate; do
    [ -x "$tools/bin/$crate" ] ||
        CARGO_TARGET_DIR=$target/suites-build CARGO_PROFILE_RELEASE_OPT_LEVEL=${levels[$crate]} \
            cargo install --quiet --locked --root "$tools" "$crate@${versions[$crate]}"
done
