#!/usr/bin/env python3
"""Runs commands and Python functions as kosfs jobs.

This module must require only the standard library, because users also copy it alone, as `kos_executor.py`.
"""

import errno
import io
import json
import math
import os
import pickle
import shutil
import sys
import time
import uuid
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import chain, islice
from multiprocessing import spawn
from pathlib import Path
from types import FunctionType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
StrPath = str | os.PathLike[str]

MOUNT = Path(os.environ.get("KOS_MOUNT", "/kos")).absolute()
FINAL_STATES = ("done", "failed", "cancelled", "lost")
POLL_SECONDS = 0.1
# A JobError quotes at most this much of the end of the job's output.
QUOTED_BYTES_MAX = 16 << 10

# Receives every status that this process reads. `enable_tracing` sets it.
observer: Callable[["Job", dict[str, Any]], None] | None = None

# The program that runs a pickled call in a job. Its argument is a file that holds the result of `pickle_call`.
RUNNER = """
import importlib, os, pickle, sys, tempfile, traceback
from multiprocessing import spawn
with open(sys.argv[1], "rb") as call, tempfile.TemporaryDirectory() as directory:
    setup, script, wants_answer, pickler = pickle.load(call)
    if script is not None:
        try:
            open(setup["init_main_from_path"], "rb").close()
        except OSError:  # The job cannot read the submitter's script, so use the copy that came with the call.
            setup["init_main_from_path"] = os.path.join(directory, os.path.basename(setup["init_main_from_path"]))
            with open(setup["init_main_from_path"], "wb") as copy:
                copy.write(script)
    os.environ["KOS_IMPORTING"] = "1"
    spawn.prepare(setup)
    function = pickle.load(call)
    del os.environ["KOS_IMPORTING"]
    if not wants_answer:
        function()
        sys.exit()
    try:
        answer = function(), None, ""
    except Exception as error:
        answer = None, error, traceback.format_exc()
    with open(os.environ["KOS_RESULT"] + "/answer", "wb") as result:
        importlib.import_module(pickler).dump(answer, result)
"""


class JobError(RuntimeError):
    """A job failed, was cancelled or was lost."""


@dataclass(frozen=True)
class Job:
    """A submitted job. `Job(ID)` refers to an existing job."""

    id: int

    @property
    def path(self) -> Path:
        """The job's directory, which contains `result/` and `work/`."""
        return MOUNT / "jobs" / str(self.id)

    def status(self) -> dict[str, Any]:
        """Returns the fields of the job's `status` file, such as `state`, `exit` and `reason`."""
        status = self._fields("status")
        if observer:
            observer(self, status)
        return status

    def metrics(self) -> dict[str, Any]:
        """Returns the job's resource usage, such as `cpu_seconds`, and `gpu_percent` once its GPUs are measured."""
        return self._fields("metrics")

    def wait(self, timeout: float | None = None, *, check: bool = False) -> int:
        """Waits for the job to end, and returns its exit status. With `check`, raises JobError unless it succeeded.

        After `timeout` seconds, raises TimeoutError and leaves the job as it is.
        """
        if timeout is not None or observer:
            began = time.monotonic()
            while (state := self.status()["state"]) not in FINAL_STATES:
                if timeout is not None and time.monotonic() - began >= timeout:
                    raise TimeoutError(f"job {self.id} is still {state} after {timeout} s")
                time.sleep(POLL_SECONDS)
        while True:
            try:
                exit_status = int((self.path / "wait").read_text())
                break
            except BlockingIOError:  # The mount limits the number of blocked readers.
                time.sleep(POLL_SECONDS)
        if check and (status := self.status())["state"] != "done":
            reason = f" ({status['reason']})" if status["reason"] else ""
            raise job_error(self, f"{status['state']} with exit status {exit_status}{reason}")
        return exit_status

    def logs(self, *, stderr: bool = False) -> str:
        """Returns the job's standard output so far, or its standard error."""
        return (self.path / ("stderr" if stderr else "stdout")).read_bytes().decode(errors="replace")

    def cancel(self) -> None:
        """Cancels the job without waiting for it to end. Does nothing if the job has already ended."""
        try:
            (self.path / "ctl").write_text("kill\n")
        except OSError:
            if self.status()["state"] not in FINAL_STATES:
                raise

    def move(self, grace: float = 60) -> None:
        """Sends the job its `checkpoint` signal, and restarts it elsewhere when it exits or after `grace` seconds.

        Does not wait. Raises OSError if the job cannot be moved, for example because it has `restart=False`.
        """
        if grace < 0:
            raise ValueError(f"grace must not be negative, but is {grace}")
        try:
            (self.path / "ctl").write_text(f"move {math.ceil(grace)}\n")
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            raise OSError(error.errno, f"cannot move job {self.id}; it must be running and allow restarts") from None

    def remove(self) -> None:
        """Cancels the job, waits for it to end, and deletes it with its output and results."""
        self._stop()
        shutil.rmtree(self.path)

    def _fields(self, file: str) -> dict[str, Any]:
        lines = (self.path / file).read_bytes().splitlines()
        fields = (line.decode(errors="replace").split(" = ", 1) for line in lines)
        return {name: _status_value(value) for name, value in fields}

    def _stop(self) -> None:
        if self.status()["state"] not in FINAL_STATES:
            self.cancel()
            self.wait()


