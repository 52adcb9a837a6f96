#!/usr/bin/env bash
# Builds googletest (Debian's package of that name) by make twice: on this machine's own disk and cores, and on the mount by the cc beside
# this, which makes a job of each file. How long both took goes to the standard error. Expected:
# [  PASSED  ] 6 tests.
# [  PASSED  ] 6 tests.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
own=$(mktemp -d)
trap 'rm -rf "$own"' EXIT

build() { # WHAT DIR OPTION…
    local TIMEFORMAT="$1: %1R s"
    mkdir -p "$2"
    cp -r /usr/src/googletest/googletest/. "$here/Makefile" "$2"
    time make --silent --always-make -C "$2" "${@:3}"
    "$2/sample" | tail -n 1
}
build "one machine" "$own" -j "$(nproc)"
build "by jobs" "${KOS_MOUNT:-/kos}/mem/cc" -j 50 CXX="$here/cc g++"
