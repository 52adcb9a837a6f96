"""DLPack on a simulated GPU. tests/tests/jobs/gpu_programs.rs tests the rest of kosfs.gpu."""

import ctypes
import json
import struct
import weakref
from ctypes import byref, c_size_t, c_uint64, c_void_p

import numpy as np
from support import Case

import kosfs
from kosfs import gpu


def describe(capsule: object) -> tuple[object, ...]:
    """Reads a capsule as a consumer would, and returns its device, type, shape and contents."""
    pointer = ctypes.pythonapi.PyCapsule_GetPointer
    pointer.restype = c_void_p
    tensor = ctypes.string_at(pointer(ctypes.py_object(capsule), b"dltensor"), 48)
    data, device_type, device, ndim, code, bits, lanes, lengths, _, offset = struct.unpack("PiiiBBHPPQ", tensor)
    shape = struct.unpack(f"{ndim}q", ctypes.string_at(lengths, 8 * ndim))
    contents = ctypes.create_string_buffer(int(np.prod(shape)) * bits // 8)
    gpu.cuda("cuMemcpyDtoH_v2", contents, c_uint64(data + offset), c_size_t(len(contents)))
    return (device_type, device), (code, bits, lanes), shape, contents.raw


class DLPackTest(Case):
    def test_tensors_have_their_device_type_shape_and_data(self) -> None:
        tensors = [
            ("C64", (5, 64, 1), (1,), b"complex!"),
            ("F32", (2, 32, 1), (2, 1), b"abcdefgh"),
            ("I32", (0, 32, 1), (), b"ijkl"),
            ("BF16", (4, 16, 1), (2,), b"mnop"),
            ("F8_E5M2", (12, 8, 1), (1,), b"q"),
            ("BOOL", (6, 8, 1), (2,), b"\1\0"),
        ]
        header, data = {}, b""
        for name, _, shape, contents in tensors:
            header[name] = {"dtype": name, "shape": shape, "data_offsets": [len(data), len(data + contents)]}
            data += contents
        text, path = json.dumps(header).encode(), self.shared / "model.safetensors"
        path.write_bytes(struct.pack("<Q", len(text)) + text + data)
        kosfs.seal(path)
        found = gpu.tensors(path)
        for name, *expected in tensors:
            self.assertEqual(describe(found[name].__dlpack__(max_version=(1, 0))), ((2, 0), *expected))

    def test_capsule_keeps_the_memory_mapped_until_it_is_dropped(self) -> None:
        buffer = gpu.create(self.shared / "buffer", 5)
        capsule, reference = buffer.__dlpack__(), weakref.ref(buffer)
        with self.assertRaisesRegex((RuntimeError, BufferError), "Unsupported device"):
            np.from_dlpack(buffer)
        del buffer
        self.assertIsNotNone(reference())
        del capsule
        self.assertIsNone(reference())

    def test_export_waits_for_queued_work(self) -> None:
        buffer = gpu.create(self.shared / "buffer", 5)
        stream, target = c_void_p(), ctypes.create_string_buffer(b"words")
        gpu.cuda("cuStreamCreate", byref(stream), 0)
        gpu.cuda("cuMemcpyDtoHAsync_v2", target, c_uint64(buffer.pointer), c_size_t(5), stream)
        buffer.__dlpack__(stream=-1)
        self.assertEqual(target.value, b"words")
        buffer.__dlpack__(stream=1)
        self.assertEqual(target.value, b"")

    def test_copies_are_refused(self) -> None:
        buffer = gpu.create(self.shared / "buffer", 5)
        self.assertRaises(BufferError, buffer.__dlpack__, copy=True)
        self.assertRaises(BufferError, buffer.__dlpack__, dl_device=(1, 0))
