#!/usr/bin/python3
"""Tests kosfs with Samba, rclone, Jupyter, OpenTelemetry and submitit: integrations.py [CLASS[.TEST]]. Needs root.

A test of a guide runs the page as run.py does, and then checks its other claims. The machines have no internet access.
"""

import atexit
import json
import os
import shlex
import signal
import subprocess
import tempfile
import unittest
from pathlib import Path

from run import Action, Block, Machines, parse, run_block

ROOT = Path(__file__).resolve().parents[2]
TARGET = Path(os.environ["CARGO_TARGET_DIR"])
VENV = TARGET / "suites/integrations"
PYTHON = "/opt/integrations/bin/python"
PACKAGES = [
    "cloudpickle==3.1.3",
    "ipykernel==7.4.0",
    "jupyterlab==4.7.0",
    "opentelemetry-exporter-otlp-proto-grpc==1.46.2",
    "opentelemetry-sdk==1.46.2",
    "submitit==1.5.4",
]
# Continues the guide's client.py.
S3_CHECKS = """
import io, os, unittest
from botocore.exceptions import ClientError
bucket, data = Path("/kos/mem/buckets/results"), os.urandom(20 << 20)
(bucket / "direct").write_bytes(data)
assert s3.get_object(Bucket="results", Key="direct", Range="bytes=5-9")["Body"].read() == data[5:10]
assert sorted(item["Key"] for item in s3.list_objects_v2(Bucket="results")["Contents"]) == ["direct", "run-1/score"]
refused = unittest.TestCase().assertRaises
refused(Exception, s3.put_object, Bucket="results", Key="direct", Body=b"new")
refused(Exception, s3.upload_fileobj, io.BytesIO(bytes(len(data))), "results", "direct")
refused(ClientError, s3.delete_object, Bucket="results", Key="direct")
assert (bucket / "direct").read_bytes() == data
wrong = boto3.client("s3", endpoint_url=s3.meta.endpoint_url, aws_access_key_id="team", aws_secret_access_key="wrong")
unittest.TestCase().assertRaisesRegex(ClientError, "SignatureDoesNotMatch", wrong.list_buckets)
"""


def setUpModule() -> None:
    subprocess.run(["/usr/bin/python3", "-m", "venv", "--system-site-packages", VENV], check=True)
    subprocess.run([VENV / "bin/python", "-m", "pip", "install", "--quiet", *PACKAGES], check=True)


def guide(name: str) -> list[Block]:
    return [step for step in parse((ROOT / f"docs/guides/{name}.md").read_text()) if isinstance(step, Block)]


def as_user(user: str, commands: str) -> str:
    return f"sudo -H -u {user} bash -ec {shlex.quote('cd; ' + commands)}"


class Case(unittest.TestCase):
    """Provides new machines with the users ann and bob."""

    count: int

    def setUp(self) -> None:
        self.machines = Machines()
        self.addCleanup(self.machines.remove)
        atexit.register(self.doCleanups)  # unittest skips the cleanups after Ctrl-C.
        self.machines.act(Action(0, "machines", self.count))
        self.everywhere("sudo useradd --create-home --user-group --uid 4322 bob")
        self.start_kosfs()

    def start_kosfs(self) -> None:
        self.machines.start_kosfs(1)

    def sh(self, commands: str) -> str:
        return self.machines.require(1, commands).strip()

    def everywhere(self, commands: str) -> None:
        for machine in range(1, self.count + 1):
            self.machines.require(machine, commands)

    def refused(self, commands: str, reason: str) -> None:
        status, output = self.machines.run(1, commands)
        self.assertNotEqual(status, 0, output)
        self.assertIn(reason, output)

    def copy(self, source: Path, directory: str) -> None:
        """Copies a file or tree of the host to every machine."""
        self.everywhere(f"sudo mkdir -p {directory}")
        for machine in range(1, self.count + 1):
            pid = (self.machines.directory / str(machine) / "pid").read_text().strip()
            subprocess.run(["cp", "-r", source, f"/proc/{pid}/root{directory}"], check=True)

    def follow(self, blocks: list[Block]) -> None:
        for block in blocks:
            with self.subTest(line=block.line):
                self.assertTrue(run_block(self.machines, block, {}))

    def check_two_notebooks(self, keys: str = "") -> None:
        """Starts the guide's Jupyter server for both users. Each token must open only its owner's address."""
        self.copy(VENV, "/opt")
        self.sh("ln -s /opt/integrations /kos/mem/jupyter")
        start, show = guide("teams")[-2:]
        start.commands = start.commands.replace("\nJOB\n", f"\n{keys}\nJOB\n")
        servers = {}
        for user in ("ann", "bob"):
            self.follow([Block(b.line, as_user(user, b.commands), b.directives, b.shown) for b in (start, show)])
            servers[user] = self.sh(as_user(user, show.commands)).split("/lab?")
        for user, other in (("ann", "bob"), ("bob", "ann")):
            address, token = servers[user]
            created = json.loads(self.sh(f"curl -fsS -X POST '{address}/api/contents?{token}'"))["path"]
            with self.subTest(user=user):
                self.assertEqual(self.sh(f"stat -c '%U %G %a' /kos/mem/vision/{created}"), f"{user} vision 664")
            self.refused(f"curl -fsS '{address}/api/contents?{servers[other][1]}'", "error: 403")
            job = self.sh(as_user(user, "realpath /kos/jobs/by-name/notebook"))
            self.refused(as_user(other, f"cat {job}/stderr"), "Permission denied")


