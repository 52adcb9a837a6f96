#!/usr/bin/env bash
# Runs one step of `make test` and prints its minutes: step.sh NAME COMMAND…
# `begin` and `end` enclose the steps: the sum is printed at the end, and what failed, with the last that it said.
set -euo pipefail

clock=${CARGO_TARGET_DIR:-/tmp}/.test-began
outputs=${CARGO_TARGET_DIR:-/tmp}/.test-outputs

minutes() { # seconds
    printf '%d.%d min' $(($1 / 60)) $(($1 % 60 / 6))
}

case ${1:?usage: step.sh NAME COMMAND…} in
begin)
    rm -rf "$outputs"
    mkdir -p "$outputs"
    date +%s >"$clock"
    exit 0
    ;;
end)
    failed=$(tail -n +2 "$clock" | xargs)
    for name in $failed; do
        printf '\n== %s, which failed:\n' "$name"
        grep -h -A 2 'panicked at' "$outputs/$name" | head -n 9 || true
        tail -n 12 "$outputs/$name"
    done
    echo "== all steps: $(minutes $(($(date +%s) - $(head -n 1 "$clock"))))${failed:+, FAILED: $failed}"
    "$(dirname "$0")/summary.py" "$outputs" "${CARGO_TARGET_DIR:-/tmp}/retried-tests"
    [ -z "$failed" ]
    exit
    ;;
esac

name=$1
shift
# Of the make that runs the steps: a step has the processors to itself, or what is left of them.
unset MAKEFLAGS MFLAGS MAKELEVEL
echo "== $name: $*"
began=$SECONDS
status=0
mkdir -p "$outputs"
exec {output}> >(exec tee "$outputs/$name")
tee=$!
# A step that hangs fails with 124 or 137 and leaves its output, instead of blocking the whole run.
timeout --foreground --kill-after=30 "${KOS_STEP_MINUTES:-0}m" "$@" >&"$output" 2>&1 {output}>&- || status=$?
exec {output}>&-
# What it left running may keep its output open.
for _ in {1..20}; do
    kill -0 "$tee" 2>/dev/null || break
    sleep 0.1
done
echo "$status" >"$outputs/$name.status"
if [ "$status" = 0 ]; then
    echo "== $name: $(minutes $((SECONDS - began)))"
else
    [ "$status" != 124 ] || ps -eo pid,ppid,stat,etime,wchan:24,args --forest --cols 200 >&2
    echo "== $name: FAILED (exit $status) after $(minutes $((SECONDS - began)))" >&2
    [ ! -f "$clock" ] || echo "$name" >>"$clock"
fi
exit "$status"
