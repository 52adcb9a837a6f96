#!/usr/bin/env bash
# Fails if a development dependency enables a feature of a package that the programs use. Cargo would then compile
# that package, and everything that depends on it, once for the programs and again for the tests.
set -euo pipefail
cd "$(dirname "$0")/.."

packages() { # EDGES
    cargo tree --color never --locked --workspace --prefix none --format '{p} {f}' --edges "$1" | sed 's/ (\*)$//' | sort -u
}

programs=$(packages normal,build)
tests=$(packages normal,build,dev)
different=$(comm -23 <(echo "$programs") <(echo "$tests"))
if [ -n "$different" ]; then
    printf 'The tests enable more features of these packages. Enable them in a normal dependency too:\n%s\n' "$different" >&2
    exit 1
fi
