#!/usr/bin/env python3
"""Prints the licences of the third-party code in the programs. Each distinct text appears once."""

import json
import re
import subprocess
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

# The static libraries that tools/rocksdb.sh links, with the Debian packages that carry their licences.
LIBRARIES = {
    "Snappy": "libsnappy-dev",
    "LZ4": "liblz4-dev",
    "Zstandard": "libzstd-dev",
    "zlib": "zlib1g-dev",
    "libstdc++ (GCC Runtime Library Exception)": "libstdc++6",
}
LICENCE_FILE = re.compile(r"(licen[cs]e|notice|copyright)(?!.*\.rs$)", re.IGNORECASE)


def cargo(*arguments: str) -> str:
    return subprocess.check_output(["cargo", *arguments, "--locked"], text=True)


def licences() -> Iterator[tuple[str, str]]:
    """Yields pairs of a component's name and one of its licence texts."""
    tree = cargo("tree", "--workspace", "--edges", "normal,no-proc-macro", "--prefix", "none")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}
    for crate in json.loads(cargo("metadata", "--format-version", "1"))["packages"]:
        if crate["source"] is None or (crate["name"], f"v{crate['version']}") not in linked:
            continue
        name = f"{crate['name']} {crate['version']} ({crate['license']})"
        root = Path(crate["manifest_path"]).parent
        # The second level has the licences of bundled C and C++ code, such as RocksDB.
        paths = sorted([*root.glob("*"), *root.glob("*/*")])
        texts = [path.read_text(errors="replace") for path in paths if LICENCE_FILE.match(path.name) and path.is_file()]
        for text in texts or ["These crates name a standard licence, and include no text of their own."]:
            yield name, text
    for name, package in LIBRARIES.items():
        yield name, Path("/usr/share/doc", package, "copyright").read_text()
    for path in sorted(Path("console/static/vendor").glob("*.LICENSE")):
        yield path.stem, path.read_text()


def main() -> None:
    users = defaultdict(set)
    for name, text in licences():
        users[text.strip()].add(name)
    for text, names in users.items():
        print("=" * 79, *sorted(names), "-" * 79, text, "", sep="\n")


if __name__ == "__main__":
    main()
