"""HTTP requests to a pod, through a port-forward of the API server. The responses are untrusted."""

from __future__ import annotations

import contextlib
import http.client
from collections.abc import Iterator
from typing import IO, Final

from gala.errors import ClusterError, RunError
from gala.remote.client import RemoteCluster
from gala.support import http_client

READ_TIMEOUT_SECONDS: Final = 60.0
"""A download fails if the pod sends nothing for this long."""


class PodConnection:
    """One connection to a pod's HTTP server, for consecutive requests. `connect_to_pod` opens it."""

    def __init__(self, pod: str, connection: http.client.HTTPConnection) -> None:
        self.pod = pod
        self._connection = connection

    def download(self, target: str, file: IO[bytes], *, max_bytes: int) -> int:
        """Write the body of GET `target` to `file`, and return its size in bytes.

        Raises:
            ClusterError: the pod refuses, sends more than `max_bytes`, or the connection breaks.
            RunError: `file` cannot be written.
        """

        def write(chunk: bytes) -> None:
            try:
                file.write(chunk)
            except OSError as error:  # must not be mistaken for a connection error
                raise RunError(f"the results cannot be written: {error.strerror}") from error

        try:
            return http_client.get_blocking(self._connection, target, write, max_bytes=max_bytes)
        except http_client.StatusError as error:
            raise ClusterError(f"pod {self.pod} refused the download ({error.status}): {error.text}") from error
        except http_client.ResponseError as error:
            raise ClusterError(f"the download from pod {self.pod} failed: {error}") from error


@contextlib.contextmanager
def connect_to_pod(cluster: RemoteCluster, pod: str, port: int) -> Iterator[PodConnection]:
    """Open a connection to a pod's HTTP port. Raises: GalaError."""
    connection = http.client.HTTPConnection(pod)
    connection.auto_open = 0  # after the pod has closed the connection, its name must not be dialled directly
    try:
        with cluster.forward_port(pod, port) as channel:
            channel.settimeout(READ_TIMEOUT_SECONDS)
            connection.sock = channel
            yield PodConnection(pod, connection)
    except http.client.HTTPException as error:
        raise ClusterError(f"no valid response from pod {pod}: {str(error) or type(error).__name__}") from error
