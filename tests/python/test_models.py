"""Real transformers models and checkpoints through kosfs.gpu, on a real GPU or on the simulated one.

The simulated GPU's memory is ordinary memory, so PyTorch uses it on the CPU. A write to a sealed file's copy then
ends the process with SIGSEGV.
"""

import ctypes
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import unittest
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

import safetensors.torch
import torch
import transformers

import kosfs
from kosfs import gpu
from kosfs.jobs import MOUNT

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
SIZES = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
SIZES |= {"num_key_value_heads": 2, "vocab_size": 1001}
KILLED_WHILE_SAVING = """import os, sys, test_models, torch
from kosfs import gpu
gpu.save({"x": torch.arange(1 << 22, device=test_models.DEVICE)}, sys.argv[1])
os.kill(os.getpid(), 9)
"""


def as_cpu_tensor(array: gpu.Array) -> object:
    interface = array.__cuda_array_interface__
    memory: Any = (ctypes.c_uint8 * interface["shape"][0]).from_address(interface["data"][0])
    memory.owner = array
    return torch.frombuffer(memory, dtype=torch.uint8)


if DEVICE == "cpu":
    mock.patch.object(gpu, "as_tensor", as_cpu_tensor).start()
    mock.patch.object(gpu, "devices_of", lambda _: [0]).start()
transformers.logging.disable_progress_bar()


class GpuCase(unittest.TestCase):
    def setUp(self) -> None:
        self.dir = Path(tempfile.mkdtemp(dir=MOUNT / "mem"))
        self.addCleanup(shutil.rmtree, self.dir)

    def seal_all(self) -> None:
        for file in self.dir.glob("*.safetensors"):
            kosfs.seal(file)


