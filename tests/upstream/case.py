"""Registers the tests, and gives each one its own directory, key prefix and proxy."""

import random
import shlex
import tomllib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from cluster import PROBE, ROOT, USER, Cluster, wait_until
from probe import digest
from proxy import Proxy, forward
from servers import BUCKET, KEYS, Store

MIB = 1 << 20
PIECE = 8 * MIB


class Skipped(Exception):
    """The test cannot run on this host."""


def noise(size: int, seed: int = 0) -> bytes:
    return random.Random(f"{size} {seed}").randbytes(size)


def equal(actual: object, expected: object) -> None:
    assert actual == expected, f"expected {expected!r:.1000}, got {actual!r:.1000}"


def contains(text: str, part: str) -> None:
    assert part in text, f"expected {part!r} in {text[-2000:]!r}"


class Case:
    """One run of a test. Commands run as an ordinary user in `home`. The linked directory is `home`/d."""

    def __init__(self, name: str, cluster: Cluster, store: Store, machine: int) -> None:
        self.name, self.cluster, self.store, self.machine = name, cluster, store, machine
        self.home = f"/kos/mem/{name}"
        # A directory that only `machine` has, for the user's saved logins.
        self.local = f"/tmp/{name}"
        self.address = f"s3://{BUCKET}/{name}"
        self.proxy = Proxy(partial(forward, store.port))
        self.background = ThreadPoolExecutor(8)
        self.cleanup = ExitStack()
        self.cleanup.callback(self.proxy.close)
        cluster.run(machine, f"mkdir {self.home}", USER)

    def run(self, script: str, on: int = 0, uid: int = USER) -> str:
        return self.cluster.run(on or self.machine, f"cd {self.home}; {script}", uid)

    def fails(self, script: str, on: int = 0, uid: int = USER) -> str:
        """Runs a command that must report an error, and returns its output."""
        status, output = self.cluster.attempt(on or self.machine, f"cd {self.home}; {script}", uid)
        assert status in (1, 2), f"`{script}` should fail, but exited with {status}: {output}"
        return output

    def probe(self, *expressions: str, on: int = 0, uid: int = USER) -> str:
        """Evaluates expressions with probe.py."""
        return self.run(f"{PROBE} {shlex.join(expressions)}", on, uid)

    def fatal_signal(self, expression: str, on: int = 0) -> str:
        """Returns the name of the signal that kills probe.py while it evaluates an expression."""
        return self.run(f"ulimit -c 0; exec 2>/dev/null; {PROBE} {shlex.quote(expression)} || kill -l $?", on)

    def write_local(self, name: str, text: str) -> None:
        """Creates or atomically replaces a file below `local`."""
        path = f"{self.local}/{name}"
        self.run(f"mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} > {path}.new; mv {path}.new {path}")

    def put(self, objects: dict[str, bytes]) -> None:
        for path, data in objects.items():
            self.store.put(f"{self.name}/{path}", data)

    def link(self, objects: dict[str, bytes], options: str = "") -> None:
        """Uploads objects, and shows them in the upstream directory d."""
        self.put(objects)
        self.run(f"{KEYS} kos upstream d {self.address} --endpoint {self.proxy.url} {options}")

    def check(self, objects: dict[str, bytes], on: int = 0) -> None:
        """Reads files below d, and compares them with the objects."""
        results = self.probe(*(f"read({'d/' + path!r})" for path in objects), on=on).splitlines()
        equal(dict(zip(objects, results, strict=True)), {path: digest(data) for path, data in objects.items()})

    def files(self, on: int = 0) -> list[str]:
        return sorted(self.run(r"find d -type f -printf '%P\0'", on).split("\0")[:-1])

    def attribute(self, name: str, path: str = "d") -> str:
        return self.run(f"getfattr --only-values -n user.kos.{name} {path}")

    def here(self, path: str = "d") -> int:
        """Returns how many bytes have been fetched."""
        return int(self.attribute("here", path).split("/")[0])

    def row(self) -> dict[str, Any]:
        """Returns the row of sys/upstreams for d, or an empty dictionary."""
        header, *lines = self.run("cat /kos/sys/upstreams").splitlines()
        for line in lines:
            row = tomllib.loads("\n".join(map("=".join, zip(header.split(), line.split("\t"), strict=True))))
            if row["path"].endswith(f"/{self.name}/d"):
                return row
        return {}

    def fetchers(self, machine: int) -> list[str]:
        """Returns the process IDs of this directory's fetchers on a machine."""
        return self.helpers("serve", f"/{self.name}/d$", machine)

    def helpers(self, verb: str, target: str, machine: int = 0) -> list[str]:
        """Returns the IDs of the processes of kos-upstream whose directory or address matches a pattern."""
        script = f"""for pid in $(pgrep -f '^[^ ]*kos-upstream {verb} ' || :); do
            ! grep -qsz '^KOS_UPSTREAM_TARGET=.*{target}' /proc/$pid/environ || echo $pid; done"""
        return self.run(script, machine, ROOT).split()

    def stop_fetcher(self) -> None:
        """Cancels the idle fetcher, so that the next miss must start one."""
        job = f"upstream-{self.row()['inode']}"
        self.run(f"kos cancel {job} || ! kos ps | grep -w {job}")
        wait_until("the fetcher has ended", lambda: job not in self.run("kos ps").split())

    def remove(self) -> None:
        """Removes the test's link, which ends its fetcher, and then the test's files."""
        if row := self.row():
            self.run(f"kos {row['kind']} --remove d")
            equal(self.row(), {})
        self.run("rm -rf ./*", uid=ROOT)


Body = Callable[[Case], None]


@dataclass
class Test:
    body: Body
    tags: tuple[str, ...]

    @property
    def name(self) -> str:
        return f"{self.body.__module__.removeprefix('test_')}.{self.body.__name__}"


TESTS: list[Test] = []


def test(*tags: str) -> Callable[[Body], None]:
    """Registers a test, which runs against MinIO on three machines unless a tag says otherwise.

    each-server   also runs against the other servers
    standalone    runs on the standalone node
    alone         disturbs other tests, or is disturbed by them
    soak          is too slow for `make test-full`
    """
    assert set(tags) <= {"each-server", "standalone", "alone", "soak"}, tags
    return lambda body: TESTS.append(Test(body, tags))
