"""A real S3 server for the tests: SeaweedFS, on one address of this machine, with its telemetry off.

It checks signatures, and its one user can neither create nor delete buckets. `build_command` and `create_bucket` also
serve the test node. Needs only the standard library.
"""

from __future__ import annotations

import json
import random
import socket
import subprocess
import time
import urllib.error
import urllib.request
import uuid
from pathlib import Path

from conda_forge import GO_VARIABLES

ACCESS_KEY = "GALATESTACCESSKEY"
SECRET_KEY = "gala-test-secret-7f3a9c"
NUM_PORTS = 8
"""The server listens on this many consecutive ports. The first is S3's."""
START_SECONDS = 180.0
NO_METADATA = {
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_METADATA_ENDPOINT": "http://127.0.0.1:1",
    "NO_GCE_CHECK": "true",
    "AZURE_IMDS_DISABLED": "true",
}
"""Keeps a client that finds no credentials from asking a cloud's metadata address."""

_SERVICES = ("s3", "filer", "master", "volume")
_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def build_command(weed: Path | str, folder: Path, port: int, host: str = "127.0.0.1") -> list[str]:
    """Write the configuration into `folder`, which also takes the data, and return the server's command line.

    Only S3 listens on `host`; the server's other parts, which check no credentials, stay on the loopback address.
    """
    folder.mkdir(parents=True, exist_ok=True)
    credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    user = {"name": "gala", "credentials": credentials, "actions": ["Read", "Write", "List", "Tagging"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    ports = [
        f"-{service}.port{kind}={port + index + offset}"
        for index, service in enumerate(_SERVICES)
        for kind, offset in (("", 0), (".grpc", len(_SERVICES)))
    ]
    return [
        *("env", *(f"{name}={value}" for name, value in GO_VARIABLES.items())),
        *(str(weed), "-logtostderr", "server", f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", *ports),
        *("-s3", f"-s3.ip.bind={host}", f"-s3.config={folder / 's3.json'}", "-s3.port.iceberg=0", "-s3.iam=false"),
        *("-master.telemetry=false", "-master.telemetry.url=", "-master.volumeSizeLimitMB=256"),
        "-master.peers=none",  # no election to wait for
        *("-volume.max=1000", "-volume.minFreeSpace=0", "-volume.preStopSeconds=0"),
    ]


def build_environment(endpoint: str) -> dict[str, str]:
    """Return the variables with which a client reaches the server at `endpoint`."""
    return NO_METADATA | {
        "AWS_ACCESS_KEY_ID": ACCESS_KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_REGION": "us-east-1",
    }


def create_bucket(port: int, name: str) -> None:
    """Create a bucket, which is a folder of the filer, on the server whose first port is `port`."""
    _request("POST", f"http://127.0.0.1:{port + 1}/buckets/{name}/")


def is_ready(port: int, host: str = "127.0.0.1") -> bool:
    """Return whether S3 responds and the server can store data."""
    try:
        _request("GET", f"http://{host}:{port}/healthz")
        for _ in range(2):  # once it has stored anything, it holds writes back until 15 s after its start
            _request("PUT", f"http://127.0.0.1:{port + 1}/ready", b"ready")
    except OSError:
        return False
    return True


def _request(method: str, url: str, data: bytes | None = None) -> None:
    try:
        _opener.open(urllib.request.Request(url, data, method=method), timeout=30).close()
    except urllib.error.HTTPError as error:
        error.close()
        raise


def find_ports() -> int:
    """Return the first of `NUM_PORTS` free ports, below those that the system assigns while the server is stopped."""
    while True:
        first = random.SystemRandom().randrange(20_000, 30_000, NUM_PORTS)
        try:
            for port in range(first, first + NUM_PORTS):
                socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        return first


class S3Server:
    """The server as a child process, with one bucket. It keeps its data and its ports from `stop` to `start`."""

    bucket = "gala-tests"

    def __init__(self, weed: Path, folder: Path) -> None:
        self.port = find_ports()
        self.environment = build_environment(f"http://127.0.0.1:{self.port}")
        self.uri = ""
        """The prefix that `choose_prefix` chose last."""
        self._folder = folder
        self._command = build_command(weed, folder, self.port)
        self._process: subprocess.Popen[bytes] | None = None
        self._has_bucket = False

    def choose_prefix(self) -> None:
        """Point `uri` at an empty prefix."""
        self.uri = f"s3://{self.bucket}/{uuid.uuid4().hex[:8]}"

    def start(self) -> None:
        """Start the server unless it is running, and wait until it is ready."""
        if self._process is not None:
            return
        log = self._folder / "log.txt"
        with log.open("ab") as output:
            # No inherited variables: SeaweedFS would make an administrator of the AWS_* credentials.
            self._process = subprocess.Popen(
                self._command, cwd=self._folder, env={"HOME": str(self._folder)}, stdout=output, stderr=output
            )
        deadline = time.monotonic() + START_SECONDS
        while not is_ready(self.port):
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.stop()
                raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text(errors='replace')[-4000:]}")
            time.sleep(0.1)  # the server announces its readiness nowhere
        if not self._has_bucket:
            create_bucket(self.port, self.bucket)
            self._has_bucket = True

    def stop(self) -> None:
        """Kill the server, as a crash would."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            for port in range(self.port, self.port + NUM_PORTS):
                for leftover in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    leftover.unlink(missing_ok=True)
