#!/usr/bin/env bash
# All lints of our own crates, as `cargo clippy` has them. That looks at all dependencies first, for minutes; here those count
# that are compiled already. cargo runs this file in the place of the compiler, too: lint.sh RUSTC ARGUMENT…
set -euo pipefail

if [ $# = 0 ]; then
    # Cargo keeps separate results for each path of a wrapper, so all checkouts use the same path.
    RUSTC_WORKSPACE_WRAPPER=${CARGO_TARGET_DIR:?make sets it}/lint-$(cksum <"$0" | cut -d' ' -f1)
    install -C -D "$0" "$RUSTC_WORKSPACE_WRAPPER"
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
clippy-driver "${words[@]}"

# Cargo checks a crate again if an output is missing, so leave an empty file in its place. Programs get none, because
# cargo would copy it over the real program.
[[ " $* " =~ \ --out-dir\ ([^=]*/out)\  ]] || exit 0
directory=${BASH_REMATCH[1]}
[[ " $* " =~ \ extra-filename=([^ ]*) ]] || exit 0
case " $* " in
*" --test "*) : >"$directory/$CARGO_CRATE_NAME${BASH_REMATCH[1]}" ;;
*" --crate-type lib "*) : >"$directory/lib$CARGO_CRATE_NAME${BASH_REMATCH[1]}.rlib" ;;
esac
