#!/usr/bin/env python3
"""Multiplies two matrices in the cluster's memory. Each task computes some rows of the product."""

import argparse
import math
import os
import tempfile

import numpy as np

import kosfs


def multiply(directory: str, size: int, blocks: int) -> None:
    a, b, product = (kosfs.array(f"{directory}/{name}", (size, size), "float64") for name in ("a", "b", "product"))
    random = np.random.default_rng(0)
    random.random(out=a)
    random.random(out=b)

    kosfs.map_blocks(np.matmul, a, product, args=(b,), rows=math.ceil(size / blocks))

    # Multiplying both sides by a random vector checks the result without computing it again.
    vector = random.random(size)
    np.testing.assert_allclose(product @ vector, a @ (b @ vector))
    print(f"the {size} x {size} product is correct")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=2048, help="rows and columns of each matrix")
    parser.add_argument("--blocks", type=int, default=8, help="number of tasks")
    options = parser.parse_args()
    if min(options.size, options.blocks) < 1:
        parser.error("--size and --blocks must be at least 1")
    with tempfile.TemporaryDirectory(dir=os.environ.get("KOS_MOUNT", "/kos") + "/mem") as temporary:
        multiply(temporary, options.size, options.blocks)
