#!/usr/bin/python3
"""Runs the commands of manual pages as written, and checks their output: run.py PAGE.md...

Each page gets new machines from tests/chaos/machines.sh, so the runner needs root. Every `sh` block runs in bash as
the user ann, who may use sudo. A first line `# On machine2` selects the machine; the default is machine1. The working
directory and the exported variables carry over to the next block on that machine. A command that fails ends the page.

If a `text` block follows, the commands must print that text, apart from white space. Comments of the form
`<!-- test: DIRECTIVE -->` act at once:

    machines N            start N machines on which kosfs is installed but not running
    cluster N             the same, with kosfs running on all N
    halt N, boot N        cut the power of machine N, or turn it on again
    online N              connect machine N and its jobs to the internet; later blocks there must not use `internet`

or apply to the next `sh` block:

    match REGEX           the output varies: both the real output and the page's `text` block must match each REGEX
    retry                 repeat the block until it succeeds and its output is right
    capture NAME REGEX    in later blocks, replace the word NAME with the first group of REGEX in this block's output
    internet              the block downloads, so it uses the host's network
    skip                  do not run the block
"""

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

# With this variable, the machines are virtual machines, which cannot use `online` or `internet`.
USES_VMS = "KOS_VMS" in os.environ
MACHINES = Path(__file__).resolve().parent.parent / ("platforms/vms.sh" if USES_VMS else "chaos/machines.sh")
BLOCK_SECONDS_MAX = 900
RETRY_SECONDS_MAX = 180
PIECE = re.compile(
    r"^<!-- test: (?P<directive>[^\n]*) -->$|^```(?P<language>\w*)\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL
)
IMMEDIATE = ("machines", "cluster", "halt", "boot", "online")
DEFERRED = ("match", "retry", "capture", "internet", "skip")
# The variables that tell download clients about the host's proxies, mirrors and certificates.
DOWNLOAD_VARIABLE = re.compile(r"PIP_(INDEX_URL|CERT)|HF_HUB_.*|HF_ENDPOINT|SSL_CERT_.*|.*_CA_BUNDLE|(?i:.*_proxy)")

PREPARE_MACHINE = """set -e
useradd --create-home --user-group --uid 4321 --shell /bin/bash ann
echo 'ann ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ann
printf '127.0.0.1 localhost\\n127.0.1.1 %s\\n' "$(hostname)" > /etc/hosts
# A node ignores a kos-kernel that was written seconds ago, because its installation may be incomplete.
touch --no-create --date='1 hour ago' /usr/local/bin/kos-kernel
"""
SHELL_PROLOGUE = """cd
if [ -e ~/.shell-state ]; then . ~/.shell-state; fi
trap '{ export -p; printf "cd %q\\n" "$PWD"; } > ~/.shell-state' EXIT
set -e
"""


class PageError(Exception):
    """A page cannot be run any further."""


@dataclass
class Action:
    """A directive that acts on the machines."""

    line: int
    name: str
    number: int


@dataclass
class Block:
    """Commands, with the output that the page shows for them."""

    line: int
    commands: str
    directives: list[tuple[str, str]]
    shown: str | None = None

    def arguments(self, name: str) -> list[str]:
        """Returns the argument of each directive with this name."""
        return [argument for directive, argument in self.directives if directive == name]

    def accepts(self, output: str) -> bool:
        """Returns whether the output is what the page promises."""
        if patterns := self.arguments("match"):
            return all(re.search(pattern, output, re.MULTILINE) for pattern in patterns)
        return self.shown is None or output.split() == self.shown.split()


def parse(text: str) -> list[Action | Block]:
    """Returns the steps of a page in order."""
    steps: list[Action | Block] = []
    pending: list[tuple[str, str]] = []
    last: Block | None = None
    for piece in PIECE.finditer(text):
        line = text.count("\n", 0, piece.start()) + 1
        name, _, argument = (piece["directive"] or "").partition(" ")
        if name in IMMEDIATE:
            steps.append(Action(line, name, int(argument)))
        elif name in DEFERRED:
            pending.append((name, argument))
        elif name:
            raise PageError(f"line {line}: unknown directive {name!r}")
        elif piece["language"] == "sh":
            last, pending = Block(line, piece["body"], pending), []
            steps.append(last)
        else:
            if last and piece["language"] == "text":
                last.shown = piece["body"]
            last = None
    if pending:
        raise PageError(f"no sh block follows the directive {pending[0][0]!r}")
    steps = [step for step in steps if isinstance(step, Action) or not step.arguments("skip")]
    if not any(isinstance(step, Block) for step in steps):
        raise PageError("the page has no sh block to run")
    return steps


