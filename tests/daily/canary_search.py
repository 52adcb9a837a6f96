"""Reads everything that its user can reach, and prints each place that contains a word with a given prefix.

Control files, commands and routes are listed by the product, so that new ones are searched without a change here.
Usage: PREFIX=TEXT canary_search.py CONSOLE_URL JOB DIRECTORY
"""

import json
import os
import re
import stat
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

# These commands start a session, a server or a long measurement.
STARTING = {"up", "init", "shell", "ssh", "serve", "csi", "bench", "wait", "login", "help"}
# Reading these files waits for a job's end, or does not end.
BLOCKING = {"wait", "kcore", "kmsg", "pagemap", "mem"}
TOPS = "/kos", "/tmp", "/var/tmp", "/run", "/dev/shm", "/var/log", "/var/lib/kosfs"
PAGES_MAX = 300
Found = Iterator[tuple[str, bytes]]


def read(path: str) -> bytes:
    """Returns the name, target, attributes and first contents of an entry, as far as they are readable."""
    found = [os.fsencode(path)]
    try:
        mode = os.lstat(path).st_mode
        if stat.S_ISLNK(mode):
            found.append(os.fsencode(os.readlink(path)))
        elif stat.S_ISREG(mode) and os.path.basename(path) not in BLOCKING:
            with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                found.append(file.read(4 << 20) or b"")
        names = os.listxattr(path, follow_symlinks=False)
    except OSError:
        names = []
    for name in [*names, "user.kos.upstream", "user.kos.export", "user.kos.losses", "user.kos.summary"]:
        try:
            found += [name.encode(), os.getxattr(path, name, follow_symlinks=False)]
        except OSError:
            continue
    return b"\n".join(found)


def files(top: str) -> Found:
    yield top, read(top)
    for directory, directories, names in os.walk(top):
        for name in directories + names:
            path = os.path.join(directory, name)
            yield path, read(path)


def processes() -> Found:
    for process in Path("/proc").glob("[0-9]*"):
        if process.name != str(os.getpid()):
            for name in ("cmdline", "environ", "comm", "mountinfo", "cwd", "cgroup"):
                yield f"{process}/{name}", read(f"{process}/{name}")


def output(*words: str) -> bytes:
    command = ["timeout", "--kill-after=1", "5", *words]
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False, cwd="/")
    return done.stdout + done.stderr


def commands(job: str, directory: str) -> Found:
    names = set(re.findall(r"^  ([a-z]+)  ", output("kos", "--help").decode(), re.MULTILINE))
    assert {"ps", "quota", "upstream"} <= names, names
    for name in sorted(names - STARTING):
        for arguments in ([], ["--json"], [job], [directory]):
            yield f"kos {name} {' '.join(arguments)}", output("kos", name, *arguments)
    for line in ("kos ps --all", "squeue -o %all", f"scontrol show job {job}", "sacct -a -l", f"seff {job}"):
        yield line, output(*(line if line.startswith("kos") else f"/kos/bin/{line}").split())


def fetch(url: str) -> bytes:
    try:
        with urllib.request.urlopen(url, timeout=20) as response:
            is_stream = "event-stream" in response.headers.get("content-type", "")
            body: bytes = response.read1() if is_stream else response.read()
            return body
    except urllib.error.HTTPError as error:
        return error.read()


def routes(console: str, job: str, directory: str) -> Found:
    described = json.loads(fetch(f"{console}/api/openapi.json"))["paths"]
    words = ("stdout", "stderr", "spec", "why", "status")
    paths = {re.sub(r"\{\w+\}", word, path.replace("{job}", job)) for path in described for word in words}
    left = sorted(paths | {"/", f"/jobs/{job}", f"/api/regions?path={directory.removeprefix('/kos/')}"})
    seen = set(left)
    while left:
        path = left.pop()
        body = fetch(console + path)
        yield f"GET {path}", body
        links = {link.replace("&#38;", "&") for link in re.findall(r'href="(/[^"#]*)"', body.decode(errors="replace"))}
        if len(seen) < PAGES_MAX:
            left += sorted(links - seen)
            seen |= links
    assert {"/storage", "/jobs"} <= seen, seen


def main() -> None:
    prefix, console, job, directory = os.environ.pop("PREFIX"), *sys.argv[1:]
    word = re.compile(re.escape(prefix).encode() + rb"[a-z]+")

    def search(source: Found) -> list[str]:
        found = ((match, place) for place, contents in source for match in sorted(set(word.findall(contents))))
        return [f"{match.decode().removeprefix(prefix)} in {place}" for match, place in found]

    sources = [*map(files, TOPS), processes(), commands(job, directory), routes(console, job, directory)]
    with ThreadPoolExecutor(len(sources)) as pool:
        for lines in pool.map(search, sources):
            for line in lines:
                print(line)


if __name__ == "__main__":
    main()
