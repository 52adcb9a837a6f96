"""The model of the random test of administration: each file's contents, and the failures that it must survive."""

import math
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

# These directories hold copies, and promise nothing.
CACHE, UPSTREAM = "cache", "upstream"


@dataclass(frozen=True)
class Policy:
    durability: str = "disk"
    # The erasure code as `K+M`, or empty for the default.
    code: str = ""

    def survives_loss(self, domains: int) -> bool:
        """Whether data must survive the loss of one of this many machines or disks."""
        if self.durability == "scratch" or domains < 2:
            return False
        data, parity = map(int, (self.code or "2+2").split("+"))
        return math.ceil((data + parity) / domains) <= parity


POLICIES = {
    "scratch": Policy("scratch"),
    "disk": Policy(),
    "memory": Policy("memory"),
    "mirrored": Policy(code="2+2"),
    "narrow": Policy(code="2+1"),
    "bare": Policy(code="2+0"),
}


@dataclass(eq=False)
class File:
    """An inode. Hard links share one object."""

    data: bytes
    is_sealed: bool = False
    # Whether a fault that the file need not survive has occurred since the last verification.
    may_be_lost: bool = False


def directory_of(path: str) -> str:
    return path.partition("/")[0]


@dataclass
class Tree:
    """The live files or one snapshot. Paths have the form DIRECTORY/NAME."""

    directories: dict[str, Policy] = field(default_factory=dict)
    files: dict[str, File] = field(default_factory=dict)

    def names(self, file: File) -> list[str]:
        return [path for path, other in self.files.items() if other is file]

    def policies(self, file: File) -> list[Policy]:
        return [policy for path in self.names(file) if (policy := self.directories.get(directory_of(path)))]

    def stored(self) -> list[str]:
        """Returns the paths outside cache and upstream directories."""
        return [path for path in self.files if directory_of(path) in self.directories]

    def snapshot(self) -> "Tree":
        copies = {file: replace(file) for file in self.files.values()}
        return Tree(dict(self.directories), {path: copies[self.files[path]] for path in self.stored()})

    def rescuable(self, domains: int) -> Iterator[tuple[str, File]]:
        """Yields the files that must be on the disks of any `domains` - 1 domains, or of the only one."""
        for path, file in self.files.items():
            on_disk = [policy for policy in self.policies(file) if policy.durability == "disk"]
            if any(domains == 1 or policy.survives_loss(domains) for policy in on_disk):
                yield path, file


@dataclass
class Model:
    live: Tree = field(default_factory=Tree)
    snapshots: dict[str, Tree] = field(default_factory=dict)

    def trees(self) -> dict[str, Tree]:
        """Returns each tree under its path in the mount."""
        return {"/kos/mem": self.live} | {f"/kos/snap/{name}": tree for name, tree in self.snapshots.items()}

    def by_path(self) -> dict[str, File]:
        return {f"{top}/{path}": file for top, tree in self.trees().items() for path, file in tree.files.items()}

    def allow_losses(self, domains: int, disk_is_lost: bool) -> None:
        """Records that one of `domains` has lost its RAM, or also its disk."""
        for tree in self.trees().values():
            for file in tree.files.values():
                file.may_be_lost |= not any(
                    policy.survives_loss(domains) or (policy.durability == "disk" and not disk_is_lost)
                    for policy in tree.policies(file)
                )