def submit(command: str | Sequence[StrPath] | None = None, **keys: object) -> Job:
    """Submits a program with its arguments, or a string for the shell, with job keys such as cpus=4 or mem="2G".

    Other keys include image="docker://REGISTRY/NAME:TAG", idle="1h" for unused GPUs, and stall="15m" for hangs.
    Raises OSError with the reason if kosfs rejects the job.
    """
    spec = {key: _spec_value(key, value) for key, value in {"command": command, **keys}.items() if value is not None}
    text = json.dumps(spec, ensure_ascii=False).encode()
    jobs, name = _directory("jobs"), f"python-{uuid.uuid4().hex}"
    try:
        # kosfs refuses a job file that other users may write, so the mode must not depend on the umask alone.
        with open(jobs / name, "xb", opener=partial(os.open, mode=0o644)) as file:
            file.write(text)
    except OSError as error:
        reason = jobs / "rejected" / f"{name}.error"
        if not reason.exists():
            raise
        raise OSError(error.errno, f"the job was rejected: {reason.read_text('utf-8').strip()}") from None
    return Job(int((jobs / "by-name" / name).readlink().name))


class Executor(ThreadPoolExecutor):
    """Runs each call as a job. Lambdas and the functions of a notebook need the package cloudpickle."""

    def __init__(self, max_workers: int = 64, **keys: object) -> None:
        """At most `max_workers` jobs exist at a time, each with these job keys. Other calls can still be cancelled."""
        super().__init__(max_workers)
        self._keys = keys

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Schedules a call. Raises at once if the function or its arguments cannot be pickled."""
        return super().submit(self._run, pickle_call(partial(fn, *args, **kwargs), wants_answer=True))

    def map(
        self, fn: Callable[..., T], *iterables: Iterable[Any], timeout: float | None = None, chunksize: int = 1
    ) -> Iterator[T]:
        """Returns the results in order. Each job handles `chunksize` items, which makes short calls cheaper."""
        if chunksize < 1:
            raise ValueError(f"chunksize must be at least 1, not {chunksize}")
        items = zip(*iterables, strict=False)
        chunks = iter(lambda: list(islice(items, chunksize)), [])
        return chain.from_iterable(super().map(partial(_call_each, fn), chunks, timeout=timeout))

    def _run(self, call: bytes) -> Any:  # noqa: ANN401 (the type is the called function's)
        with running_call(call, self._keys) as job:
            job.wait(check=True)
            if not (job.path / "result/answer").exists():
                raise job_error(job, "exited before the function returned")
            result, error, traceback = pickle.loads((job.path / "result/answer").read_bytes())
        if error is not None:
            raise error from JobError(f"job {job.id} raised an exception\n{traceback}")
        return result


# The executor's name in release 0.1.0.
KosExecutor = Executor


def pickle_call(function: Callable[[], object], *, wants_answer: bool) -> bytes:
    """Serializes a call for a job. With `wants_answer`, the job stores the result or exception in `result/answer`."""
    if "KOS_IMPORTING" in os.environ:  # Every job would submit another job, without end.
        raise RuntimeError('a module submits calls when it is imported; put them under `if __name__ == "__main__":`')
    setup = spawn.get_preparation_data("job")
    del setup["authkey"]  # A job must not learn this process's authentication key.
    if "" in sys.path:  # multiprocessing substitutes the initial directory, but a notebook may have left it.
        setup["sys_path"].append(setup["dir"])
    if not Path(setup["dir"]).is_relative_to(MOUNT.resolve()):
        del setup["dir"]  # A job cannot write there, so it stays in its `work/`.
    script = None
    if os.path.isfile(setup.get("init_main_from_path", "")):
        script = Path(setup["init_main_from_path"]).read_bytes()
    else:
        setup.pop("init_main_from_path", None)  # A program on standard input has the path "<stdin>".
    # multiprocessing does not import a package's `__main__.py`.
    imports_main = script is not None or setup.get("init_main_from_name", "__main__").split(".")[-1] != "__main__"
    pickler, pickled = _pickle_function(function, imports_main)
    return pickle.dumps((setup, script, wants_answer, pickler)) + pickled


class _PicklerWithoutMain(pickle.Pickler):
    """Refuses references to a main module that jobs cannot import, such as a notebook."""

    def reducer_override(self, value: object) -> Any:  # noqa: ANN401 (the type is pickle's)
        if isinstance(value, type | FunctionType) and value.__module__ == "__main__":
            raise pickle.PicklingError(f"a job cannot import {value.__qualname__}")
        return NotImplemented


def _pickle_function(function: Callable[[], object], imports_main: bool) -> tuple[str, bytes]:
    """Returns the name of the module that pickled the function, and the pickle.

    pickle comes first, because cloudpickle copies the globals that a script's function uses, and fails on a lock.
    """
    pickled = io.BytesIO()
    try:
        (pickle.Pickler if imports_main else _PicklerWithoutMain)(pickled).dump(function)
    except (pickle.PicklingError, AttributeError) as error:  # A local function raises AttributeError.
        try:
            import cloudpickle
        except ModuleNotFoundError:
            raise pickle.PicklingError(f"{error}; install cloudpickle, or move the definition to a module") from error
        return "cloudpickle", cloudpickle.dumps(function)
    return "pickle", pickled.getvalue()


@contextmanager
def running_call(
    call: bytes, keys: Mapping[str, object], reads: Sequence[StrPath] = (), writes: Sequence[StrPath] = ()
) -> Iterator[Job]:
    """Submits a pickled call, and removes its job afterwards, unless the call has left files in the job's directory.

    If `keys` restrict the job's access to files, the job may also use the paths in `reads` and `writes`.
    """
    with call_file() as path:
        keys = {"name": path.name, **keys}
        if keys.get("reads") or keys.get("writes"):
            for key, needed in (("reads", [path, *reads]), ("writes", writes)):
                given = _spec_value(key, keys.get(key) or [])
                keys = {**keys, key: [*(given if isinstance(given, list) else [given]), *needed]}
        path.write_bytes(call)
        job = submit([sys.executable, "-c", RUNNER, path], **keys)
        try:
            yield job
        finally:
            job._stop()
            (job.path / "result/answer").unlink(missing_ok=True)
            if used := [str(job.path / name) for name in ("work", "result") if any((job.path / name).iterdir())]:
                message = f"a function left files in {' and '.join(used)}; move them, and then run `kos rm {job.id}`"
                warnings.warn(message, RuntimeWarning, stacklevel=1)
            else:
                job.remove()


@contextmanager
def call_file() -> Iterator[Path]:
    """Creates an empty private file that jobs on all machines can read, and deletes it afterwards."""
    path = _directory("mem") / f"call-{uuid.uuid4().hex}"
    path.touch(mode=0o600)
    try:
        yield path
    finally:
        path.unlink()


def job_error(job: Job, problem: str) -> JobError:
    """Returns an error that quotes the end of the job's stderr, or of its stdout if stderr is empty."""
    path = job.path / ("stderr" if (job.path / "stderr").stat().st_size else "stdout")
    with path.open("rb") as log:
        log.seek(max(0, path.stat().st_size - QUOTED_BYTES_MAX))
        return JobError(f"job {job.id}: {problem}\n{log.read(QUOTED_BYTES_MAX).decode(errors='replace')}".rstrip())


