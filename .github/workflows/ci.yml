# Runs `make test` for each change and `make dist` for each tag. actionlint checks this file, but it has never run.
name: CI

on:
  push:
    branches: [main]
    tags: ["*"]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    # The tests mount filesystems and create namespaces and control groups, so they run outside a container.
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - name: Install Rust
        run: |
          rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
          rustup default 1.100
      - name: Allow unprivileged user namespaces, as Debian does
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cache/kosfs
            ~/.cargo/registry
          key: test-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-${{ github.sha }}
          restore-keys: test-${{ hashFiles('Cargo.lock', 'Cargo.toml') }}-
      - name: make test
        run: bash .ci/run

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - name: Check the dependencies against the RustSec advisories
        run: |
          rustup toolchain install 1.100 --profile minimal
          rustup default 1.100
          CARGO_TARGET_DIR="$HOME/.cache/kosfs/target" tools/deny.sh advisories

  dist:
    if: github.ref_type == 'tag'
    needs: test
    runs-on: ubuntu-24.04
    # Programs that are linked on a newer distribution would need a newer glibc.
    container: rust:1.100-bookworm
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - name: make dist
        shell: bash
        run: make dist KOS_COMMIT="${GITHUB_SHA:0:8}"
      - uses: actions/upload-artifact@v6
        with:
          name: dist
          path: dist

  release:
    needs: dist
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: dist
          path: dist
      - name: Attach the files to a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." dist/*
