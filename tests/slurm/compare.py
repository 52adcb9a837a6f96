#!/usr/bin/env python3
"""Runs commands against Debian's Slurm and against kosfs, and compares stdout and exit codes.

The commands are those in cases.txt, and those that generate.py derives from seeds. The script also checks kosfs's table
of options against Slurm's manual pages.

Needs root and two cores. Slurm is only unpacked, because installing it would start services. Both systems run in
private network, mount and PID namespaces, so nothing outlives this script.
"""

import argparse
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from generate import generate
from options import manual_differences

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PROGRAMS = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve() / "release"
SLURM = PROGRAMS.parent / "slurm"
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
TIMED_OUT = {124, -9}

FUNCTIONS = r"""
await() { until [ -e "$1" ]; do sleep 0.1; done; }
export -f await
job() {
    printf '#!/bin/bash\n%s\n' "${!#}" | sbatch -QW -o out "${@:1:$#-1}"
    local status=$?; cat out; return $status
}
held() { id=$(sbatch --parsable -H "$@" --wrap 'touch started'); }
running() {
    echo 'trap "touch signal-$SLURM_PROCID" USR1; touch up-$SLURM_PROCID
        while :; do [ $(ls up-* | wc -l) != $SLURM_NTASKS ] || touch started; sleep 0.2; done' > task
    id=$(sbatch --parsable "$@" --wrap 'srun sh task; echo $? > new; mv new status'); await started
}
outcome() {
    while [ "$(squeue -h)" ]; do sleep 0.2; done
    scontrol show job $id | grep -oE '\b(JobState|ExitCode)=\S*' | sort
    scontrol show job $id | grep -oE '\b(Command|WorkDir)=\S*' | sed "s|$PWD||; s|/[.]/|/|" | sort -u
    find . -type f ! -name script | sort | while read -r file; do
        echo "$file"; [[ $file = ./report* ]] && cat "$file" || sort -u "$file"
    done | sed -E "/^[.]/s/([/-])$id([-_.])/\1ID\2/"
}
"""
EMPTY_QUEUE = 'scancel -u root; while [ "$(squeue -h)" ]; do sleep 0.2; done'
AWAIT_NODES = 'until [ "$(sinfo -h -p kos -t idle -o %D)" = $NODES ]; do sleep 0.2; done'

SLURM_CONF = """
ClusterName=kos
SlurmctldHost=localhost(127.0.0.1)
SlurmUser=root
AuthInfo=socket={dir}/munge.socket
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_min_interval=0,sched_interval=1
SlurmdParameters=config_overrides
StateSaveLocation={dir}
SlurmdSpoolDir={dir}/%n
SlurmctldPidFile={dir}/slurmctld.pid
SlurmdPidFile={dir}/%n.pid
{nodes}
PartitionName=kos Nodes=ALL Default=YES
PartitionName=gpu Nodes=ALL
"""


