"""Compares small-file workloads on kosfs with other distributed filesystems, and with bindfs.

bindfs is a FUSE filesystem that forwards calls to the local disk.
"""

import json
import os
import shutil
import subprocess
import sys
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

import peers
from small_workloads import Sample
from testbed import HERE, LEADER, LEADER_ADDRESS, READER, REPOSITORY, WRITER, Options, Testbed

# Release 0.1.0. A fixed source tree keeps the results of different releases comparable.
SOURCE_COMMIT = "be8417ba"
INPUTS = "/tmp/in"
MOUNT = "/mnt/m"
KOSFS_DIRECTORY = "mem/names"
PEER_CAPACITY_MIB = 8192
# The machines cannot see a virtual environment's directory, so this is the interpreter's real path.
PYTHON = Path(sys.executable).resolve()

# Counts the TCP packets with the PSH flag that go to any node. A short request is one such packet.
PACKET_COUNTER = """
add table inet bench
add counter inet bench sent
add chain inet bench out { type filter hook output priority 0; }
add rule inet bench out tcp dport 7660 tcp flags & psh == psh counter name sent
"""

# The workloads of one round. Each group gets a new mount, so that it starts with empty caches.
GROUPS = [
    (WRITER, ["create", "write", "untar", "copy", "clone", "fsync"]),
    (READER, ["list_tree"]),
    (READER, ["read"]),
    (READER, ["read_shuffled"]),
    (READER, ["imports"]),
    (WRITER, ["remove"]),
]
TITLES = {
    "create": "Create {:,} empty files",
    "write": "Write {:,} files of 1 to 30 kB",
    "untar": "`tar -x`, {:,} files",
    "copy": "`cp -r` of a virtual environment, {:,} files",
    "clone": "`git clone`, {:,} files",
    "remove": "`rm -rf`, {:,} files",
    "fsync": "Append 3 kB and `fsync`, {:,} times (packets per append)",
    "list_tree": "`ls -lR`, {:,} files",
    "read": "Read {:,} files in order",
    "read_shuffled": "Read {:,} files in random order",
    "imports": "Import {:,} Python modules",
}


def git(directory: Path, *arguments: str | Path) -> None:
    subprocess.run(["git", "-C", directory, *arguments], check=True)


def source_commit() -> str:
    command = ["git", "-C", str(REPOSITORY), "cat-file", "-e", SOURCE_COMMIT]
    if subprocess.run(command, check=False, capture_output=True).returncode == 0:
        return SOURCE_COMMIT
    print("This clone lacks release 0.1.0, so the source tree is that of HEAD.\n")
    return "HEAD"


def prepare_inputs(testbed: Testbed) -> None:
    """Gives the writer and the reader a tar archive, a git repository, a virtual environment and the workloads."""
    inputs, commit = testbed.host_path(WRITER, INPUTS), source_commit()
    inputs.mkdir()
    git(REPOSITORY, "archive", "-o", inputs / "tree.tar", commit)
    git(inputs, "init", "-q", "--bare", "--initial-branch=main", "repo.git")
    git(inputs / "repo.git", "config", "receive.shallowUpdate", "true")
    git(REPOSITORY, "push", "-q", inputs / "repo.git", f"{commit}:refs/heads/main")
    subprocess.run([PYTHON, "-m", "venv", "--without-pip", inputs / "venv"], check=True)
    # SOURCE_DATE_EPOCH makes Python validate bytecode by hash, so the bytecode stays valid when it is copied.
    subprocess.run(
        [inputs / "venv/bin/python", "-m", "ensurepip"],
        env=os.environ | {"SOURCE_DATE_EPOCH": "1"},
        stdout=subprocess.DEVNULL,
        check=True,
    )
    shutil.copy(HERE / "small_workloads.py", inputs)
    subprocess.run(["cp", "-al", inputs, testbed.host_path(READER, INPUTS)], check=True)


def measure(
    testbed: Testbed, system: str, machine: int, directory: str, scale: float, workloads: list[str]
) -> list[Sample]:
    """Runs workloads in a directory of a new mount."""
    with ExitStack() as cleanup:
        if system == "kosfs":
            directory = f"{KOSFS_DIRECTORY}/{directory}"
            testbed.on(machine, "mount", "-t", "kosfs", LEADER_ADDRESS, MOUNT)
            cleanup.callback(testbed.on, machine, "umount", MOUNT)
        elif system == "bindfs":
            machine = WRITER  # bindfs is local, so only the writer has the files.
            testbed.on(machine, "bindfs", "-o", "big_writes", "/srv/plain", MOUNT)
            cleanup.callback(testbed.on, machine, "umount", MOUNT)
        else:
            cleanup.enter_context(peers.mounted(testbed, system, machine, MOUNT))
        script = f"{INPUTS}/small_workloads.py"
        output = testbed.on(machine, PYTHON, script, system, MOUNT, directory, scale, *workloads)
    return [Sample(*json.loads(line)) for line in output.splitlines()]


def print_table(samples: dict[tuple[str, str], list[Sample]], systems: list[str]) -> None:
    headings = " | ".join(f"{peers.title(system)}, s" for system in systems)
    print(f"| Workload | {headings} | kosfs / bindfs | Packets to the kosfs nodes per file |")
    print("|---|" + "--:|" * (len(systems) + 2))
    for workload, title in TITLES.items():
        own = samples["kosfs", workload]
        seconds = {system: median(sample.seconds for sample in samples[system, workload]) for system in systems}
        cells = " | ".join(f"{value:.3f}" for value in seconds.values())
        packets = median(sample.packets / sample.files for sample in own)
        name = title.format(own[0].files)
        print(f"| {name} | {cells} | {seconds['kosfs'] / seconds['bindfs']:.1f} | {packets:.2f} |")


def run(testbed: Testbed, options: Options) -> None:
    prepare_inputs(testbed)
    testbed.start_cluster(memory_tier_mib=128)
    testbed.on(LEADER, "mkdir", f"/kos/{KOSFS_DIRECTORY}")
    if options.policy:
        name, _, value = options.policy.partition("=")
        testbed.on(LEADER, "setfattr", "-n", f"user.kos.{name}", "-v", value, f"/kos/{KOSFS_DIRECTORY}")
        print(f"The kosfs directory has the policy `{options.policy}`.\n")
    peers.start(testbed, options.peers, PEER_CAPACITY_MIB, in_memory=False)
    systems = ["kosfs", "bindfs", *options.peers]
    for machine in WRITER, READER:
        testbed.on(machine, "mkdir", "-p", MOUNT, "/srv/plain")
        testbed.on(machine, "nft", PACKET_COUNTER)
    samples = defaultdict(list)
    for number in range(1, options.rounds + 1):
        for system in systems:
            for machine, workloads in GROUPS:
                for sample in measure(testbed, system, machine, str(number), options.scale, workloads):
                    samples[system, sample.workload].append(sample)
    testbed.check_leader()
    print_table(samples, systems)
    if options.peers:
        print(f"\n{peers.describe(options.peers)}")
    [snapshot] = measure(testbed, "kosfs", WRITER, "last", options.scale, ["snapshot"])
    print(f"\nA snapshot after writing {snapshot.files:,} files took {snapshot.seconds:.2f} s.")
