#!/usr/bin/env bash
# Installs PyTorch for CPUs and transformers into $CARGO_TARGET_DIR/conda/pytorch, for test_models.py.
# PyTorch comes from conda-forge, because its package on PyPI needs several gigabytes of CUDA libraries.
set -euo pipefail
prefix=${CARGO_TARGET_DIR:?make sets it}/conda/pytorch
packages=(transformers==5.27.1 accelerate)

"$(dirname "$0")/../../tools/conda.sh" pytorch
[ ! -e "$prefix/${packages[*]}" ] || exit 0
[ -x "$prefix/bin/pip" ] || "$prefix/bin/python" -m ensurepip >/dev/null
"$prefix/bin/python" -m pip install --quiet --disable-pip-version-check --root-user-action=ignore "${packages[@]}"
touch "$prefix/${packages[*]}"
