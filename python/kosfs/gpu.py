"""Shares models through GPU memory with `from_pretrained`, and stores checkpoints in the background with `save`.

This module must not import the rest of the package, because users also copy it alone, as `kosgpu.py`.
"""

import contextlib
import ctypes
import json
import logging
import math
import mmap
import os
import socket
import sys
import threading
import uuid
import weakref
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from ctypes import byref, c_int, c_size_t, c_uint8, c_uint64, c_void_p
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO, NamedTuple

# Constants from NVIDIA's cuda.h.
POSIX_FILE_DESCRIPTOR, DEVICE, READ, READ_AND_WRITE, PINNED, PORTABLE = 1, 1, 1, 3, 1, 1
MFD_CLOEXEC = 1
# The granularity of shareable GPU memory.
UNIT_BYTES = 2 << 20
# The alignment that GPU libraries require of a tensor.
TENSOR_ALIGNMENT = 16
# A checkpoint is staged in GPU memory only if this share of the GPU's memory then remains free for the program.
GPU_RESERVE = 0.1
# The most checkpoints of one process that are stored at a time. A further `save` waits.
SAVES_MAX = 4
# The most files of a model that are requested at a time.
SHARDS_MAX = 8
# The array interface's name for each safetensors type. Types that it lacks appear as unsigned integers.
KINDS = {"BOOL": "|b1", "U8": "|u1", "I8": "|i1", "F8_E4M3": "|u1", "F8_E5M2": "|u1", "U16": "<u2"}
KINDS |= {"I16": "<i2", "F16": "<f2"}
KINDS |= {"BF16": "<u2", "U32": "<u4", "I32": "<i4", "F32": "<f4", "U64": "<u8", "I64": "<i8", "F64": "<f8"}
KINDS |= {"C64": "<c8"} | dict.fromkeys(["F8_E8M0", "F8_E4M3FNUZ", "F8_E5M2FNUZ", "F4", "F6_E2M3", "F6_E3M2"], "|u1")
# The bits per element of the types that are packed more tightly than bytes.
PACKED_BITS = {"F4": 4, "F6_E2M3": 6, "F6_E3M2": 6}
# The limit that the safetensors format sets.
HEADER_BYTES_MAX = 100_000_000
# PyTorch's type names, where they do not follow the pattern of F32 and float32.
TORCH = {"BOOL": "bool", "BF16": "bfloat16", "F8_E4M3": "float8_e4m3fn", "F8_E5M2": "float8_e5m2"}
TORCH |= {"F8_E8M0": "float8_e8m0fnu", "F8_E4M3FNUZ": "float8_e4m3fnuz", "F8_E5M2FNUZ": "float8_e5m2fnuz"}
TORCH |= {"C64": "complex64", "F4": "float4_e2m1fn_x2", "F6_E2M3": "uint8", "F6_E3M2": "uint8"}
TORCH = {kind: kind.replace("F", "float").replace("I", "int").replace("U", "uint") for kind in KINDS} | TORCH
# Constants from dlpack.h: the device type, and the type codes by array interface letter or by safetensors type.
DLPACK_CUDA = 2
DLPACK_CODES = {"i": 0, "u": 1, "f": 2, "BF16": 4, "c": 5, "b": 6}
DLPACK_CODES |= {"F8_E4M3": 10, "F8_E4M3FNUZ": 11, "F8_E5M2": 12, "F8_E5M2FNUZ": 13, "F8_E8M0": 14}


class Access(ctypes.Structure):
    """CUDA's CUmemAccessDesc: a device's permissions for mapped memory."""

    _fields_ = [("kind", c_int), ("device", c_int), ("flags", c_int)]


class AllocationProperties(ctypes.Structure):
    """CUDA's CUmemAllocationProp."""

    _fields_ = [("kind", c_int), ("handle", c_int), ("place", c_int), ("device", c_int), ("unused", c_uint64 * 2)]


class DLTensorHead(ctypes.Structure):
    """The leading fields of DLPack's DLTensor."""

    _fields_ = [("data", c_void_p), ("device_type", c_int), ("device", c_int), ("ndim", c_int), ("code", c_uint8)]


