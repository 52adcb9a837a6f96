#!/usr/bin/env python3
"""A parallel map: the items are the tasks of one job."""

import inspect
import os
import pickle
import shutil
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

MOUNT = Path(os.environ.get("KOS_MOUNT", "/kos"))
SCRIPT = """#!{python}
#KOS --array={count} --batch={batch}
import os, pickle
with open("{call}", "rb") as call:
    source, name, items = pickle.load(call)
module = {{"__name__": "job"}}
exec(source, module)
first = int(os.environ["KOS_TASK"])
last = int(os.environ.get("KOS_TASK_LAST", first))
with open(os.environ["KOS_RESULT"] + f"/{{first}}", "wb") as results:
    pickle.dump([module[name](item) for item in items[first : last + 1]], results)
"""


def parallel_map(function: Callable[[Any], Any], items: Sequence[Any], batch: int = 1) -> list[Any]:
    """The results in order. Each process runs the function's module again and takes a batch of items."""
    source = Path(inspect.getfile(function)).read_text()
    name = f"map-{os.getpid()}-{time.time_ns()}"
    call = MOUNT / "mem" / name
    call.write_bytes(pickle.dumps((source, function.__name__, list(items))))
    script = SCRIPT.format(python=sys.executable, count=len(items), batch=batch, call=call)
    (MOUNT / "jobs" / name).write_text(script)  # OSError: the reason is in jobs/rejected/NAME.error
    job = (MOUNT / "jobs/by-name" / name).resolve()
    status = int((job / "wait").read_text())  # blocks until the end
    call.unlink()
    if status != 0:
        raise RuntimeError((job / "stderr").read_text() or (job / "status").read_text())
    parts = sorted((job / "result").iterdir(), key=lambda part: int(part.name))
    results = [result for part in parts for result in pickle.loads(part.read_bytes())]
    shutil.rmtree(job)
    return results


def collatz(number: int) -> int:
    """How many steps it takes to 1."""
    steps = 0
    while number != 1:
        number = number // 2 if number % 2 == 0 else 3 * number + 1
        steps += 1
    return steps


if __name__ == "__main__":
    print(max(parallel_map(collatz, range(1, 10_000), batch=2500)))