def _directory(name: str) -> Path:
    if not (MOUNT / "jobs/by-name").is_dir():
        raise FileNotFoundError(errno.ENOENT, f"kosfs is not mounted at {MOUNT}; run `kos up`, or set KOS_MOUNT")
    return MOUNT / name


def _spec_value(key: str, value: object) -> object:
    """Converts a key's value for a job file. Single values become strings, which every key accepts."""
    if isinstance(value, Job):
        return str(value.id)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, bytes | os.PathLike):
        return os.fsdecode(value)
    if isinstance(value, Mapping):
        return {name: _spec_value(key, item) for name, item in value.items()}
    if isinstance(value, Iterable) and not isinstance(value, str):
        return [_spec_value(key, item) for item in value]
    if value is None or callable(value):
        raise TypeError(f"{key}: a job file cannot contain {value!r}; to run a function, use Executor")
    return str(value)


def _status_value(text: str) -> object:
    """Parses a TOML value of a `status` file. Python 3.10 has no TOML parser, but only the times differ from JSON."""
    if text.endswith("Z"):
        return datetime.strptime(text, "%Y-%m-%dT%H:%M:%S.%f%z")
    return json.loads(text)


def _call_each(fn: Callable[..., T], chunk: list[tuple[Any, ...]]) -> list[T]:
    return [fn(*args) for args in chunk]


if __name__ == "__main__":
    with Executor(time="1m") as executor:
        print(sum(executor.map(pow, range(100), [2] * 100, chunksize=25)))
        print(repr(executor.submit(int, "x").exception()))