def cuda(function: str, *args: object) -> None:
    """Call NVIDIA's driver."""
    driver = ctypes.CDLL("libcuda.so.1")
    if error := getattr(driver, function)(*args):
        said = ctypes.c_char_p()
        driver.cuGetErrorString(error, byref(said))
        raise OSError(f"{function}: {(said.value or b'error').decode()} ({error})")


class Array:
    """An array in GPU memory, for libraries that accept `__cuda_array_interface__` or DLPack."""

    device = 0

    def __init__(
        self, pointer: int, shape: Sequence[int], kind: str, of: "Array | None" = None, *, tensor_type: str = ""
    ) -> None:
        """`kind` is the array interface's type. DLPack prefers `tensor_type`, the safetensors type, such as BF16."""
        self.of = of  # The reference keeps the memory mapped.
        if of is not None:
            self.device = of.device
        self.tensor_type = tensor_type
        self.__cuda_array_interface__: dict[str, Any] = {
            "data": (pointer if all(shape) else 0, False),  # PyTorch refuses arrays that are marked read-only.
            "shape": tuple(shape),
            "typestr": kind,
            "version": 3,
        }

    def __dlpack_device__(self) -> tuple[int, int]:
        return DLPACK_CUDA, self.device

    def __dlpack__(
        self,
        *,
        stream: int | None = None,
        max_version: tuple[int, int] | None = None,
        dl_device: tuple[int, int] | None = None,
        copy: bool | None = None,
    ) -> Any:  # noqa: ANN401 (capsules have no public type before Python 3.13)
        """Export the array without copying it. The capsule is unversioned, which every `max_version` allows."""
        import numpy as np

        if copy or dl_device not in (None, self.__dlpack_device__()):
            raise BufferError("kosfs exports GPU memory only in place; import the array first, and then copy it")
        if stream != -1:  # With -1, the consumer asks for no synchronization.
            synchronize(self.device)
        # A capsule's destructor can run during an exception or at exit, when Python callbacks are unsafe. NumPy has a
        # destructor in C, so NumPy builds the capsule. It never reads the address, and keeps `owner` alive.
        kind = self.__cuda_array_interface__["typestr"]
        interface = self.__cuda_array_interface__ | {"typestr": kind.replace("b", "u")}  # NumPy 1.24 exports no bool.
        address = interface["data"][0]
        interface["data"] = (address or 256, False)  # NumPy refuses the null pointer of an empty array.
        capsule = np.asarray(SimpleNamespace(__array_interface__=interface, owner=self)).__dlpack__()
        prototype = ctypes.PYFUNCTYPE(c_void_p, ctypes.py_object, ctypes.c_char_p)
        tensor = DLTensorHead.from_address(prototype(("PyCapsule_GetPointer", ctypes.pythonapi))(capsule, b"dltensor"))
        tensor.device_type, tensor.device = self.__dlpack_device__()
        tensor.data = address
        tensor.code = DLPACK_CODES.get(self.tensor_type, DLPACK_CODES[kind[1]])
        return capsule


class Connection:
    """A connection to the GPU memory service of the mount that contains `path`."""

    def __init__(self, path: Path) -> None:
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        weakref.finalize(self, self.socket.close)  # The service evicts nothing that a connected client uses.
        self.path = path
        self.socket.connect(service_socket(path))

    def send(self, request: str, *descriptors: int) -> None:
        socket.send_fds(self.socket, [request.encode()], descriptors)

    def receive(self) -> tuple[list[str], list[int]]:
        """Return the words after the first one in the next response, and its descriptors."""
        response, descriptors, _, _ = socket.recv_fds(self.socket, 4096, 1)
        for descriptor in descriptors:
            os.set_inheritable(descriptor, False)
        word, _, rest = (response or b"error the GPU memory service has stopped").decode().partition(" ")
        if word == "error":
            raise OSError(f"{self.path}: {rest}")
        return rest.split(), descriptors


