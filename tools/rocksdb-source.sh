#!/usr/bin/env bash
# Builds librocksdb.a in DIR from the sources of the pinned crate: rocksdb-source.sh DIR [CLANG-OPTION…]
# One compilation takes up to a dozen files, which share their headers: a third of the CPU that one by one takes. clang takes
# two thirds of the CPU that gcc does. Each minute it says how far it is.
set -euo pipefail

# Compiles the named files as one; where they cannot stand together, each half by itself. What clang does not take, gcc may.
compile() {
    local name=$1 compiler=("${clang[@]}") error half
    [ $# -gt 2 ] || compiler=("${CXX:-c++}")
    shift
    printf '#include "%s"\n' "$@" >"$name.cc"
    if error=$("${compiler[@]}" "${flags[@]}" -c "$name.cc" -o "$name.o" 2>&1); then
        return
    fi
    if [ $# = 1 ]; then
        printf 'rocksdb: %s does not compile:\n%s\n' "$1" "$error" >&2
        return 1
    fi
    half=$(($# / 2))
    compile "$name-1" "${@:1:half}"
    compile "$name-2" "${@:half+1}"
}

library=$1/librocksdb.a
clang=(clang++ "${@:2}")
# The crate's version is in the path of its sources.
crate=$(cargo metadata --locked --format-version 1 | grep -o '"[^"]*/librocksdb-sys-[^/"]*/Cargo.toml"' | head -n 1 | tr -d '"')
crate=${crate%/Cargo.toml}
# As the crate compiles them on Linux.
flags=(-O3 -fPIC -std=c++20 -ffunction-sections -fdata-sections -w -include cstdint
    -DNDEBUG -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX
    -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT
    "-I$crate/rocksdb" "-I$crate/rocksdb/include" "-I$crate")
made_of="$(clang++ --version | head -n 1) $crate ${flags[*]}"
if [ -f "$library" ] && [ "$(cat "$1/made-of" 2>/dev/null)" = "$made_of" ]; then
    exit 0
fi

mkdir -p "$1"
work=$(mktemp -d "$1/build.XXXXXX")
trap 'rm -rf "$work"' EXIT
cd "$work"

# Files of one directory stand together best.
groups=()
while read -r file; do
    [ "$file" != util/build_version.cc ] || continue # the crate's own stands in its place
    directory=${file%%/*}
    if [ "$directory" != "${last:-}" ] || [ "$count" = 12 ]; then
        groups+=("")
        last=$directory
        count=0
    fi
    groups[-1]+=" $crate/rocksdb/$file"
    count=$((count + 1))
done < <(sort -t/ "$crate/rocksdb_lib_sources.txt")
groups+=("$crate/build_version.cc")

# Of each group that is done.
told=0
one_less() {
    local minutes total
    wait -n
    running=$((running - 1))
    finished=$((finished + 1))
    minutes=$(((SECONDS + 30) / 60))
    if [ "$minutes" -gt "$told" ]; then
        total=$((SECONDS * ${#groups[@]} / finished / 60 + 1))
        echo "rocksdb: $minutes of about $total minutes"
        told=$minutes
    fi
}

echo "rocksdb: compiling ${#groups[@]} groups of files"
running=0
finished=0
for number in "${!groups[@]}"; do
    [ "$running" -lt "$(nproc)" ] || one_less
    # shellcheck disable=SC2086 # a list of paths
    compile "$number" ${groups[number]} &
    running=$((running + 1))
done
while [ "$running" -gt 0 ]; do
    one_less
done

ar crs librocksdb.a ./*.o
mv librocksdb.a "$library"
printf '%s\n' "$made_of" >"$1/made-of"
