#!/usr/bin/env bash
# Multiplies a matrix and a vector: six sealed files have its rows, and for each there is a job that says what it reads, so that it begins
# where a copy of them is. ROUNDS=9 does so for nine vectors. BLIND=1 has the jobs say nothing of what they read.
# docs/reference/performance.md compares the network traffic of both variants. Expected:
# six jobs found numpy's product
set -eu
here=$(cd "$(dirname "$0")" && pwd)
. "$here/../run.sh"

dir=$mount/mem/matrix_product
[ -d "$dir" ] || /usr/bin/python3 - "$dir" <<'PYTHON'
import os
import sys
import numpy as np
rows = f"{sys.argv[1]}/rows"
os.makedirs(rows)
os.setxattr(rows, "user.kos.seal", b"on-close")
random = np.random.default_rng(1)
matrix = random.integers(0, 100, (6, 750, 1000)).astype(np.float64)
for block in range(6):
    matrix[block].tofile(f"{rows}/{block}")
(matrix.reshape(-1, 1000) @ np.arange(1000.0)).tofile(f"{sys.argv[1]}/product")
PYTHON

# rows BLOCK: the job that multiplies these rows.
rows() {
    echo '#!/usr/bin/python3'
    [ -n "${BLIND:-}" ] || echo "#KOS --reads=$dir/vector --reads=$dir/rows/$1"
    echo "#KOS --name=rows --args=$1"
    cat "$here/rows.py"
}
# The vectors are 1, 2, 3 … times the first.
for round in $(seq "${ROUNDS:-1}"); do
    /usr/bin/python3 -c 'import sys, numpy as np; (np.arange(1000.0) * int(sys.argv[2])).tofile(sys.argv[1])' "$dir/vector" "$round"
    for block in $(shuf -i 0-5); do rows "$block" >"$mount/jobs/rows-$block"; done
    for block in {0..5}; do finish "rows-$block"; done
    /usr/bin/python3 - "$dir/product" "$mount/jobs/by-name" "$round" <<'PYTHON'
import sys
import numpy as np
found = [np.fromfile(f"{sys.argv[2]}/rows-{block}/result/product") for block in range(6)]
assert np.array_equal(np.concatenate(found), np.fromfile(sys.argv[1]) * int(sys.argv[3]))
PYTHON
done
echo "six jobs found numpy's product"
