#!/usr/bin/env python3
"""Loads and saves a Llama model with random weights on one NVIDIA GPU, with kosfs.gpu and with its peers.

It starts a temporary node, so it needs root. It also needs PyTorch, transformers and accelerate, and it measures
InstantTensor if that is installed. The node's disk and the peers' files are in tmpfs, so no disk limits a result.
"""

import argparse
import gc
import importlib.util
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as checkpoint
import transformers
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "python"))
from kosfs import gpu  # noqa: E402

ROUNDS = 3
WAIT_SECONDS_MAX = 120


def checksums(tensors: Mapping[str, Any]) -> dict[str, int]:
    return {name: int(tensor.view(torch.int16).sum()) for name, tensor in tensors.items()}


def report(what: str, times: list[float], size: int) -> None:
    median = statistics.median(times)
    spread = f"{min(times) * 1e3:.0f} to {max(times) * 1e3:.0f}"
    print(f"| {what} | {median * 1e3:.0f} | {spread} | {size / median / 1e9:.1f} |", flush=True)


def wait_for(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.05)


def instant_tensor(directory: Path) -> dict[str, Any]:
    import instanttensor

    paths = sorted(map(str, directory.glob("*.safetensors")))
    with instanttensor.safe_open(paths, framework="pt", device=0) as files:
        return {name: tensor.clone() for name, tensor in files.tensors()}


