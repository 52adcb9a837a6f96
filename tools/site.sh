#!/usr/bin/env bash
# Builds the manual into target/site with mdBook. The navigation comes from the index, docs/README.md.
set -euo pipefail
cd "$(dirname "$0")/.."
tools/conda.sh mdbook
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir "$work/src"
git ls-files -z docs examples benches/README.md ':(glob)*.md' LICENSE | xargs -0 cp -P --parents -t "$work/src"
find "$work/src" -type l -delete
# Without the default preprocessors, each README keeps its name, so links to it stay valid.
printf '[book]\ntitle = "kosfs"\n[build]\ncreate-missing = false\nuse-default-preprocessors = false\n' >"$work/book.toml"
{
    printf '[kosfs](README.md)\n[Contents](docs/README.md)\n'
    sed -En 's/^## /\n# /p; s/^(- \[[^]]*\])\(([a-z][^)]*)\).*/\1(docs\/\2)/p' docs/README.md
    printf '\n[Examples](examples/README.md)\n[Benchmarks](benches/README.md)\n[Changelog](CHANGELOG.md)\n[Contributing](CONTRIBUTING.md)\n'
} >"$work/src/SUMMARY.md"
"$CARGO_TARGET_DIR/conda/mdbook/bin/mdbook" build "$work" --dest-dir "$PWD/target/site"
echo "docs: open target/site/index.html"
