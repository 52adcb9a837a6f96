#!/usr/bin/env bash
# All lints of our own crates, as `cargo clippy` has them. That looks at all dependencies first, for minutes; here those count
# that are compiled already. cargo runs this file in the place of the compiler, too: lint.sh RUSTC ARGUMENT…
set -euo pipefail

if [ $# = 0 ]; then
    RUSTC_WORKSPACE_WRAPPER=$(realpath "$0")
    export RUSTC_WORKSPACE_WRAPPER CLIPPY_ARGS=-D__CLIPPY_HACKERY__warnings
    exec cargo build --release --locked --workspace --all-targets --keep-going
fi

case " $* " in
# A build script runs, and so it is compiled.
*" --crate-name build_script_"* | *" -vV "* | *" --print="*) exec "$@" ;;
esac
words=()
for word; do
    case $word in
    --emit=*) word=--emit=dep-info,metadata ;;
    # Of crates that were only looked at.
    *=*/libkos_*.rlib | *=*/libfabricd-*.rlib) word=${word%.rlib}.rmeta ;;
    esac
    words+=("$word")
done
exec clippy-driver "${words[@]}"
