"""Runs the real S3 servers that conda.sh installs. MinIO and SeaweedFS honour `If-Match`; rclone ignores it."""

import json
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import botocore.config
import botocore.exceptions
import botocore.handlers
import botocore.session

from cluster import HERE, SWITCH, wait_until

ACCESS_KEY, SECRET_KEY = "test-access-key", "test-secret-key"
KEYS = f"AWS_ACCESS_KEY_ID={ACCESS_KEY} AWS_SECRET_ACCESS_KEY={SECRET_KEY}"
BUCKET = "bucket"
PORTS = {"minio": 9000, "rclone": 9100, "seaweedfs": 9200}


def install(*names: str) -> None:
    subprocess.run([HERE / "../../tools/conda.sh", *names], check=True)


def installation(name: str) -> Path:
    return Path(os.environ["CARGO_TARGET_DIR"]).resolve() / "conda" / name


class Store:
    """A client of one server's bucket. It bypasses the proxy, so its requests are not counted."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.url = f"http://{SWITCH}:{port}"
        self.client = botocore.session.Session().create_client(
            "s3",
            region_name="us-east-1",
            endpoint_url=self.url,
            aws_access_key_id=ACCESS_KEY,
            aws_secret_access_key=SECRET_KEY,
            config=botocore.config.Config(proxies={}, retries={"max_attempts": 0}, defaults_mode="legacy"),
        )
        # After an empty upload with `Expect: 100-continue`, botocore hangs in its next request.
        self.client.meta.events.unregister("before-call.s3", botocore.handlers.add_expect_header)

    def put(self, key: str, data: bytes) -> None:
        self.client.put_object(Bucket=BUCKET, Key=key, Body=data)

    def read(self, key: str) -> bytes:
        return bytes(self.client.get_object(Bucket=BUCKET, Key=key)["Body"].read())

    def delete(self, key: str) -> None:
        self.client.delete_object(Bucket=BUCKET, Key=key)

    def keys(self, prefix: str) -> list[str]:
        """Returns the first 1,000 keys with a prefix."""
        return [entry["Key"] for entry in self.client.list_objects_v2(Bucket=BUCKET, Prefix=prefix).get("Contents", [])]

    def is_ready(self) -> bool:
        """Creates the bucket, and returns whether the server accepts an object."""
        try:
            if not self.client.list_buckets().get("Buckets"):
                self.client.create_bucket(Bucket=BUCKET)
            self.put("ready", b"ready")
        except (botocore.exceptions.BotoCoreError, botocore.exceptions.ClientError):
            return False
        return True


@contextmanager
def serve(name: str, parent: Path) -> Iterator[Store]:
    """Runs a server that stores its objects in `parent`/`name`/data."""
    home, port = parent / name, PORTS[name]
    (home / "data").mkdir(parents=True)
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "List", "Write"]}
    (home / "users.json").write_text(json.dumps({"identities": [identity]}))
    command = {
        "minio": f"minio server --quiet --address {SWITCH}:{port} data",
        "rclone": f"rclone serve s3 --addr {SWITCH}:{port} --auth-key {ACCESS_KEY},{SECRET_KEY} data",
        "seaweedfs": f"weed server -dir=data -ip={SWITCH} -master.telemetry=false -master.volumeSizeLimitMB=256"
        f" -volume.max=64 -filer.localSocket=filer.sock -s3 -s3.port={port} -s3.port.iceberg=0"
        " -s3.localSocket=s3.sock -s3.config=users.json",
    }[name]
    variables = {"PATH": f"{installation(name)}/bin:/usr/bin", "HOME": str(home), "AWS_EC2_METADATA_DISABLED": "true"}
    variables |= {"MINIO_ROOT_USER": ACCESS_KEY, "MINIO_ROOT_PASSWORD": SECRET_KEY}
    variables |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CALLHOME_ENABLE": "off"}
    with (
        (home / "log").open("w") as log,
        subprocess.Popen(command.split(), cwd=home, env=variables, stdout=log, stderr=log) as process,
    ):
        try:
            store = Store(port)
            wait_until(f"{name} has started", lambda: process.poll() is not None or store.is_ready())
            assert process.poll() is None, (home / "log").read_text()
            yield store
        finally:
            process.kill()