class OneMachine(Case):
    count = 1

    def test_notebook_and_traces(self) -> None:
        self.copy(VENV, "/opt")
        for name in ("python", "tests/python", "docs/reference"):
            self.copy(ROOT / name, str(Path("/srv", name).parent))
        self.sh(f"PYTHONPATH=/srv/python:/srv/tests/python {PYTHON} -m unittest test_traces test_notebook")

    def test_transaction_cannot_remove_a_quota(self) -> None:
        self.copy(ROOT / "python", "/srv")
        self.sh("export PYTHONPATH=/srv/python; cd /kos/mem; mkdir -p team/tree")
        limit = """sudo python3 -c 'import os; os.setxattr("{}", "trusted.kos.quota", b"bytes=1G")'"""
        change = """python3 -c 'import kosfs\nwith kosfs.transaction("team/tree"): pass'"""
        self.sh(f"{limit.format('team')}; {change}; {limit.format('team/tree')}")
        self.refused(change, "would remove the quota of /kos/mem/team/tree")

    def test_teams(self) -> None:
        self.follow(guide("teams")[:-2])
        append = as_user("bob", "echo more >> /kos/mem/vision/cache/entry")
        self.refused(append, "Permission denied")
        self.sh(f"sudo usermod --append --groups vision bob; {append}")
        self.check_two_notebooks()

    def test_s3(self) -> None:
        self.copy(TARGET / "conda/rclone/bin/rclone", "/usr/local/bin")
        self.sh("export AWS_EC2_METADATA_DISABLED=true")
        self.follow(guide("s3-clients"))
        self.sh(f"cat client.py - <<'PYTHON' | python3{S3_CHECKS}PYTHON")

    def test_samba(self) -> None:
        # smbd must have the version of its libraries.
        package = subprocess.check_output(["dpkg-query", "-Wf", "samba=${Version}", "samba-libs"], text=True)
        with tempfile.TemporaryDirectory() as directory:
            subprocess.run(["apt-get", "download", "-qq", package], cwd=directory, check=True)
            subprocess.run(["dpkg", "--extract", *Path(directory).glob("*.deb"), directory], check=True)
            self.copy(Path(directory, "usr/sbin/smbd"), "/usr/sbin")
        configure, check = guide("samba")
        self.follow([configure])
        self.sh("sudo mkdir -p /var/lib/samba/private /var/{log,cache}/samba /run/samba; export PASSWD=example")
        self.sh("for user in ann bob; do printf '%s\\n' $PASSWD $PASSWD | sudo smbpasswd -sa $user; done; sudo smbd")
        self.follow([check])
        self.assertEqual(self.sh("sudo ss -ltnp | awk '/smbd/ { print $4 }'"), "127.0.0.1:445")
        client = "smbclient //127.0.0.1/kos"
        self.sh("head -c 20M /dev/urandom > big")
        self.sh(f"{client} -c 'mkdir d; put big; put greeting big:tag; rename big d/big; del greeting'")
        self.sh("cmp big /kos/mem/share/d/big; echo more | tee -a big /kos/mem/share/d/big")
        self.sh(f"{client} -c 'get d/big back; get d/big:tag tag'; cmp big back; cmp greeting tag")
        self.assertEqual(self.sh("find /kos/mem/share -type f -printf '%P %u %m'"), "d/big ann 664")
        self.refused(f"PASSWD=wrong {client} -c ls", "session setup failed")
        self.refused(f"USER=bob {client} -c 'put greeting'", "NT_STATUS_ACCESS_DENIED opening remote file")


class TwoMachines(Case):
    count = 2

    def start_kosfs(self) -> None:
        """Two machines cannot survive the leader's failure, which `Machines.start_kosfs` would wait for."""
        join = self.sh("sudo kos init --joins 1 --tier-ram 128M | grep 'sudo kos join'").splitlines()[-1]
        self.machines.require(2, f"{join} --tier-ram 128M")
        self.sh("until [ $(sudo kos status | grep -cE '^worker +[^ ]+ +up') = 2 ]; do sleep 1; done")

    def test_notebooks_with_network_and_the_same_port(self) -> None:
        group, directory = guide("teams")[:2]
        self.everywhere(group.commands + "sudo usermod --append --groups vision bob")
        self.follow([directory])
        self.check_two_notebooks("network = true")
        nodes = "cat /kos/jobs/by-name/notebook/nodes"
        self.assertNotEqual(self.sh(nodes), self.sh(as_user("bob", nodes)))

    def test_submitit_sets_up_pytorch(self) -> None:
        self.copy(VENV, "/opt")
        self.copy(ROOT / "tests/slurm/submitit_torch.py", "/srv")
        self.sh("kos slurm /kos/mem/bin; export PATH=/kos/mem/bin:$PATH; cd /kos/mem")
        self.assertIn("machine1 3\nmachine2 3", self.sh(f"{PYTHON} /srv/submitit_torch.py"))


if __name__ == "__main__":
    os.umask(0o022)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    unittest.main()
