"""The file operations of the random test of administration. Each updates the model once its data is synced."""

import itertools
import random
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from admin_model import CACHE, POLICIES, File, Model, Policy, directory_of
from admin_site import Failure, Site

# An inline file, part of a stripe, and more than one stripe.
SIZES = (100, 5_000, 70_000, 300_000, 300_000, 1_000_000, 4_300_000)
PHOTOS, PHOTO_BYTES = 4, 140_000
FILES_MAX, SNAPSHOTS_MAX = 24, 2
# The directories whose policy changes.
VARIABLE = ("variable-1", "variable-2")
PACKAGE = Path(__file__).parents[2] / "python/kosfs"
# Writes /tmp/in to the named files of a directory, in one transaction.
TRANSACTION = """import kosfs, shutil, sys
with kosfs.transaction(sys.argv[1]) as draft:
    for name in sys.argv[2:]:
        shutil.copyfile("/tmp/in", draft / name)
"""


@dataclass
class Step:
    name: str
    run: Callable[[], object]
    # Restores a known state after a fault has made `run` fail. The default is to run the step again.
    recover: Callable[[], object] | None = None


def set_command(directory: str, policy: Policy) -> str:
    return f"kos set {directory} durability={policy.durability} ec={policy.code}"


class FileSteps:
    def __init__(self, site: Site, model: Model, rng: random.Random) -> None:
        self.site, self.model, self.rng = site, model, rng
        self.live, self.files = model.live, model.live.files
        self.numbers = itertools.count(1)
        # The machine that runs the next steps.
        self.machine = site.all[0]

    def shell(self, script: str) -> None:
        self.site.expect(self.machine, f"cd /kos/mem; {script}")

    def create_directories(self) -> None:
        self.live.directories = POLICIES | dict.fromkeys(("buffered", *VARIABLE), Policy())
        # An fsync of the directory `log` syncs the metadata, and converts no file to a new policy.
        self.shell(f"mkdir log {CACHE} {' '.join(self.live.directories)}; kos set buffered names=buffered")
        self.shell("; ".join(set_command(name, policy) for name, policy in POLICIES.items() if policy != Policy()))
        self.shell(f"""python3 -Sc 'import os; os.setxattr("{CACHE}", "user.kos.cache", b"bytes=1G")'; kos sync""")

    def delete(self, paths: list[str]) -> None:
        self.shell(f"rm -f {' '.join(paths)}; sync log {' '.join(map(directory_of, paths))}")
        for path in paths:
            self.files.pop(path, None)

    def delete_snapshot(self, name: str) -> None:
        self.shell(f"[ ! -e /kos/snap/{name} ] || kos snap rm {name}; sync log")
        self.model.snapshots.pop(name, None)

    def change(self, script: str, path: str, file: File, removed: str = "", data: bytes = b"") -> Step:
        """Returns a step after which all names of `path` refer to `file`. The script reads `data` from /tmp/in."""
        names = self.live.names(self.files[path]) if path in self.files else [path]

        def run() -> None:
            (self.site.tree(self.machine) / "tmp/in").write_bytes(data)
            self.shell(f"{script}; sync {path} buffered log")
            self.files.pop(removed, None)
            self.files.update(dict.fromkeys(names, file))

        return Step(script, run, lambda: self.delete([*names, *(self.live.names(file) if removed else [])]))

    def write(self, path: str, size: int, offset: int = 0) -> Step:
        data, old = self.rng.randbytes(size), self.files.get(path, File(b"")).data
        new = old[:offset].ljust(offset, b"\0") + data + old[offset + size :]
        script = f"dd if=/tmp/in of={path} bs={size} seek={offset} oflag=seek_bytes conv=notrunc status=none"
        return self.change(script, path, File(new), data=data)

    def truncate(self, path: str, size: int) -> Step:
        return self.change(f"truncate -s {size} {path}", path, File(self.files[path].data[:size].ljust(size, b"\0")))

    def copy(self, source: str, target: str) -> Step:
        return self.change(f"cp {source} {target}", target, File(self.files[source].data))

    def copy_tree(self, target: str, size: int) -> Step:
        """Saves a scratch directory's file with `cp -a`, which must not change the target directory's policy."""
        data, (directory, name) = self.rng.randbytes(size), target.split("/")
        fill = f"mkdir -p log/{name}; kos set log/{name} durability=scratch; cp /tmp/in log/{name}/{name}"
        return self.change(f"{fill}; cp -a log/{name}/. {directory}; rm -r log/{name}", target, File(data), data=data)

    def move(self, source: str, target: str) -> Step:
        return self.change(f"mv {source} {target}", target, self.files[source], removed=source)

    def link(self, source: str, target: str) -> Step:
        return self.change(f"ln {source} {target}", target, self.files[source])

    def seal(self, path: str) -> Step:
        return self.change(f"kos seal {path}", path, File(self.files[path].data, is_sealed=True))

    def restore(self, snapshot: str, source: str, target: str) -> Step:
        old = self.model.snapshots[snapshot].files[source]
        script = f"kos restore /kos/mem/{source} --from {snapshot} --to /kos/mem/{target}"
        return self.change(script, target, File(old.data, old.is_sealed))

    def deduplicate(self, paths: list[str], size: int) -> Step:
        """Writes the same data to new files, seals them, and deduplicates the whole tree."""
        data = self.rng.randbytes(size)
        written = False

        def run() -> None:
            nonlocal written
            (self.site.tree(self.machine) / "tmp/in").write_bytes(data)
            self.shell(f"tee {' '.join(paths)} </tmp/in >/dev/null; kos seal {' '.join(paths)}; sync buffered log")
            self.files.update({path: File(data, is_sealed=True) for path in paths})
            written = True
            self.shell("kos dedup .; sync buffered log")

        def recover() -> None:
            # An interrupted `kos dedup` must leave every file intact, so the files stay in the model.
            self.shell("rm -f */.kos-dedup-*; sync buffered log")
            if not written:
                self.delete(paths)

        return Step(f"deduplicate {' '.join(paths)}", run, recover)

    def pack(self, prefix: str) -> Step:
        """Writes enough small files to fill a shared stripe, and requests the compaction that packs them."""
        photos = {f"{prefix}p{number}": File(self.rng.randbytes(PHOTO_BYTES)) for number in range(PHOTOS)}

        def run() -> None:
            (self.site.tree(self.machine) / "tmp/in").write_bytes(b"".join(file.data for file in photos.values()))
            self.shell(f"split -d -a 1 -b {PHOTO_BYTES} /tmp/in {prefix}p; sync {' '.join(photos)} buffered log")
            self.files.update(photos)
            self.control("compact").run()

        return Step(f"write and pack {prefix}p*", run, lambda: self.delete(list(photos)))

    def remove_tree(self, name: str) -> Step:
        """Removes a tree with `kos rmtree`. Its symbolic links lead to the model's files, which must stay."""
        tree = f"log/{name}"
        links = f"ln -s {' '.join(f'/kos/mem/{directory}' for directory in self.live.directories)} {tree}/a"
        fill = f"mkdir -p {tree}/a/b; seq 300 | split -l 1 - {tree}/a/b/; {links}"
        script = f"{fill}; kos rmtree {tree}; test ! -e {tree}"
        return Step(f"kos rmtree {tree}", lambda: self.shell(script), lambda: self.shell(f"rm -rf {tree}"))

    def transaction(self, directory: str, name: str, size: int) -> Step:
        """Adds two files to a directory in one transaction, which replaces all its other files with clones."""
        data, names = self.rng.randbytes(size), [f"{name}a", f"{name}b"]
        paths = [f"{directory}/{name}" for name in names]

        def finish() -> None:
            # The model does not know the replaced version, whose hard links would also affect policies.
            self.shell(f"rm -rf .{directory}.transaction-*; sync . log")
            found = set(names) & set(self.site.expect(self.machine, f"ls /kos/mem/{directory}").split())
            if len(found) == 1:
                raise Failure(f"a transaction in {directory} has published only {found}")
            if found:
                # Clones are unsealed, and keep only their hard links within the directory.
                inside = {path: file for path, file in self.files.items() if directory_of(path) == directory}
                clones = {file: File(file.data, may_be_lost=file.may_be_lost) for file in inside.values()}
                self.files.update({path: clones[file] for path, file in inside.items()})
                self.files.update({path: File(data) for path in paths})

        def run() -> None:
            temporary = self.site.tree(self.machine) / "tmp"
            (temporary / "in").write_bytes(data)
            (temporary / "python/kosfs").mkdir(parents=True, exist_ok=True)
            for module in PACKAGE.glob("*.py"):
                shutil.copy(module, temporary / "python/kosfs")
            self.shell(f"PYTHONPATH=/tmp/python python3 -Bc '{TRANSACTION}' {directory} {' '.join(names)}")
            # The transaction has returned, so its files must exist whatever happens next.
            self.files.update({path: File(data) for path in paths})
            finish()

        return Step(f"add {' '.join(paths)} in a transaction", run, finish)

    def set_policy(self, directory: str, policy: Policy) -> Step:
        def run(sync: str = "kos sync") -> None:
            self.shell(f"{set_command(directory, policy)}; {sync}")
            self.live.directories[directory] = policy

        def recover() -> None:
            self.delete([path for path in self.files if directory_of(path) == directory])
            run("sync log")

        return Step(set_command(directory, policy), run, recover)

    def snapshot(self) -> Step:
        name = f"s{next(self.numbers)}"

        def run() -> None:
            self.shell(f"kos snap create {name}")
            self.model.snapshots[name] = self.live.snapshot()

        return Step(f"take snapshot {name}", run, lambda: self.delete_snapshot(name))

    def control(self, command: str) -> Step:
        return Step(command, lambda: self.shell(f"echo {command} >/kos/nodes/machine{self.machine}/ctl"))

    def draw(self) -> Step:
        rng, snapshots, stored = self.rng, self.model.snapshots, self.live.stored()
        name, size = f"f{next(self.numbers)}", rng.choice(SIZES)
        target = f"{rng.choice([*self.live.directories, 'scratch', 'disk'])}/{name}"
        any_target = f"{CACHE}/{name}" if rng.random() < 0.1 else target
        if len(stored) < 3:
            return self.write(target, size)
        path = rng.choice(stored)
        unwanted = rng.choice(stored + [path for path in self.files if directory_of(path) == CACHE])
        steps: list[Callable[[], Step]] = [
            lambda: Step(f"rm {unwanted}", lambda: self.delete([unwanted])),
            lambda: self.set_policy(rng.choice(VARIABLE), rng.choice(list(POLICIES.values()))),
            lambda: self.control(rng.choice(("compact", "compact", "backup", "scrub"))),
            *[lambda: self.move(path, target)] * 2,
        ]
        if not self.files[path].is_sealed:
            offset = rng.randrange(len(self.files[path].data) + 1000) % max(SIZES)
            steps += [lambda: self.write(path, size, offset), lambda: self.truncate(path, offset)]
            steps += [lambda: self.seal(path)] * (rng.random() < 0.5)
        if len(self.files) < FILES_MAX:
            steps += [
                lambda: self.write(any_target, size),
                lambda: self.copy(rng.choice(list(self.files)), any_target),
            ] * 2
            steps.append(lambda: self.link(path, target))
            steps.append(lambda: self.copy_tree(target, size))
            steps.append(lambda: self.pack(target))
            twins = [target, f"{target}a", f"{directory_of(path)}/{name}b"]
            steps.append(lambda: self.remove_tree(name))
            steps.append(lambda: self.deduplicate(twins, size))
            steps.append(lambda: self.transaction(rng.choice([*POLICIES, *VARIABLE, "buffered"]), name, size))
        if len(snapshots) < SNAPSHOTS_MAX:
            steps.append(self.snapshot)
        if snapshots:
            old = rng.choice(list(snapshots))
            if rng.random() < 0.5 or len(self.files) >= FILES_MAX:
                steps.append(lambda: Step(f"delete snapshot {old}", lambda: self.delete_snapshot(old)))
            else:
                steps.append(lambda: self.restore(old, rng.choice(list(snapshots[old].files)), target))
        return rng.choice(steps)()