class Benchmark:
    def __init__(self, kos: Path, root: Path, layers: int) -> None:
        self.kos = kos
        self.root = root
        self.mount = root / "kos"
        self.original = root / "model"
        self.model = self.mount / "mem/model"
        sizes = {"hidden_size": 4096, "intermediate_size": 14336, "num_key_value_heads": 8, "vocab_size": 128256}
        with torch.device("cuda"):
            config = transformers.LlamaConfig(num_hidden_layers=layers, **sizes)
            model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
        model.save_pretrained(self.original, max_shard_size="2500MB")
        self.state = model.state_dict()
        self.expected = checksums(self.state)
        self.size = sum(tensor.nbytes for tensor in self.state.values())

    def run(self, *words: str | Path) -> None:
        subprocess.run([self.kos, *words], check=True, stdout=subprocess.DEVNULL, timeout=WAIT_SECONDS_MAX)

    def load(
        self, what: str, loader: Callable[[], Mapping[str, Any]], prepare: Callable[[], object] = gc.collect
    ) -> None:
        times = []
        for _ in range(ROUNDS):
            gc.collect()
            torch.cuda.empty_cache()
            prepare()
            began = time.monotonic()
            tensors = loader()
            torch.cuda.synchronize()
            times.append(time.monotonic() - began)
            if checksums(tensors) != self.expected:
                raise ValueError(f"{what}: the weights are wrong")
            del tensors
        report(what, times, self.size)

    def evict(self) -> None:
        """Empties the GPU memory tier, and stops the helper process."""
        node = next((self.mount / "nodes").iterdir())
        for command in ("drain-gpu", "undrain-gpu"):
            for device in Path("/dev").glob("nvidia[0-9]*"):
                (node / "ctl").write_text(f"{command} {device.name.removeprefix('nvidia')}")
        time.sleep(1)

    def evict_and_start_helper(self) -> None:
        self.evict()
        gpu.take(self.model / "config.json")

    def restart_daemon(self) -> None:
        def daemon() -> int:
            return int(json.loads((self.root / "state/run.json").read_text())["pid"])

        killed = daemon()
        os.kill(killed, signal.SIGKILL)
        wait_for("the next daemon", lambda: daemon() != killed)
        os.statvfs(self.mount)

    def loads(self) -> None:
        pinned = torch.empty(1 << 30, dtype=torch.uint8, pin_memory=True)
        target = pinned.cuda()
        times = []
        for _ in range(ROUNDS):
            began = time.monotonic()
            target.copy_(pinned)
            times.append((time.monotonic() - began) * self.size / pinned.nbytes)
        report("copy from pinned memory", times, self.size)
        plain = partial(transformers.LlamaForCausalLM.from_pretrained, self.original, device_map="cuda")
        self.load("transformers' from_pretrained from tmpfs", lambda: plain().state_dict())
        if importlib.util.find_spec("instanttensor"):
            self.load("InstantTensor from tmpfs", partial(instant_tensor, self.original))
        shutil.copytree(self.original, self.model)
        self.run("seal", "-r", self.model)
        self.run("warm", self.model)
        tensors = partial(gpu.tensors, self.model)
        self.load("tensors: first load", tensors, self.evict)
        self.load("tensors: first load, with a running helper", tensors, self.evict_and_start_helper)
        self.load("tensors: in GPU memory", tensors)
        self.load("tensors: in GPU memory, private", partial(tensors, private=True))
        self.load("from_pretrained: in GPU memory", lambda: gpu.from_pretrained(self.model).state_dict())
        self.load("from_pretrained: first load", lambda: gpu.from_pretrained(self.model).state_dict(), self.evict)
        self.load("tensors: in GPU memory, after a restart of the daemon", tensors, self.restart_daemon)
        self.evict()
        shutil.rmtree(self.model)

    def save(self, what: str, start: Callable[[Path], Callable[[], object]], parent: Path) -> None:
        """`start` returns when training could go on, and its result waits until the checkpoint is written."""
        pauses = []
        totals = []
        for _ in range(ROUNDS):
            directory = Path(tempfile.mkdtemp(dir=parent))
            began = time.monotonic()
            finish = start(directory)
            pauses.append(time.monotonic() - began)
            finish()
            totals.append(time.monotonic() - began)
            shutil.rmtree(directory)
        report(f"{what}: first pause", pauses[:1], self.size)
        report(f"{what}: later pauses", pauses[1:], self.size)
        report(f"{what}: until written", totals[1:], self.size)

    def saves(self) -> None:
        options = StagingOptions(use_pinned_memory=True, use_shared_memory=True, use_non_blocking_copy=True)
        stager = DefaultStager(options)

        def pytorch(directory: Path) -> Callable[[], object]:
            writer = checkpoint.FileSystemWriter(directory, thread_count=8)
            response = checkpoint.async_save(self.state, storage_writer=writer, async_stager=stager, no_dist=True)
            response.staging_completion.result()
            return lambda: response.upload_completion.result()

        def kosfs(directory: Path) -> Callable[[], object]:
            saving = gpu.save(self.state, directory / "model.safetensors")
            return lambda: saving.result()

        self.save("save", kosfs, self.mount / "mem")
        torch.cuda.empty_cache()
        ballast = torch.empty(torch.cuda.mem_get_info()[0] - self.size, dtype=torch.uint8, device="cuda")
        self.save("save with a full GPU", kosfs, self.mount / "mem")
        del ballast
        gpu.staging.spare.clear()
        self.save("PyTorch's pinned async_save to tmpfs", pytorch, self.root)
        stager.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kos", type=Path, help="the program kos")
    parser.add_argument("--layers", type=int, default=16, help="16 layers take 9.1 GB, and need 80 GB of RAM")
    options = parser.parse_args()
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory(prefix="kosfs-gpu-") as root:
        subprocess.run(["mount", "-t", "tmpfs", "-o", "size=90%", "kosfs-bench", root], check=True)
        os.environ.update(KOS_CONFIG=os.devnull, KOS_STATE=f"{root}/state", KOS_MOUNT=f"{root}/kos")
        try:
            benchmark = Benchmark(options.kos, Path(root), options.layers)
            benchmark.run("up", "--web=off", f"--tier-ram={3 * benchmark.size}", f"--tier-gpu={2 * benchmark.size}")
            try:
                print(f"| {benchmark.size / 1e9:.1f} GB | median ms | range | GB/s |\n|---|--:|--:|--:|")
                benchmark.loads()
                benchmark.saves()
            finally:
                benchmark.run("down")
        finally:
            subprocess.run(["umount", "--lazy", root], check=True)


if __name__ == "__main__":
    main()