class ModelTest(GpuCase):
    def store(self, config: object, dtype: object = torch.bfloat16, shard_bytes: int = 1 << 30) -> None:
        torch.manual_seed(1)
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=dtype)
        model.generation_config.max_new_tokens = 3
        model.save_pretrained(self.dir, max_shard_size=shard_bytes)
        self.seal_all()

    def check(self, copied: str = "none") -> None:
        """Compares the model with one from transformers. Only parameters with `copied` in their name may be copies."""
        expected = transformers.AutoModelForCausalLM.from_pretrained(self.dir, device_map=DEVICE)
        with mock.patch.object(gpu, "as_tensor", wraps=gpu.as_tensor) as mapping:
            model = gpu.from_pretrained(self.dir)
        shared = {call.args[0].__cuda_array_interface__["data"][0] for call in mapping.call_args_list}
        for name, parameter in model.named_parameters():
            self.assertEqual(parameter.data_ptr() in shared, copied not in name, name)
            self.assertFalse(parameter.requires_grad, name)
        ids = torch.arange(1, 9, device=DEVICE)[None]
        self.assertTrue(torch.equal(model(ids).logits, expected(ids).logits))
        self.assertEqual(model.generate(ids).tolist(), expected.generate(ids).tolist())

    def test_sharded_bfloat16_model_with_tied_weights_is_not_copied(self) -> None:
        self.store(transformers.LlamaConfig(**SIZES, tie_word_embeddings=True), shard_bytes=60_000)
        self.assertGreater(len(list(self.dir.glob("*.safetensors"))), 2)
        self.check()

    def test_float32_model_in_one_file_is_not_copied(self) -> None:
        self.store(transformers.GPT2Config(n_embd=32, n_layer=2, n_head=2), torch.float32)
        self.check()

    def test_mixture_of_experts_copies_only_the_experts_that_transformers_merges(self) -> None:
        self.store(transformers.MixtralConfig(**SIZES, num_local_experts=4))
        self.check(copied="experts")

    def test_private_model_trains_without_changing_the_shared_one(self) -> None:
        self.store(transformers.LlamaConfig(**SIZES))
        model = gpu.from_pretrained(self.dir, private=True)
        ids = torch.arange(8, device=DEVICE)[None]
        model(ids, labels=ids).loss.backward()
        torch.optim.SGD(model.parameters(), lr=1).step()
        self.assertFalse(torch.equal(model.lm_head.weight, gpu.from_pretrained(self.dir).lm_head.weight))
        self.check()

    def test_shared_model_in_training_mode_updates_its_own_statistics(self) -> None:
        config = transformers.ResNetConfig(embedding_size=8, hidden_sizes=[8], depths=[1], layer_type="basic")
        transformers.ResNetModel(config).save_pretrained(self.dir)
        self.seal_all()
        model = gpu.from_pretrained(self.dir).train()
        model(torch.ones(2, 3, 16, 16, device=DEVICE))
        name = "embedder.embedder.normalization.num_batches_tracked"
        self.assertEqual((model.state_dict()[name].item(), gpu.tensors(self.dir)[name].item()), (1, 0))

    def test_options_reach_the_model_and_its_configuration(self) -> None:
        self.store(transformers.LlamaConfig(**SIZES))
        model = gpu.from_pretrained(self.dir, dtype=torch.float32, attn_implementation="eager", use_cache=False)
        found = model.lm_head.weight.dtype, model.config._attn_implementation, model.config.use_cache
        self.assertEqual(found, (torch.float32, "eager", False))
        self.assertRaises(TypeError, gpu.from_pretrained, self.dir, no_such_option=1)
        self.assertIsInstance(gpu.from_pretrained(self.dir, model_class=transformers.LlamaModel).norm, torch.nn.Module)

    def test_index_that_lists_a_missing_tensor_is_refused(self) -> None:
        self.store(transformers.LlamaConfig(**SIZES), shard_bytes=60_000)
        path = self.dir / "model.safetensors.index.json"
        index = json.loads(path.read_text())
        index["weight_map"]["extra"] = index["weight_map"]["lm_head.weight"]
        path.write_text(json.dumps(index))
        self.assertRaisesRegex(ValueError, "lacks extra", gpu.from_pretrained, self.dir)

    def test_weights_after_small_scales_are_aligned_without_a_copy(self) -> None:
        state = {"scale": torch.ones(()), "weight": torch.ones(64, 64, dtype=torch.bfloat16)}
        safetensors.torch.save_file(state, self.dir / "model.safetensors")
        self.seal_all()
        with mock.patch.object(gpu, "as_tensor", wraps=gpu.as_tensor) as mapping:
            found = gpu.tensors(self.dir)
        self.assertEqual([tensor.data_ptr() % 16 for tensor in found.values()], [0, 0])
        self.assertEqual(found["weight"].data_ptr(), mapping.call_args.args[0].__cuda_array_interface__["data"][0])

    def test_damaged_files_are_refused_with_the_cause(self) -> None:
        whole = safetensors.torch.save({"x": torch.ones(4)})
        for number, (contents, cause) in enumerate(
            [
                (b"", "not a safetensors file"),
                (b"PK\3\4 as from torch.save", "not a safetensors file"),
                (b"version https://git-lfs.github.com/spec/v1\n", "Git LFS pointer"),
                (whole[:20], "ends within its header"),
                (whole[:-1], "truncated: the data of x"),
                (whole.replace(b"{", b"[", 1), "invalid safetensors header"),
                (whole.replace(b"shape", b"shade"), "invalid safetensors header"),
                (whole.replace(b"F32", b"F31"), "of type F31"),
                (whole.replace(b"[4]", b"[5]"), "does not match its shape"),
            ]
        ):
            (path := self.dir / str(number)).write_bytes(contents)
            self.assertRaisesRegex(ValueError, f"{path} .*{cause}", gpu.tensors, path)