class Machines:
    """The machines of one page."""

    def __init__(self) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="kosfs-tutorial.", dir="/var/tmp"))

    def control(self, *words: str) -> None:
        """Calls a function of machines.sh."""
        subprocess.run([MACHINES, *words], env=os.environ | {"CLUSTER": str(self.directory)}, check=True)

    def remove(self) -> None:
        """Stops all machines and deletes their files."""
        self.control("end")
        shutil.rmtree(self.directory)

    def act(self, action: Action) -> None:
        """Carries out a directive."""
        if action.name in ("halt", "boot", "online"):
            self.control(action.name, str(action.number))
            return
        self.control("machines", str(action.number))
        for machine in range(1, action.number + 1):
            self.control("on", str(machine), "sh", "-c", PREPARE_MACHINE)
        if action.name == "cluster":
            self.start_kosfs(action.number)

    def start_kosfs(self, count: int) -> None:
        """Starts one node, or a cluster in which every machine holds a metadata replica and runs jobs."""
        if count == 1:
            self.require(1, "sudo kos up --tier-ram 512M")
            return
        join = self.require(1, f"sudo kos init --joins {count - 1} --tier-ram 512M | grep -m 1 'sudo kos join'")
        for machine in range(2, count + 1):
            self.require(machine, f"{join.strip()} --tier-ram 512M")
        self.require(1, f"until [ $(sudo kos status | grep -cE '^worker +[^ ]+ +up') = {count} ]; do sleep 1; done")
        self.require(1, """until sudo kos status --json | grep -qE '"leader_may_fail": ?true'; do sleep 1; done""")

    def require(self, machine: int, commands: str) -> str:
        """Runs commands that must succeed, and returns their output."""
        status, output = self.run(machine, commands)
        if status != 0:
            raise PageError(f"`{commands}` failed on machine{machine} with exit status {status}:\n{output}")
        return output

    def run(self, machine: int, commands: str, internet: bool = False) -> tuple[int, str]:
        """Runs commands as ann, and returns their exit status and their merged stdout and stderr."""
        variables = ["HOME=/home/ann", "USER=ann", "LANG=C.UTF-8", "PATH=/usr/local/bin:/usr/bin:/bin"]
        if internet:
            variables += [f"{name}={value}" for name, value in os.environ.items() if DOWNLOAD_VARIABLE.fullmatch(name)]
        if USES_VMS:
            enter = ["env", f"CLUSTER={self.directory}", str(MACHINES), "on", str(machine)]
        else:
            pid = (self.directory / str(machine) / "pid").read_text().strip()
            enter = ["nsenter", "-t", pid, "-m", "-u", "-i", "-p", "-r", "--wdns=/", *([] if internet else ["-n"])]
        user = ["setpriv", "--reuid=ann", "--regid=ann", "--init-groups", "env", "-i", *variables]
        shell = ["timeout", "--verbose", "--kill-after=10", str(BLOCK_SECONDS_MAX), "bash", "-c"]
        # A daemon that the commands start would keep a pipe open.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            words = [*enter, *user, *shell, SHELL_PROLOGUE + commands]
            status = subprocess.call(words, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
            output.seek(0)
            return status, output.read()


def run_block(machines: Machines, block: Block, captured: dict[str, str]) -> bool:
    """Runs one block, prints its transcript, and returns whether its output is right."""
    commands = block.commands
    for name, value in captured.items():
        commands = commands.replace(name, value)
    named = re.match(r"# On machine(\d+)\n", commands)
    print(f"-- line {block.line}: $ {commands.splitlines()[-1]}", flush=True)
    deadline = time.monotonic() + (RETRY_SECONDS_MAX if block.arguments("retry") else 0)
    while True:
        status, output = machines.run(int(named[1]) if named else 1, commands, bool(block.arguments("internet")))
        if (status == 0 and block.accepts(output)) or time.monotonic() >= deadline:
            break
        time.sleep(1)
    print(output, end="", flush=True)
    if status != 0:
        raise PageError(f"line {block.line}: the commands failed with exit status {status}")
    for name, _, pattern in (argument.partition(" ") for argument in block.arguments("capture")):
        if not (found := re.search(pattern, output, re.MULTILINE)):
            raise PageError(f"line {block.line}: the output does not match {pattern}")
        captured[name] = found[1]
    for source, text in (("the output", output), ("the page's text block", block.shown)):
        if text is not None and not block.accepts(text):
            print(f"WRONG at line {block.line}: {source} should match {block.arguments('match') or block.shown!r}")
            return False
    return True


def run_page(page: Path) -> bool:
    """Runs a page on its own machines, and returns whether it passed."""
    print(f"== {page}", flush=True)
    started, passed = time.monotonic(), True
    captured: dict[str, str] = {}
    machines = Machines()
    try:
        for step in parse(page.read_text()):
            if isinstance(step, Action):
                machines.act(step)
            elif not run_block(machines, step, captured):
                passed = False
    except PageError as error:
        print(f"{page}: {error}")
        passed = False
    finally:
        machines.remove()
    print(f"== {page}: {'passed' if passed else 'FAILED'} after {time.monotonic() - started:.0f} s", flush=True)
    return passed


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Remove the machines, as after Ctrl-C.
    results = [run_page(Path(name)) for name in sys.argv[1:]]
    sys.exit(0 if all(results) else 1)