class Memory(Array):
    """The bytes of a file in a GPU's memory, mapped until nothing uses them any more."""

    def __init__(self, path: str | os.PathLike[str], file: BinaryIO, request: str, argument: str, device: int) -> None:
        self.path = Path(path).absolute()
        self.device = device
        self.connection = Connection(self.path)
        self.connection.send(f"{request} {gpu_name(device)} {argument}", file.fileno())
        (mapped, size, state, *offset), [self.descriptor] = self.connection.receive()
        weakref.finalize(self, os.close, self.descriptor)
        self.size = int(size)
        self.is_sealed = state == "sealed"
        handle = c_uint64()
        with primary_context(device):
            cuda("cuMemImportFromShareableHandle", byref(handle), c_void_p(self.descriptor), POSIX_FILE_DESCRIPTOR)
            address = map_memory(handle, int(mapped), device, READ if self.is_sealed else READ_AND_WRITE)
        weakref.finalize(self, unmap, address, int(mapped), device).atexit = False  # The driver ends with the process.
        self.pointer = address + (int(offset[0]) if offset else 0)
        super().__init__(self.pointer, [self.size], "|u1")

    def seal(self) -> None:
        """Store the buffer as a sealed file that all machines can read. No program may write to it afterwards."""
        synchronize(self.device)
        # The service cannot seal the file while this process has it open for writing.
        with open(os.open(self.path, os.O_WRONLY), "wb") as file:
            self.connection.send(f"give {gpu_name(self.device)} {self.size}", file.fileno(), self.descriptor)
        self.connection.receive()
        self.is_sealed = True


class PrivateMemory(Array):
    """New, writable GPU memory. `descriptor` keeps the memory allocated, also in another process."""

    def __init__(self, size: int, device: int) -> None:
        self.size = size
        self.device = device
        mapped = size + -size % UNIT_BYTES
        handle = c_uint64()
        descriptor = c_int()
        properties = AllocationProperties(PINNED, POSIX_FILE_DESCRIPTOR, DEVICE, device)
        with primary_context(device):
            cuda("cuMemCreate", byref(handle), c_size_t(mapped), byref(properties), c_uint64(0))
            cuda("cuMemExportToShareableHandle", byref(descriptor), handle, POSIX_FILE_DESCRIPTOR, c_uint64(0))
            self.descriptor = descriptor.value
            os.set_inheritable(self.descriptor, False)
            weakref.finalize(self, os.close, self.descriptor)
            self.pointer = map_memory(handle, mapped, device, READ_AND_WRITE)
        weakref.finalize(self, unmap, self.pointer, mapped, device).atexit = False
        super().__init__(self.pointer, [size], "|u1")


class HostMemory:
    """New RAM that another process can read through `descriptor`. With a device, it is pinned for fast copies."""

    def __init__(self, size: int, device: int | None) -> None:
        self.size = size
        self.device = device
        # conda's builds of Python lack os.memfd_create.
        self.descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(b"kosfs checkpoint", MFD_CLOEXEC)
        if self.descriptor < 0:
            raise OSError(ctypes.get_errno(), f"memfd_create: {os.strerror(ctypes.get_errno())}")
        weakref.finalize(self, os.close, self.descriptor)
        os.ftruncate(self.descriptor, size)
        self.mapping = mmap.mmap(self.descriptor, size, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        self.mapping.madvise(mmap.MADV_DONTFORK)  # A data loader's workers would keep the memory.
        if device is not None:
            with primary_context(device):
                cuda("cuMemHostRegister_v2", host_address(self.mapping), c_size_t(size), PORTABLE)
            weakref.finalize(self, unpin, self.mapping, device, os.getpid())


def host_address(mapping: mmap.mmap) -> c_void_p:
    return c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(mapping)))


def unpin(mapping: mmap.mmap, device: int, pid: int) -> None:
    if os.getpid() == pid:  # A forked process cannot use CUDA.
        with primary_context(device):
            cuda("cuMemHostUnregister", host_address(mapping))


def gpu_name(device: int) -> str:
    """A GPU's UUID, by which the service knows it."""
    cuda("cuInit", 0)
    name = (ctypes.c_ubyte * 16)()
    cuda("cuDeviceGetUuid", name, device)
    return f"GPU-{uuid.UUID(bytes=bytes(name))}"


@contextlib.contextmanager
def primary_context(device: int) -> Iterator[None]:
    """Use the context that all libraries share on a GPU. A thread that had no context keeps this one."""
    current = c_void_p()
    primary = c_void_p()
    cuda("cuCtxGetCurrent", byref(current))
    cuda("cuDevicePrimaryCtxRetain", byref(primary), device)
    cuda("cuCtxSetCurrent", primary)
    try:
        yield
    finally:
        cuda("cuCtxSetCurrent", current or primary)


