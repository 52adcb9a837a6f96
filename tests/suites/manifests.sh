#!/usr/bin/env bash
# Checks examples/kubernetes against the schemas of Kubernetes, by a linter from PyPI that has them with it.
set -euo pipefail
linter=${CARGO_TARGET_DIR:?make sets it}/suites/manifests
if [ ! -x "$linter/bin/kubernetes-validate" ]; then
    python3 -m venv "$linter"
    "$linter/bin/pip" install --quiet kubernetes-validate==1.37.0
fi
"$linter/bin/kubernetes-validate" --strict examples/kubernetes/*.yaml
