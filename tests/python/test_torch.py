"""kosfs.gpu with PyTorch. The simulated GPU's memory is ordinary memory, so PyTorch can use it on the CPU."""

import ctypes
import json
import struct
from typing import Any
from unittest import mock

import torch
from support import Case

import kosfs
from kosfs import gpu


def as_cpu_tensor(array: gpu.Array, device: str) -> object:
    """Replaces torch.as_tensor. As on a GPU, the tensor's storage starts at the array's address."""
    assert device == "cuda:0"
    interface = array.__cuda_array_interface__
    if interface["shape"] == (0,):
        return torch.empty(0, dtype=torch.uint8)
    memory: Any = (ctypes.c_uint8 * interface["shape"][0]).from_address(interface["data"][0])
    memory.owner = array
    return torch.frombuffer(memory, dtype=torch.uint8)


class TorchTest(Case):
    def test_tensors_are_used_in_place_whatever_the_length_of_the_header(self) -> None:
        tensors = [
            ("F32", [2, 1], struct.pack("2f", 1, 2), torch.float32, [[1], [2]]),
            ("I64", [], struct.pack("q", -3), torch.int64, -3),
            ("BF16", [1], b"\x80\x40", torch.bfloat16, [4]),
            ("BOOL", [1], b"\1", torch.bool, [True]),
            ("I32", [1], struct.pack("i", 5), torch.int32, [5]),  # The file itself misaligns this tensor.
            ("F16", [0, 3], b"", torch.float16, []),
        ]
        header, data = {}, b""
        for name, shape, contents, _, _ in tensors:
            header[name] = {"dtype": name, "shape": shape, "data_offsets": [len(data), len(data + contents)]}
            data += contents
        for length in (1024, 1027):
            path = self.shared / str(length)
            path.write_bytes(struct.pack("<Q", length) + json.dumps(header).encode().ljust(length) + data)
            kosfs.seal(path)
            with mock.patch("torch.as_tensor", as_cpu_tensor):
                found = gpu.tensors(path)
            for name, shape, _, dtype, values in tensors:
                tensor = found[name]
                self.assertEqual((tensor.dtype, list(tensor.shape), tensor.tolist()), (dtype, shape, values))
            self.assertEqual([found[name].data_ptr() % 256 for name in ("F32", "I64", "BF16")], [0, 8, 16])
            self.assertEqual(found["I32"].data_ptr() % 4, 0)