def map_memory(handle: c_uint64, size: int, device: int, rights: int) -> int:
    """Map an allocation into this process, release its handle, and return its address."""
    address = c_uint64()
    try:
        cuda("cuMemAddressReserve", byref(address), c_size_t(size), c_size_t(0), c_uint64(0), c_uint64(0))
        cuda("cuMemMap", address, c_size_t(size), c_size_t(0), handle, c_uint64(0))
    finally:
        cuda("cuMemRelease", handle)  # The mapping keeps the allocation.
    cuda("cuMemSetAccess", address, c_size_t(size), byref(Access(DEVICE, device, rights)), c_size_t(1))
    return address.value


def synchronize(device: int) -> None:
    """Wait for this process's work on a GPU. The calling thread may be using another GPU, or none."""
    current = c_void_p()
    current_device = c_int()
    cuda("cuCtxGetCurrent", byref(current))
    if current:  # The program may have created this context itself.
        cuda("cuCtxGetDevice", byref(current_device))
        if current_device.value == device:
            cuda("cuCtxSynchronize")
    with primary_context(device):
        cuda("cuCtxSynchronize")


def unmap(address: int, size: int, device: int) -> None:
    """Unmap memory once no queued work can use it. The memory itself stays as long as a descriptor does."""
    synchronize(device)
    cuda("cuMemUnmap", c_uint64(address), c_size_t(size))
    cuda("cuMemAddressFree", c_uint64(address), c_size_t(size))


def service_socket(path: Path) -> str:
    """The socket of the GPU memory service for the mount that contains `path`."""
    if told := os.environ.get("KOS_GPU_MEMORY"):
        return told
    mount = next(above for above in path.resolve().parents if os.path.ismount(above))
    if not (mount / "sys/gpu-memory").exists():
        raise OSError(f"{path} is not in kosfs")
    if told := (mount / "sys/gpu-memory").read_text().strip():
        return told
    raise OSError(f"{mount}: no GPU memory on this machine: kos up --tier-gpu SIZE")


def private_copy(memory: Memory) -> tuple[PrivateMemory, int]:
    """Return a writable copy of a file's memory, and the file's address in it, which has the same alignment."""
    padding = memory.pointer % 256
    copy = PrivateMemory(padding + memory.size, memory.device)
    with primary_context(memory.device):
        cuda("cuMemcpyDtoD_v2", c_uint64(copy.pointer + padding), c_uint64(memory.pointer), c_size_t(memory.size))
        cuda("cuCtxSynchronize")
    return copy, copy.pointer + padding


def take(path: str | os.PathLike[str], device: int = 0) -> Memory:
    """The bytes of a sealed file, or of a buffer that somebody created, in a GPU's memory."""
    with open(path, "rb") as file:
        return Memory(path, file, "take", "aligned", device)


def create(path: str | os.PathLike[str], size: int, device: int = 0) -> Memory:
    """A new buffer of zeros that several programs take and write, until one calls seal()."""
    with open(path, "xb") as file:
        try:
            return Memory(path, file, "create", str(size), device)
        except BaseException:
            os.unlink(path)
            raise


class Entry(NamedTuple):
    """A tensor in a safetensors file: its type, the shape of its array, and its range in the file."""

    kind: str
    shape: list[int]
    start: int
    end: int


