#!/usr/bin/python3
"""Writes, syncs and reads back small files until it is stopped. Any error ends it with a message on stderr."""

import itertools
import os
import socket
import time
from pathlib import Path

directory = Path("/kos/mem") / socket.gethostname()
directory.mkdir(exist_ok=True)
for number in itertools.count():
    path, data = directory / str(number % 5), os.urandom(100_000)
    with path.open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    assert path.read_bytes() == data, f"{path} has changed"
    metrics = Path("/kos/sys/metrics").read_text().splitlines()
    with Path("/root/repaired").open("a") as log:
        log.writelines(f"{line.split()[1]}\n" for line in metrics if line.startswith("kos_rebuild_bytes_total "))
    time.sleep(0.5)
