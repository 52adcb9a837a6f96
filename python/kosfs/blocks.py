"""NumPy arrays in kosfs files, and jobs that compute on their blocks. NumPy is imported only when it is needed."""

from __future__ import annotations

import errno
import math
import mmap
import operator
import os
import time
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from .jobs import FINAL_STATES, POLL_SECONDS, StrPath, call_file, job_error, pickle_call, running_call

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import ArrayLike, DTypeLike, NDArray

# The scheduler's limit on the tasks of one job.
BLOCKS_MAX = 100_000
# By default, an array has this many blocks, unless their size would then be outside the range below.
BLOCKS_DEFAULT = 64
BLOCK_BYTES_MIN, BLOCK_BYTES_MAX = 4 << 20, 64 << 20
# These job keys would change which tasks run, or what they run.
REFUSED_KEYS = frozenset({"actor", "batch", "command", "copies", "health", "kernel", "port", "ranks"})


def array(
    path: StrPath,
    shape: int | Sequence[int],
    dtype: DTypeLike = "float64",
    *,
    durability: Literal["memory", "scratch", "disk"] | None = None,
) -> np.memmap[Any, Any]:
    """Maps a file as an array that all machines share. The file holds only the elements, in C order.

    A missing file is created full of zeros, by default with its directory's durability class. An existing file keeps
    its contents, and must have the array's size. The array is read-only if the file is sealed or may not be written.
    """
    import numpy as np

    path, dtype = Path(path).resolve(), np.dtype(dtype)
    shape = tuple(map(operator.index, shape if isinstance(shape, Sequence) else [shape]))
    size = math.prod(shape) * dtype.itemsize
    if not shape or min(shape) < 1:
        raise ValueError(f"the shape must consist of positive lengths, not {shape}")
    if dtype.hasobject or not dtype.itemsize:
        raise ValueError(f"a file cannot hold elements of type {dtype}; use a type of fixed size without objects")
    if durability not in (None, "memory", "scratch", "disk"):
        raise ValueError(f"durability must be memory, scratch or disk, not {durability!r}")
    with ExitStack() as cleanup:
        if not path.exists():
            _create(path, size, durability, cleanup)
        stored = _policy(path, "durability")
        if durability not in (None, stored):
            raise ValueError(f"{path} exists with durability {stored}; change that with set_policies")
        if (found := path.stat().st_size) != size:
            raise ValueError(f"{path} has {found} bytes, but shape {shape} of {dtype} needs {size}")
        try:
            return np.memmap(path, dtype, "r+", shape=shape)
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.EACCES, errno.EROFS):
                raise
        return np.memmap(path, dtype, "r", shape=shape)


def map_blocks(
    function: Callable[..., ArrayLike],
    array: NDArray[Any],
    out: NDArray[Any],
    *,
    rows: int | None = None,
    args: tuple[object, ...] = (),
    env: Mapping[str, object] | None = None,
    **keys: object,
) -> NDArray[Any]:
    """Computes `out[block] = function(array[block], *args)` for each block of `rows` rows, and returns `out`.

    The blocks are the tasks of one job with the given job keys. Arrays that map kosfs files are passed by reference,
    also in `args`. If a task fails, the others are cancelled, and JobError is raised.
    """
    if refused := sorted(REFUSED_KEYS & keys.keys()):
        raise TypeError(f"map_blocks does not accept these job keys: {', '.join(refused)}")
    if not isinstance(args, tuple):
        raise TypeError("args must be a tuple, such as args=(b,)")
    source, target = _share(array), _share(out)
    if source is None or target is None:
        raise ValueError(f"`{'out' if source else 'array'}` is not a shared mapping of a kosfs file; use kosfs.array")
    if not array.ndim or array.shape[:1] != out.shape[:1]:
        raise ValueError(f"`array` and `out` need the same number of rows, but have shapes {array.shape}, {out.shape}")
    if not out.flags.writeable or not out.flags.c_contiguous:
        raise ValueError("`out` must be writable and contiguous in C order")
    if _policy(target.path, "consistency") != "strong":
        raise ValueError(f"{target.path} needs consistency=strong, or `out` would miss the writes of other machines")
    if not len(array):
        return out
    rows, count = _divide(len(array), max(array.nbytes, out.nbytes), rows)
    # Without this limit, numerical libraries would start a thread for every core of the machine in each task.
    env = {"OMP_NUM_THREADS": keys.get("cpus") or 1, **(env or {})}
    keys = {"name": "map_blocks", **keys, "env": env, "array": count}
    with ExitStack() as cleanup:
        source = _isolate(source, target, cleanup)
        args = tuple(_isolate(shared, target, cleanup) if (shared := _share(arg)) else arg for arg in args)
        inputs = [arg.path for arg in (source, *args) if isinstance(arg, _ArrayReference)]
        call = pickle_call(partial(_compute_block, function, source, target, rows, args), wants_answer=False)
        job = cleanup.enter_context(running_call(call, keys, inputs, [target.path]))
        while (status := job.status())["state"] not in FINAL_STATES:
            if status["tasks_failed"]:
                raise job_error(job, f"a task failed\n{(job.path / 'tasks').read_text('utf-8').rstrip()}")
            time.sleep(POLL_SECONDS)
        job.wait(check=True)
    return out