class SaveTest(GpuCase):
    def assert_stored(self, path: Path, expected: Mapping[str, Any]) -> None:
        found = safetensors.torch.load_file(path)
        self.assertEqual(found.keys(), expected.keys())
        for name, tensor in expected.items():
            self.assertEqual((found[name].dtype, found[name].tolist()), (tensor.dtype, tensor.tolist()), name)

    def save_and_overwrite(self) -> None:
        matrix = torch.randn(33, 7, device=DEVICE)
        state = {"matrix": matrix, "tied": matrix, "transposed": matrix.T, "column": matrix[:1, 3]}
        state |= {"flags": matrix[0] > 0, "step": torch.tensor(5), "empty": matrix[:0], "half": matrix.bfloat16()}
        state |= {"parameter": torch.nn.Parameter(matrix + 1), "large": torch.arange(3 << 20, device=DEVICE).int()}
        expected = {name: tensor.detach().clone() for name, tensor in state.items()}
        future = gpu.save(state, path := self.dir / "état 1.safetensors ", {"step": "5"})
        matrix.zero_()
        state["large"].zero_()
        future.result(60)
        self.assertEqual(list(self.dir.iterdir()), [path])
        self.assert_stored(path, expected)
        with safetensors.safe_open(path, "pt") as file:
            self.assertEqual(file.metadata(), {"format": "pt", "step": "5"})
        self.assertTrue(torch.equal(gpu.tensors(path)["large"], expected["large"]))

    def test_checkpoint_through_gpu_memory_has_the_values_at_the_call(self) -> None:
        with mock.patch.object(gpu, "HostMemory", type("Unused", (), {})):
            self.save_and_overwrite()

    def test_checkpoint_without_room_in_the_gpu_reuses_its_ram(self) -> None:
        with mock.patch.object(gpu, "GPU_RESERVE", 1):
            self.save_and_overwrite()
            spare = list(gpu.staging.spare)
            self.save_and_overwrite()
        self.assertEqual((len(spare), gpu.staging.spare), (1, spare))

    def test_later_checkpoint_wins_although_it_is_written_first(self) -> None:
        path = self.dir / "latest.safetensors"
        futures = [gpu.save({"x": torch.zeros(size, device=DEVICE)}, path) for size in (1 << 24, 5, 4, 3, 2, 1)]
        self.assertEqual([future.result(60) for future in futures], [None] * 6)
        self.assert_stored(path, {"x": torch.zeros(1)})

    def test_checkpoint_keeps_the_mode_of_the_file_that_it_replaces(self) -> None:
        (path := self.dir / "private.safetensors").touch(0o600)
        gpu.save({"x": torch.zeros(1, device=DEVICE)}, path).result(60)
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)
        self.assert_stored(path, {"x": torch.zeros(1)})

    def test_checkpoint_is_stored_although_the_old_file_vanishes_during_the_call(self) -> None:
        (path := self.dir / "rotated.safetensors").touch()
        exists = os.path.exists

        def check_and_delete(name: str | Path) -> bool:
            found = exists(name)
            if name == path:
                path.unlink()
            return found

        with mock.patch("os.path.exists", check_and_delete):
            future = gpu.save({"x": torch.zeros(1, device=DEVICE)}, path)
        future.result(60)
        self.assert_stored(path, {"x": torch.zeros(1)})

    def test_checkpoint_appears_whole_after_its_program_is_killed(self) -> None:
        path = self.dir / "killed.safetensors"
        command = [sys.executable, "-c", KILLED_WHILE_SAVING, str(path)]
        self.assertEqual(subprocess.run(command, cwd=Path(__file__).parent, check=False).returncode, -signal.SIGKILL)
        deadline = time.monotonic() + 60
        while not path.exists() and time.monotonic() < deadline:
            time.sleep(0.001)
        self.assertTrue(torch.equal(safetensors.torch.load_file(path)["x"], torch.arange(1 << 22)))

    def test_failed_checkpoint_reports_the_cause_and_leaves_no_file(self) -> None:
        with self.assertLogs("kosfs.gpu"):
            future = gpu.save({"x": torch.ones(1, device=DEVICE)}, self.dir / ("x" * 300))
            self.assertRaisesRegex(OSError, "too long", future.result, 60)
        self.assertEqual(os.listdir(self.dir), [])

    def test_invalid_arguments_are_refused_and_change_nothing(self) -> None:
        valid = {"x": torch.ones(1)}
        self.assertRaisesRegex(TypeError, "state is a dict", gpu.save, {"state": valid}, self.dir / "x")
        self.assertRaisesRegex(TypeError, "has no data", gpu.save, {"x": torch.ones(1, device="meta")}, self.dir / "x")
        self.assertRaisesRegex(TypeError, "must be strings", gpu.save, valid, self.dir / "x", {"step": 1})
        self.assertRaises(IsADirectoryError, gpu.save, valid, self.dir)
        self.assertRaises(FileNotFoundError, gpu.save, valid, self.dir / "missing/x")
        self.assertEqual(os.listdir(self.dir), [])
