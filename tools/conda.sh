#!/usr/bin/env bash
# Installs packages from conda-forge into $CARGO_TARGET_DIR/conda/NAME, unless they are there:
#
#   conda.sh [rocksdb] [libstdcxx] [nextest] [actionlint] [minio] [rclone] [seaweedfs] [mdbook] [kubernetes]
#            [apptainer] [lightning] [pytorch]
#
# Debian 12 lacks these packages, or has versions that are too old.
# The script uses micromamba if that is installed, and otherwise py-rattler, the conda project's installer on PyPI.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=${CARGO_TARGET_DIR:?make sets it}/conda
declare -A packages=(
    [rocksdb]='rocksdb ==11.8.1 h5280e37_1_default' [libstdcxx]='libstdcxx-devel_linux-64 ==14.4.0 ha5b54cb_107'
    [nextest]=cargo-nextest==0.9.132 [actionlint]=actionlint==1.7.12
    [minio]=minio-server==2025.01.20.14.49.07 [rclone]=rclone==1.73.3 [seaweedfs]=seaweedfs==4.18
    [mdbook]=mdbook==0.5.2 [kubernetes]=kubernetes==1.34.3
    [apptainer]=apptainer==1.4.5 [lightning]=pytorch-lightning==2.6.6 [pytorch]=pytorch-cpu==2.14.1
)

install_with_rattler() { # PREFIX PACKAGE
    "$here/deps.sh" python3-venv ca-certificates
    python3 -m venv "$root/rattler"
    "$root/rattler/bin/pip" install --quiet --disable-pip-version-check py-rattler==0.30.0
    RATTLER_CACHE_DIR=$root/downloads "$root/rattler/bin/python" - "$@" <<'PYTHON'
import asyncio, sys
from rattler import VirtualPackage, install, solve

async def main(prefix, package):
    records = await solve(["conda-forge"], [package], virtual_packages=VirtualPackage.detect())
    await install(records, prefix, show_progress=False)

asyncio.run(main(*sys.argv[1:]))
PYTHON
}

for name; do
    package=${packages[$name]:?is not one of: ${!packages[*]}}
    prefix=$root/$name
    [ ! -e "$prefix/$package" ] || continue
    echo "conda.sh: installing $package"
    rm -rf "$prefix"
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --root-prefix "$root/downloads" --prefix "$prefix" \
            --override-channels --channel conda-forge "$package"
    else
        install_with_rattler "$prefix" "$package"
    fi
    touch "$prefix/$package"
done
rm -rf "$root/downloads" "$root/rattler"
