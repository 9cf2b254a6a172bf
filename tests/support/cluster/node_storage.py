"""The tests' S3 server inside the test node, and a bucket on it for one test."""

import contextlib
import json
import os
import secrets
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from unittest import mock

import s3_server
from gala.storage import StorageRefusedError, download_run
from live_cluster import NODE, Cluster, Namespace, Object, wait_for

NODE_IP = "10.244.0.1"
"""GALA_API_IP of node/env.sh: the address at which the pods of all nodes reach the first node's processes."""


@contextlib.contextmanager
def run_in_node(cluster: Cluster, log: Path, *command: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server inside the node until the block ends, which kills it. It inherits no variables."""
    clean = ("env", "-i", f"HOME={log.parent}", *command)
    with log.open("ab") as output:
        process = subprocess.Popen(
            [str(NODE / "enter.sh"), *clean],
            stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=cluster.environment, cwd=log.parent,
        )  # fmt: skip
    try:
        yield process
    finally:
        if process.poll() is None:
            # enter.sh forwards no signals. It exits once its child has, and with that the server's ports are free.
            children = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
            for pid in children or [process.pid]:
                os.kill(int(pid), signal.SIGKILL)
        process.wait(60)


class NodeS3Server:
    """The S3 server, for pods at `pod_endpoint` and for the tests at `endpoint`. `stop` keeps its data and ports."""

    def __init__(self, cluster: Cluster, weed: Path, folder: Path) -> None:
        self.port = s3_server.find_ports()
        self.endpoint = f"http://127.0.0.1:{self.port}"
        self.pod_endpoint = f"http://{NODE_IP}:{self.port}"
        self._cluster, self._log = cluster, folder / "log.txt"
        self._command = s3_server.build_command(weed, folder, self.port, NODE_IP)
        self._running: contextlib.ExitStack | None = None

    def start(self) -> None:
        """Start the server unless it is running, and wait until it is ready."""
        if self._running is not None:
            return
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(run_in_node(self._cluster, self._log, *self._command))
            relay = stack.enter_context(self._start_relay())
            stack.callback(relay.kill)

            def is_ready() -> bool:
                assert server.poll() is None, f"SeaweedFS exited:\n{self._log.read_text(errors='replace')[-4000:]}"
                assert relay.poll() is None, f"the relay cannot listen on port {self.port}"
                return s3_server.is_ready(self.port)

            wait_for("the S3 server is ready", is_ready)
            self._running = stack.pop_all()

    def stop(self) -> None:
        """Kill the server, as a crash would. Connections to it are then refused."""
        if self._running is not None:
            self._running.close()
            self._running = None
            for port in range(self.port, self.port + s3_server.NUM_PORTS):
                for leftover in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                    leftover.unlink(missing_ok=True)

    def create_bucket(self, namespace: Namespace) -> Bucket:
        """Start the server, and create an empty bucket with a Secret for it in the namespace."""
        self.start()
        bucket = Bucket(self, f"bucket-{secrets.token_hex(4)}")
        s3_server.create_bucket(self.port, bucket.name)
        secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": bucket.secret_name}}
        namespace.apply({**secret, "stringData": bucket.pod_environment})
        return bucket

    def _start_relay(self) -> subprocess.Popen[bytes]:
        """Forward the host's loopback ports of S3 and of the filer, which creates buckets, into the node."""
        node = Path(self._cluster.environment["GALA_STATE"], "run/init.pid").read_text().strip()
        s3, filer = self.port, self.port + 1
        ports = (f"{s3}={NODE_IP}:{s3}", f"{filer}=127.0.0.1:{filer}")
        return subprocess.Popen([sys.executable, str(NODE / "lib/relay.py"), node, *ports], stdin=subprocess.DEVNULL)


@dataclass(frozen=True)
class Bucket:
    """A bucket, whose credentials are in the Secret `secret_name` of the test's namespace."""

    server: NodeS3Server
    name: str
    secret_name: str = "storage"

    @property
    def uri(self) -> str:
        return f"s3://{self.name}"

    @property
    def storage(self) -> dict[str, str]:
        """The value of `spec.storage`."""
        return {"uri": self.uri, "secretName": self.secret_name}

    @property
    def environment(self) -> dict[str, str]:
        """The variables with which a command on the host reaches the bucket."""
        return s3_server.build_environment(self.server.endpoint)

    @property
    def pod_environment(self) -> dict[str, str]:
        """The content of the Secret."""
        return s3_server.build_environment(self.server.pod_endpoint)

    def fetch(self, run: str, *patterns: str) -> dict[str, bytes]:
        """Download the run at `run` in the bucket, with all checkpoints, and return its files by their relative paths.

        With `patterns`, only the files that match one are downloaded. A run that is not stored yet has no files.
        """
        with tempfile.TemporaryDirectory() as folder, mock.patch.dict(os.environ, self.environment):
            try:
                paths = download_run(
                    f"{self.uri}/{run}",
                    Path(folder),
                    checkpoints="all",
                    include=lambda path: any(fnmatch(path, pattern) for pattern in patterns or ("*",)),
                )
            except StorageRefusedError as error:
                if "there is no run" not in str(error):
                    raise
                return {}
            return {path: Path(folder, path).read_bytes() for path in paths}

    def read_records(self, run: str, rank: int) -> list[Object]:
        """Return the stored records of a rank's metrics.jsonl."""
        path = f"learner-{rank}/metrics.jsonl"
        return [json.loads(line) for line in self.fetch(run, path).get(path, b"").splitlines()]
