#!/usr/bin/env bash
# Provides the static RocksDB library that kosfs links: rocksdb.sh DIR [auto|download|source]
#
#   download   uses conda-forge's build, which takes seconds and needs no shared C++ library at run time
#   source     compiles the sources of the librocksdb-sys crate, which takes minutes
#   auto       keeps the library in DIR if it is current; otherwise tries the download, and then the sources
set -euo pipefail
cd "$(dirname "$0")/.."
directory=${1:?usage: rocksdb.sh DIR [auto|download|source]}
method=${2:-auto}
target=${CARGO_TARGET_DIR:?make sets it}
# The crate's version ends with RocksDB's version, as in 0.19.0+11.8.1.
version=$(sed -n '/^name = "librocksdb-sys"$/{n;s/.*+\(.*\)"/\1/p}' Cargo.lock)

fail() {
    echo "rocksdb: $*" >&2
    exit 1
}

download() { # DIR
    local name
    [ "$(uname -m)" = x86_64 ] || fail "the prebuilt library is only for x86-64"
    tools/deps.sh libsnappy-dev liblz4-dev libzstd-dev zlib1g-dev
    tools/conda.sh rocksdb libstdcxx
    [ -e "$target/conda/rocksdb/lib/librocksdb.so.$version" ] || fail "tools/conda.sh must pin RocksDB $version"
    cd "$1"
    # The linker searches DIR first, so it takes this static C++ library instead of the system's shared one.
    strip --strip-debug -o libstdc++.a "$target"/conda/libstdcxx/lib/gcc/*/*/libstdc++.a
    # The crate links only one archive, so that archive must contain the compression libraries too.
    cp "$target/conda/rocksdb/lib/librocksdb.a" .
    for name in snappy lz4 zstd z; do
        cp "$(cc -print-file-name="lib$name.a")" .
    done
    printf '%s\n' 'open librocksdb.a' 'addlib lib'{snappy,lz4,zstd,z}.a save end | ar -M
    # Find out now, not at the end of the build, whether the library works with this system's toolchain.
    echo 'void *rocksdb_options_create(void); int main(void) { return !rocksdb_options_create(); }' >probe.c
    cc -o probe probe.c -L. -lrocksdb -lstdc++ -lm -pthread -ldl
    ./probe
}

case $method in
auto | download | source) ;;
*) fail "the method must be auto, download or source, not '$method'" ;;
esac
if [ -f "$directory/origin" ]; then
    read -r old_version old_method <"$directory/origin"
    if [[ $old_version = "$version" && ($method = auto || $method = "$old_method") ]]; then
        exit 0
    fi
fi
if [ "$method" = auto ]; then
    tools/rocksdb.sh "$directory" download && exit
    echo "rocksdb: the prebuilt library is not usable, so RocksDB is compiled from source" >&2
    method=source
fi

mkdir -p "$directory"
work=$(mktemp -d "$directory/new.XXXXXX")
trap 'rm -rf "$work"' EXIT
if [ "$method" = download ]; then
    (download "$work")
else
    tools/rocksdb-source.sh "$target/rocksdb-source"
    cp "$target/rocksdb-source/librocksdb.a" "$work"
fi

# Cargo copies the archive into the compiled crate, and does not notice when the archive changes.
for profile in release dist; do
    [ ! -d "$target/$profile" ] || cargo clean --quiet --locked --profile "$profile" --package librocksdb-sys
done
rm -f "$directory"/{origin,libstdc++.a}
mv "$work/librocksdb.a" "$directory"
[ "$method" = source ] || mv "$work/libstdc++.a" "$directory"
echo "$version $method" >"$directory/origin"
