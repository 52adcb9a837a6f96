#!/usr/bin/env python3
"""What tests have in the place of kos-kernel: a GPU's memory is a file in memory. MOVER names a directory, where it notes its
orders in `orders` and its process in `pid`, and finds in `wish` what is to go wrong."""

import os
import socket
import threading
import time
from pathlib import Path

UNIT = 2 << 20
PART = 1 << 20


def copy(source: int, target: int, size: int) -> None:
    for at in range(0, size, PART):
        os.pwrite(target, os.pread(source, min(PART, size - at), at), at)


def serve(order: bytes, files: list[int]) -> None:
    place = Path(os.environ["MOVER"])
    holder = socket.socket(fileno=files.pop())
    word, size = order.decode().split()
    (place / "pid").write_text(str(os.getpid()))
    with (place / "orders").open("a") as orders:
        orders.write(f"{os.environ['CUDA_VISIBLE_DEVICES']} {order.decode()}\n")
    wish = (place / "wish").read_text()
    if wish == "hang":
        time.sleep(1000)
    if wish == "die":
        os._exit(1)
    if wish == "fail":
        holder.send(b"error the test wants it")
        return
    if wish == "slow":
        time.sleep(0.5)
    if word == "save":
        copy(files[1], files[0], int(size))
        os.fsync(files[0])
        os.close(files[0])
        holder.send(b"done")
        return
    memory = os.memfd_create("gpu")
    total = (int(size) + UNIT - 1) // UNIT * UNIT
    os.truncate(memory, total)
    if word == "load":
        copy(files[0], memory, int(size))
        os.close(files[0])
    socket.send_fds(holder, [f"memory {total}".encode()], [memory])


def main() -> None:
    with socket.socket(fileno=0) as requests:
        while (received := socket.recv_fds(requests, 4096, 3))[0]:
            threading.Thread(target=serve, args=received[:2], daemon=True).start()


main()