def stored_shape(kind: str, shape: list[int]) -> list[int]:
    """The shape of a tensor's array. A packed type is an array of bytes, which is flat if its rows split a byte."""
    bits = PACKED_BITS.get(kind)
    if bits is None:
        return shape
    if shape and shape[-1] * bits % 8 == 0:
        return [*shape[:-1], shape[-1] * bits // 8]
    return [(math.prod(shape) * bits + 7) // 8]


def read_header(file: BinaryIO) -> dict[str, Entry]:
    """Return the tensors of a safetensors file. Raise ValueError if the file is damaged."""
    size = os.fstat(file.fileno()).st_size
    start = file.read(8)
    length = int.from_bytes(start, "little")
    if start == b"version ":
        raise ValueError(f"{file.name} is a Git LFS pointer: run `git lfs pull`")
    if not 0 < length <= HEADER_BYTES_MAX:
        raise ValueError(f"{file.name} is not a safetensors file")
    if 8 + length > size:
        raise ValueError(f"{file.name} is truncated: it ends within its header")
    entries = {}
    try:
        for name, about in json.loads(file.read(length)).items():
            if name == "__metadata__":
                continue
            first, last = about["data_offsets"]
            if not all(type(number) is int and number >= 0 for number in (first, last, *about["shape"])):
                raise ValueError(f"{name} has an invalid shape or offset")
            if (kind := about["dtype"]) not in KINDS:
                raise ValueError(f"{name} is of type {kind}, which kosfs does not know")
            entries[name] = Entry(kind, stored_shape(kind, about["shape"]), 8 + length + first, 8 + length + last)
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{file.name} has an invalid safetensors header: {error!r}") from error
    for name, (kind, shape, first, last) in entries.items():
        if last > size:
            raise ValueError(f"{file.name} is truncated: the data of {name} is outside the file")
        if last - first != math.prod(shape) * int(KINDS[kind][2:]):
            raise ValueError(f"{file.name} is damaged: the data of {name} does not match its shape")
    return entries


def as_tensor(array: Array) -> Any:  # noqa: ANN401 (PyTorch is optional)
    """A PyTorch tensor that shares the array's memory."""
    return sys.modules["torch"].as_tensor(array, device=f"cuda:{array.device}")


def file_tensors(path: Path, device: int, private: bool) -> dict[str, Any]:
    # The header and the memory come from one descriptor, because another file may take the name at any time.
    with open(path, "rb") as file:
        entries = read_header(file)
        memory = Memory(path, file, "take", "aligned", device)
    torch = sys.modules.get("torch")
    if torch is None:
        whole, pointer = private_copy(memory) if private else (memory, memory.pointer)
        return {
            name: Array(pointer + start, shape, KINDS[kind], whole, tensor_type=kind)
            for name, (kind, shape, start, _) in entries.items()
        }
    found = {}
    for name, (kind, shape, start, end) in entries.items():
        dtype = getattr(torch, TORCH[kind])
        # Import each tensor separately. PyTorch cannot change the type of a slice that starts at an odd offset in
        # the file, even if the slice's address is aligned.
        address = memory.pointer + (start if start < end else 0)
        part = as_tensor(Array(address, [max(end - start, 1)], "|u1", memory))
        if private or address % TENSOR_ALIGNMENT:
            part = part.clone()
        found[name] = part.view(dtype).view(shape) if start < end else part.new_empty(shape, dtype=dtype)
    return found


def tensors(path: str | os.PathLike[str], device: int = 0, *, private: bool = False) -> dict[str, Any]:
    """The tensors of a sealed safetensors file or of a model's directory, by name.

    They are PyTorch tensors if torch is imported, and otherwise Arrays. Only private tensors may be changed.
    """
    path = Path(path)
    index = path / "model.safetensors.index.json"
    if not index.is_file():
        return file_tensors(path / "model.safetensors" if path.is_dir() else path, device, private)
    try:
        files = {name: path / file for name, file in json.loads(index.read_bytes())["weight_map"].items()}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise ValueError(f"{index} is not a valid index: {error!r}") from error
    paths = sorted(set(files.values()))
    with ThreadPoolExecutor(SHARDS_MAX) as pool:
        shards = dict(zip(paths, pool.map(lambda file: file_tensors(file, device, private), paths), strict=True))
    for name, file in files.items():
        if name not in shards[file]:
            raise ValueError(f"{file} lacks {name}, although {index.name} lists it")
    synchronize(device)  # Other threads have queued the copies.
    return {name: shards[file][name] for name, file in files.items()}


def from_pretrained(
    directory: str | os.PathLike[str],
    device: int = 0,
    *,
    private: bool = False,
    model_class: Any = None,  # noqa: ANN401 (transformers is optional)
    **options: Any,  # noqa: ANN401
) -> Any:  # noqa: ANN401
    """A transformers model whose weights are the directory's sealed files in GPU memory.

    Shared weights do not require gradients. With `private`, the model has its own copy, which it can train.
    `model_class` defaults to the architecture in config.json. The other options go to its `from_pretrained`.
    """
    from unittest import mock

    import torch
    import transformers

    directory = Path(directory)
    if not (directory / "config.json").is_file():  # transformers would look for such a name on its hub.
        raise FileNotFoundError(f"{directory} is not a model's directory: it has no config.json")
    config, options = transformers.AutoConfig.from_pretrained(directory, return_unused_kwargs=True, **options)
    options.pop("name_or_path", None)
    model_class = model_class or getattr(transformers, (config.architectures or [""])[0], None)
    is_model = isinstance(model_class, type) and issubclass(model_class, transformers.PreTrainedModel)
    if not is_model:
        raise ValueError(f"{directory}: set model_class to the class of one architecture, such as LlamaForCausalLM")
    if model_class.can_generate() and (directory / "generation_config.json").is_file():
        options.setdefault("generation_config", transformers.GenerationConfig.from_pretrained(directory))
    weights = tensors(directory, device, private=private)
    place = next((weight.device for weight in weights.values()), torch.device("cuda", device))
    # transformers would reserve as much GPU memory as the weights take, although it copies none of them.
    with mock.patch("transformers.modeling_utils.caching_allocator_warmup"):
        model = model_class.from_pretrained(None, config=config, state_dict=weights, device_map=place, **options)
    model.name_or_path = model.config.name_or_path = str(directory)
    if private:
        return model
    for module in model.modules():
        if getattr(module, "track_running_stats", False):  # In training mode, even a forward pass changes these.
            for name, statistic in list(module.named_buffers(recurse=False)):
                setattr(module, name, statistic.clone())
    return model.requires_grad_(False)


def plan_file(state: Mapping[str, Any], metadata: Mapping[str, str]) -> tuple[bytes, dict[str, int], int]:
    """Return the header of a safetensors file, the offset of each tensor in that file, and the file's size."""
    import torch

    kinds = {f"torch.{name}": kind for kind, name in TORCH.items() if not kind.startswith("F6")}
    if not all(isinstance(text, str) for item in metadata.items() for text in item):
        raise TypeError("the keys and values of metadata must be strings")
    for name, tensor in state.items():
        if not isinstance(name, str) or name == "__metadata__":
            raise TypeError(f"{name!r} cannot be the name of a tensor")
        if type(tensor) not in (torch.Tensor, torch.nn.Parameter):
            raise TypeError(f"{name} is a {type(tensor).__name__}, but a safetensors file holds only plain tensors")
        if tensor.layout != torch.strided or tensor.is_meta or str(tensor.dtype) not in kinds:
            raise TypeError(f"{name} is sparse, has no data, or has a type that safetensors lacks")
    header: dict[str, Any] = {"__metadata__": {"format": "pt", **metadata}}
    end = 0
    # The format allows no gaps, so the tensors whose sizes would misalign their successors come last.
    for name in sorted(state, key=lambda name: -math.gcd(state[name].nbytes, 256)):
        tensor = state[name]
        kind = kinds[str(tensor.dtype)]
        shape = [*tensor.shape[:-1], 2 * tensor.shape[-1]] if kind == "F4" else list(tensor.shape)
        header[name] = {"dtype": kind, "shape": shape, "data_offsets": [end, end + tensor.nbytes]}
        end += tensor.nbytes
    text = json.dumps(header).encode()
    text += b" " * (-(8 + len(text)) % 256)
    if len(text) > HEADER_BYTES_MAX:
        raise ValueError(f"the names and metadata take more than the {HEADER_BYTES_MAX} bytes that safetensors allows")
    start = 8 + len(text)
    offsets = {name: start + header[name]["data_offsets"][0] for name in state}
    return len(text).to_bytes(8, "little") + text, offsets, start + end


def devices_of(state: Mapping[str, Any]) -> list[int]:
    return sorted({tensor.device.index for tensor in state.values() if tensor.is_cuda})


class Staging:
    """The memory in which this process's checkpoints wait until they are stored."""

    def __init__(self) -> None:
        self.slots = threading.BoundedSemaphore(SAVES_MAX)
        self.lock = threading.Lock()
        # RAM is kept for the next checkpoint, because pinning it takes far longer than filling it.
        self.spare: list[HostMemory] = []

    def allocate(self, size: int, devices: list[int]) -> PrivateMemory | HostMemory:
        device = devices[0] if devices else None
        if len(devices) == 1:
            free = c_size_t()
            total = c_size_t()
            with primary_context(devices[0]):
                cuda("cuMemGetInfo_v2", byref(free), byref(total))
            if free.value - size >= GPU_RESERVE * total.value:
                return PrivateMemory(size, devices[0])
        with self.lock:
            fitting = [memory for memory in self.spare if memory.size >= size and memory.device == device]
            if fitting:
                self.spare.remove(best := min(fitting, key=lambda memory: memory.size))
                return best
            self.spare.clear()
        return HostMemory(size + -size % UNIT_BYTES, device)

    def release(self, memory: HostMemory | None) -> None:
        with self.lock:
            self.spare += [memory] if memory else []
        self.slots.release()


staging = Staging()
os.register_at_fork(after_in_child=lambda: Staging.__init__(staging))


def fill(memory: PrivateMemory | HostMemory, header: bytes, offsets: dict[str, int], state: Mapping[str, Any]) -> None:
    """Copy a safetensors file's header and tensors into memory, and wait for the copies."""
    import torch

    whole = torch.frombuffer(memory.mapping, dtype=torch.uint8) if isinstance(memory, HostMemory) else as_tensor(memory)
    whole[: len(header)].copy_(torch.frombuffer(bytearray(header), dtype=torch.uint8))
    for name, offset in offsets.items():
        tensor = state[name].detach().resolve_conj().resolve_neg().contiguous()
        if tensor.numel():
            source = tensor.as_strided([tensor.numel()], [1]).view(torch.uint8)
            whole[offset : offset + tensor.nbytes].copy_(source, non_blocking=True)
    for device in devices_of(state):
        synchronize(device)


def start_storing(connection: Connection, memory: PrivateMemory | HostMemory, size: int) -> None:
    """Ask the service to store memory at the connection's path. Afterwards, the service needs nothing from us."""
    path = connection.path
    temporary = path.with_name(f".kos-save-{uuid.uuid4().hex}")
    place = "ram" if isinstance(memory, HostMemory) else gpu_name(memory.device)
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
    try:
        with open(temporary, "xb") as file:
            if os.path.exists(path):  # A private checkpoint stays private when it is replaced.
                with contextlib.suppress(FileNotFoundError):  # Another program may be deleting old checkpoints.
                    os.fchmod(file.fileno(), path.stat().st_mode & 0o777)
            request = f"store {place} {size} {temporary.name} {path.name}/"
            connection.send(request, file.fileno(), directory, memory.descriptor)
        connection.receive()
    except Exception:
        temporary.unlink(missing_ok=True)
        raise
    finally:
        os.close(directory)


def finish_storing(connection: Connection, memory: HostMemory | None, future: "Future[None]") -> None:
    try:
        connection.receive()
    except OSError as error:
        # The program may never look at the future. The memory is not reused, because it may still be read.
        logging.getLogger("kosfs.gpu").error("the checkpoint was not stored: %s", error)
        staging.release(None)
        future.set_exception(error)
    else:
        staging.release(memory)
        future.set_result(None)


def save(
    state: Mapping[str, Any], path: str | os.PathLike[str], metadata: Mapping[str, str] | None = None
) -> "Future[None]":
    """Copy PyTorch tensors, and store the copy as a sealed safetensors file in the background.

    The program may change the tensors or exit as soon as this returns. The future is done when the file is synced.
    """
    header, offsets, size = plan_file(state, metadata or {})
    path = Path(path).absolute()
    if os.path.isdir(path):
        raise IsADirectoryError(f"{path} is a directory: name the safetensors file")
    connection = Connection(path)
    future: Future[None] = Future()
    future.set_running_or_notify_cancel()
    staging.slots.acquire()
    try:
        memory = staging.allocate(size, devices_of(state))
        fill(memory, header, offsets, state)
        start_storing(connection, memory, size)
        # GPU memory is unmapped on return, and the service frees it. The interpreter waits for the thread at exit.
        kept = memory if isinstance(memory, HostMemory) else None
        threading.Thread(target=finish_storing, args=(connection, kept, future), daemon=False).start()
    except BaseException:
        staging.release(None)
        raise
    return future
