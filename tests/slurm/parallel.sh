#!/usr/bin/env bash
# Debian's Open MPI and torchrun, as they are, on three machines made of namespaces; and examples/cc there. Takes root.
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
CLUSTER=$(mktemp -d /var/tmp/kosfs-parallel.XXXXXX)
# shellcheck source-path=SCRIPTDIR source=../chaos/machines.sh
. "$here/../chaos/machines.sh"
trap 'set +e; end; rm -rf --one-file-system "$CLUSTER"' EXIT

form 3 --tier-ram 128M
put() { on 1 sh -c "cat > /kos/mem/$1"; }

# sums NAME: the job on the standard input computes the sum 6, and prints it once on each machine.
sums() {
    local said
    put "$1"
    on 1 timeout 300 setpriv --reuid 4321 --regid 4321 --clear-groups env -i PATH=/usr/local/bin:/usr/bin:/bin \
        kos submit --wait "/kos/mem/$1" >/dev/null || { on 1 cat /kos/jobs/by-name/"$1"/{why,stdout,stderr} >&2; return 1; }
    said=$(on 1 kos logs "$1" | grep -o 'machine[0-9] has the sum [0-9]*' | sort | xargs)
    [ "$said" = "$(echo machine{1,2,3}" has the sum 6")" ] || { echo "$1: $said" >&2; return 1; }
    echo "$1: ok"
}

put sum.c <<'C'
#include <mpi.h>
#include <stdio.h>

int main(void) {
    char host[MPI_MAX_PROCESSOR_NAME];
    int number, sum, len;
    MPI_Init(NULL, NULL);
    MPI_Comm_rank(MPI_COMM_WORLD, &number);
    MPI_Get_processor_name(host, &len);
    number++;
    MPI_Allreduce(&number, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    printf("%s has the sum %d\n", host, sum);
    return MPI_Finalize();
}
C
on 1 mpicc -o /kos/mem/sum /kos/mem/sum.c
sums mpirun <<'JOB'
#!/bin/sh
#SBATCH --nodes=3
mpirun /kos/mem/sum
JOB

# Open MPI must start as a single process, without looking for Slurm's process manager.
on 1 sh -c 'kos slurm /tmp/slurm >/dev/null; cd /kos/mem; timeout 300 /tmp/slurm/srun --ntasks=1 ./sum' | grep 'has the sum 1$'

put sum.py <<'PYTHON'
import os
import torch
import torch.distributed

torch.distributed.init_process_group("gloo")
number = torch.tensor(torch.distributed.get_rank() + 1)
torch.distributed.all_reduce(number)
print(f"{os.uname().nodename} has the sum {number.item()}")
PYTHON
# Debian's torchrun 1.13 does not start on Python 3.11 with its own defaults for these two.
sums torchrun <<JOB
command = ["torchrun", "/kos/mem/sum.py"]
env = { PET_REDIRECTS = "2", PET_TEE = "1" }
ranks = 3
cpus = $(($(nproc) > 2 ? $(nproc) : 2))
JOB
sums srun-torchrun <<'JOB'
#!/bin/sh
#SBATCH --nodes=3
PET_REDIRECTS=2 PET_TEE=1 srun torchrun /kos/mem/sum.py
JOB

# Six ranks, of which each pair shares a sandbox. One rank of a pair reports the sum that the other has received.
put pairs.py <<'PYTHON'
import os
import torch
import torch.distributed

torch.distributed.init_process_group("gloo")
number = torch.tensor(1)
torch.distributed.all_reduce(number)
torch.save(number, "/dev/shm/sum-" + os.environ["LOCAL_RANK"])
torch.distributed.barrier()
if os.environ["LOCAL_RANK"] == "0":
    print(f"{os.uname().nodename} has the sum {torch.load('/dev/shm/sum-1').item()}")
PYTHON
sums per-node <<JOB
command = ["/usr/bin/python3", "/kos/mem/pairs.py"]
ranks = 6
per_node = 2
cpus = $(($(nproc) > 2 ? $(nproc) / 2 : 1))
JOB

tar -C "$here/../.." -c examples/cc | on 1 tar -C /srv -x
[ "$(on 1 timeout 900 /srv/examples/cc/run.sh | grep -c PASSED)" = 2 ]
echo "cc: ok"
