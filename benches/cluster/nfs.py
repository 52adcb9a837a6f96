"""Compares kosfs with one NFS-Ganesha server, which the user-space client libnfs reaches over NFSv3.

Both systems store their files on the host's disk, and make each file durable before the writer continues.
"""

import shutil
from collections import defaultdict
from statistics import median

from small_files import PYTHON
from testbed import HERE, LEADER, LEADER_ADDRESS, READER, WRITER, Options, Testbed, busy_seconds

SCRIPT = "/tmp/nfs_load.py"
TARGETS = {"kosfs": "/kos/mem", "NFS": f"nfs://{LEADER_ADDRESS}/srv"}
START_SERVER = f"""
mkdir -p /var/run /run/rpcbind /var/lib/nfs/ganesha
cat >/tmp/ganesha.conf <<END
NFS_CORE_PARAM {{ Protocols = 3; Enable_NLM = false; Enable_RQUOTA = false; }}
NFSV4 {{ Graceless = true; }}
EXPORT {{ Export_Id = 1; Path = /srv; Protocols = 3; Access_Type = RW; Squash = None; FSAL {{ Name = VFS; }} }}
END
rpcbind
ln -s /run/rpcbind.sock /var/run
ganesha.nfsd -f /tmp/ganesha.conf -L /tmp/ganesha.log -p /run/ganesha.pid
timeout 60 sh -c 'until nfs-ls {TARGETS["NFS"]}; do sleep 1; done' || {{ tail /tmp/ganesha.log >&2; exit 1; }}
"""
TITLES = {
    "write-large": "Write and `fsync` four large files (MB/s)",
    "read-large": "First read of four large files (MB/s)",
    "write-small": "Write and `fsync` files of 10 kB (files/s)",
    "read-small": "First read of files of 10 kB (files/s)",
    "remove-small": "Delete files (files/s)",
}


def run(testbed: Testbed, options: Options) -> None:
    testbed.on(LEADER, "sh", "-ec", START_SERVER)
    testbed.start_cluster(memory_tier_mib=512)
    for machine in WRITER, READER:
        shutil.copy(HERE / "nfs_load.py", testbed.host_path(machine, SCRIPT))
    speeds, costs = defaultdict(list), defaultdict(list)
    for system, target in list(TARGETS.items()) * options.rounds:
        for workload in *TITLES, "remove-large":
            machine, before = READER if workload.startswith("read") else WRITER, busy_seconds()
            amount, seconds = map(float, testbed.on(machine, PYTHON, SCRIPT, target, options.scale, workload).split())
            speeds[system, workload].append(amount / seconds)
            costs[system, workload].append(busy_seconds() - before)
    testbed.check_leader()
    print("| Workload | kosfs | NFS | Ratio |\n|---|--:|--:|--:|")
    for workload, title in TITLES.items():
        cells = (f"{median(speeds[name, workload]):,.0f} ({median(costs[name, workload]):.1f})" for name in TARGETS)
        ratio = median(speeds["kosfs", workload]) / median(speeds["NFS", workload])
        print(f"| {title} | {' | '.join(cells)} | {ratio:.2f} |")
    print("\nIn parentheses: the CPU-seconds of all machines.")
