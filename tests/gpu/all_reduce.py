"""One rank of an all-reduce on GPUs. Checks the sum, and rank 0 prints the throughput."""

import os
import time

import torch
import torch.distributed as dist

ELEMENTS = 64 << 20
ROUNDS = 20

torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
dist.init_process_group("nccl")
tensor = torch.ones(ELEMENTS, device="cuda")
dist.all_reduce(tensor)
if not bool((tensor == dist.get_world_size()).all()):
    raise SystemExit("the sum is wrong")
began = time.monotonic()
for _ in range(ROUNDS):
    dist.all_reduce(tensor)
torch.cuda.synchronize()
if dist.get_rank() == 0:
    print(f"throughput {4 * ELEMENTS * ROUNDS / (time.monotonic() - began) / 1e9:.3f} GB/s", flush=True)
dist.destroy_process_group()