@dataclass(frozen=True)
class _ArrayReference:
    """The location of an array's elements in a file."""

    path: Path
    offset: int
    shape: tuple[int, ...]
    strides: tuple[int, ...]
    dtype: np.dtype[Any]
    is_mapped_writable: bool

    def map(self) -> NDArray[Any]:
        """Maps the array read-only."""
        import numpy as np

        return np.ndarray(self.shape, self.dtype, np.memmap(self.path, mode="r"), self.offset, self.strides)


def _share(value: object) -> _ArrayReference | None:
    """Flushes an array that maps a kosfs file, and returns a reference to it. Returns None for any other value."""
    import numpy as np

    # A reference would lose the extra state of other subclasses, such as the mask of a masked array.
    if not isinstance(value, np.ndarray) or type(value) not in (np.ndarray, np.memmap):
        return None
    # A slice of a memmap reports the offset of the whole mapping, so compute its real offset from the addresses.
    whole: Any = value
    while isinstance(whole.base, np.ndarray):
        whole = whole.base
    if not isinstance(whole.base, mmap.mmap) or not getattr(whole, "filename", None) or whole.mode == "c":
        return None
    path = Path(whole.filename)
    try:
        _policy(path, "durability")
    except ValueError:
        return None
    whole.flush()
    offset = whole.offset + value.ctypes.data - whole.ctypes.data
    return _ArrayReference(path, offset, value.shape, value.strides, value.dtype, whole.mode != "r")


def _isolate(source: _ArrayReference, target: _ArrayReference, cleanup: ExitStack) -> _ArrayReference:
    """Replaces an input that may change with a temporary clone, which shares the original's storage.

    A machine that maps a file for writing takes exclusive leases even to read it, so tasks on different machines would
    keep evicting each other's pages. The clone also keeps a restarted task from reading its own output.
    """
    if not source.is_mapped_writable and not source.path.samefile(target.path):
        return source
    path = cleanup.enter_context(call_file())
    for name in ("durability", "ec", "compress"):
        os.setxattr(path, f"user.kos.{name}", _policy(source.path, name).encode())
    with source.path.open("rb") as original, path.open("wb") as clone:
        while os.copy_file_range(original.fileno(), clone.fileno(), 1 << 30):
            pass
    return replace(source, path=path, is_mapped_writable=False)


def _divide(length: int, size: int, rows: int | None) -> tuple[int, int]:
    """Returns the rows per block and the number of blocks, for an array of `length` rows and `size` bytes."""
    if rows is None:
        block_bytes = min(max(size // BLOCKS_DEFAULT, BLOCK_BYTES_MIN), BLOCK_BYTES_MAX)
        rows = max(math.ceil(length * block_bytes / max(size, 1)), math.ceil(length / BLOCKS_MAX))
    if operator.index(rows) < 1:
        raise ValueError(f"rows must be at least 1, not {rows}")
    if (count := math.ceil(length / rows)) > BLOCKS_MAX:
        raise ValueError(f"rows={rows} makes {count} blocks, but the limit is {BLOCKS_MAX}")
    return int(rows), count


def _compute_block(
    function: Callable[..., ArrayLike],
    source: _ArrayReference,
    target: _ArrayReference,
    rows: int,
    args: tuple[object, ...],
) -> None:
    """Computes and stores the block of the current task."""
    import numpy as np

    first = int(os.environ.get("KOS_TASK", "0")) * rows  # A job with a single task does not have this variable.
    block = source.map()[first : first + rows]
    result = np.asarray(function(block, *(arg.map() if isinstance(arg, _ArrayReference) else arg for arg in args)))
    if result.shape != (shape := (len(block), *target.shape[1:])):
        raise ValueError(f"the function returned shape {result.shape} for the block at row {first}; expected {shape}")
    result = result.astype(target.dtype, order="C", casting="same_kind", copy=False)
    # Writing through a mapping would first fetch the old contents of every page.
    with target.path.open("r+b") as file:
        file.seek(target.offset + first * (result.nbytes // len(block)))
        file.write(result.reshape(-1).view(np.uint8).data)


def _create(path: Path, size: int, durability: str | None, cleanup: ExitStack) -> None:
    """Creates a file of zeros atomically. It stays open until `cleanup` ends, so `seal=on-close` does not seal it."""
    _policy(path.parent, "durability")
    temporary = path.with_name(f".array-{uuid.uuid4().hex}")
    file = cleanup.enter_context(temporary.open("xb"))
    try:
        if durability:
            os.setxattr(temporary, "user.kos.durability", durability.encode())
        file.truncate(size)
        with suppress(FileExistsError):  # Another process has just created the array, and both will share it.
            os.link(temporary, path)
    finally:
        temporary.unlink()


def _policy(path: Path, name: str) -> str:
    """Returns a storage policy without needing the `kos` command. Raises ValueError if the path is not on kosfs."""
    try:
        return os.getxattr(path, f"user.kos.{name}").decode()
    except OSError as error:
        if error.errno in (errno.ENODATA, errno.EOPNOTSUPP):
            raise ValueError(f"{path} is not stored in kosfs; use a path such as /kos/mem/NAME") from None
        raise