@dataclass
class System:
    """A running scheduler: the directory for its jobs' files, and the environment of its commands."""

    work: Path
    environment: dict[str, str]

    def run(self, command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["timeout", "-k5", "60", "bash", "-c", FUNCTIONS + command],
            cwd=tempfile.mkdtemp(dir=self.work),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def require(self, command: str) -> None:
        result = self.run(command)
        if result.returncode:
            sys.exit(f"{command}: status {result.returncode}\n{result.stderr}")

    def run_case(self, command: str) -> subprocess.CompletedProcess[str]:
        result = self.run(command)
        self.require(EMPTY_QUEUE)
        return result


def start_slurm(directory: Path, nodes: int) -> System:
    directory.mkdir()
    shape = f"NodeHostname=localhost NodeAddr=127.0.0.1 CPUs={2 // nodes} RealMemory=1000"
    lines = "\n".join(f"NodeName=n{node} Port={17000 + node} {shape}" for node in range(1, nodes + 1))
    (directory / "slurm.conf").write_text(SLURM_CONF.format(dir=directory, nodes=lines))
    slurm = System(directory, {"PATH": SYSTEM_PATH, "SLURM_CONF": f"{directory}/slurm.conf"})
    files = " ".join(f"--{kind}-file={directory}/munge.{kind}" for kind in ("key", "log", "pid", "seed"))
    slurm.require(f"mungekey -k {directory}/munge.key && munged -f -S {directory}/munge.socket {files}")
    daemons = "slurmctld-wlm && for n in $(seq $NODES); do slurmd-wlm -N n$n; done"
    slurm.require(f"NODES={nodes}; {daemons} && {AWAIT_NODES}")
    return slurm


def start_kosfs(directory: Path, nodes: int) -> System:
    mount = directory / "mount"
    mount.mkdir(parents=True)
    environment = {"PATH": f"{mount}/bin:{PROGRAMS}:{SYSTEM_PATH}", "KOS_MOUNT": str(mount), "KOS_CONFIG": os.devnull}
    cores = ",".join(map(str, sorted(os.sched_getaffinity(0))[:2]))
    up = f"taskset -c {cores} kos up --state {directory}/state --agents {nodes} --tier-ram 128M"
    System(directory, environment).require(f"NODES={nodes}; {up} && {AWAIT_NODES}")
    return System(mount / "mem", environment)


def read_cases() -> dict[str, bool]:
    """Returns each command, and whether the manual documents that its results differ."""
    cases: dict[str, bool] = {}
    for line in (HERE / "cases.txt").read_text().splitlines():
        if line.startswith("!= "):
            if line[3:] not in (ROOT / "docs/guides/slurm.md").read_text():
                sys.exit(f"docs/guides/slurm.md does not mention this difference: {line[3:]}")
            cases[next(reversed(cases))] = True
        elif line and not line.startswith("#"):
            cases[line] = False
    return cases


def compare(directory: Path, nodes: int, arguments: argparse.Namespace) -> bool:
    cases = {} if arguments.only_generated else read_cases()
    cases = {command: differs for command, differs in cases.items() if ("-N2" in command) == (nodes == 2)}
    seeds = {generate(seed, nodes): seed for seed in range(arguments.seed, arguments.seed + arguments.count)}
    cases |= dict.fromkeys(seeds, False)
    cases = {command: differs for command, differs in cases.items() if arguments.text in command}
    subprocess.run(["mount", "-t", "overlay", "-o", f"lowerdir=/usr:{SLURM}/usr", "slurm", "/usr"], check=True)
    # Slurm resolves addresses only if the machine has one besides 127.0.0.1.
    network = "hostname localhost; ip link set lo up; ip addr add 127.0.0.2/8 dev lo"
    System(directory, {"PATH": SYSTEM_PATH}).require(network)
    systems = [start_slurm(directory / "slurm", nodes), start_kosfs(directory / "kosfs", nodes)]
    failures = 0
    with ThreadPoolExecutor() as pool:
        for command, is_documented in cases.items():
            slurm, kosfs = pool.map(System.run_case, systems, [command] * 2)
            differs = (slurm.returncode, slurm.stdout) != (kosfs.returncode, kosfs.stdout)
            is_valid = command not in seeds or "JobState" in slurm.stdout
            if differs != is_documented or not is_valid or {slurm.returncode, kosfs.returncode} & TIMED_OUT:
                failures += 1
                origin = f" (--seed {seeds[command]} --count 1)" if command in seeds else ""
                print(f"UNEXPECTED{origin}: {command}")
                for name, result in (("Slurm", slurm), ("kosfs", kosfs)):
                    print(f"  {name}: status {result.returncode}, {result.stdout!r}, {result.stderr!r}", flush=True)
    System(directory, systems[1].environment).require(f"kos down --state {directory}/kosfs/state")
    print(f"{len(cases)} cases, {sum(cases.values())} documented differences, {failures} unexpected results")
    return not failures


def compare_in_namespaces(nodes: int) -> int:
    with tempfile.TemporaryDirectory(prefix="kosfs-slurm.", dir="/var/tmp") as directory:
        # A shell is the namespace's init process, because the daemons need a parent that reaps them.
        init = ["bash", "-c", '"$@"; exit', "-"]
        unshare = ["unshare", "--net", "--uts", "--pid", "--kill-child", "--mount-proc", *init]
        environment = {**os.environ, "COMPARE_DIR": directory, "COMPARE_NODES": str(nodes)}
        return subprocess.call([*unshare, sys.executable, *sys.argv], env=environment)


def unpack_slurm() -> None:
    if not (SLURM / "usr/sbin/slurmstepd").is_symlink():
        architecture = subprocess.check_output(["dpkg", "--print-architecture"], text=True).strip()
        packages = ["slurmctld", "slurmd", "slurm-client", "munge"]
        subprocess.run([ROOT / "tools/debian-unpack.sh", architecture, SLURM, "all", *packages], check=True)
        (SLURM / "usr/sbin/slurmstepd").symlink_to("slurmstepd-wlm")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("text", nargs="?", default="", help="run only the cases that contain this text")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=0, help="the number of seeds, each of which gives two cases")
    parser.add_argument("--only-generated", action="store_true", help="skip cases.txt")
    arguments = parser.parse_args()
    if directory := os.environ.get("COMPARE_DIR"):
        return 0 if compare(Path(directory), int(os.environ["COMPARE_NODES"]), arguments) else 1
    unpack_slurm()
    if differences := manual_differences(SLURM / "usr/share/man/man1"):
        sys.exit(f"slurm_options.txt differs from Slurm's manual pages: {', '.join(differences)}")
    return max(abs(compare_in_namespaces(nodes)) for nodes in (1, 2))


if __name__ == "__main__":
    sys.exit(main())
