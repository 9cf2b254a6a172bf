"""The Kubernetes API requests that the commands need, with failures translated into GalaErrors.

The Kubernetes client is an optional dependency (the `cluster` extra) and is imported on first use. Responses
are parsed as plain JSON, so the client's generated models need not match the server's version.
"""

from __future__ import annotations

import contextlib
import email.utils
import json
import os
import shlex
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote, urlsplit

import yaml

from gala import names
from gala.errors import (
    ClusterError,
    LoginError,
    NotFoundError,
    UnreachableError,
    UsageError,
    describe_installation,
)
from gala.remote.api_errors import translate_error
from gala.remote.login import PluginLogin
from gala.support.arguments import spell_option
from gala.support.safe_json import items, mapping, text

UNREACHABLE_SECONDS: Final = 300.0
"""Time for which a running command retries an unreachable API server. Runs themselves do not depend on the server."""
FIELD_MANAGER: Final = "gala"
"""The server-side apply manager of the fields that `gala submit` sets."""
TIMEOUT_SECONDS: Final = (10.0, 30.0)
"""Connect and read timeouts."""
FOLLOW_TIMEOUT_SECONDS: Final = (10.0, 86_400.0)
"""Connect and read timeouts while following a log; a learner may print nothing for a long time."""
CLOSE_TIMEOUT_SECONDS: Final = 5.0
"""Time allowed for a port-forward's thread to exit."""
MAX_LINE_BYTES: Final = 64 * 1024
"""Longer log lines are split."""
SERVICE_ACCOUNT_NAMESPACE: Final = Path("/var/run/secrets/kubernetes.io/serviceaccount/namespace")


@dataclass(frozen=True, kw_only=True, slots=True)
class Pod:
    """The fields of a pod that the commands use."""

    name: str
    uid: str
    rank: int | None
    """None for the results pod."""
    started: bool
    """Whether GALA's container is running or has run, and therefore has a log."""
    reason: str
    """The reason why the container has not started; meaningful only while `started` is false."""
    running: bool


class RemoteCluster:
    """A client for one namespace of one cluster. Its methods raise only GalaError."""

    def __init__(self, configuration: Any, namespace: str, cli_flags: str = "", loader: Any = None) -> None:
        """Wrap a `kubernetes.client.Configuration`. `connect` builds one, with the `loader` of a kubeconfig."""
        from kubernetes import client

        # Disable urllib3's retries: callers that wait for the cluster tell the user and retry themselves.
        configuration.retries = False
        configuration.connection_pool_maxsize = names.MAX_LEARNERS  # each followed log holds one connection
        api = client.ApiClient(configuration)
        if configuration.verify_ssl:
            api.rest_client.pool_manager.connection_pool_kw["ssl_context"] = _create_ssl_context(configuration)
        self._objects = client.CustomObjectsApi(api)
        self._core = client.CoreV1Api(api)
        self._configuration = configuration
        self._login = PluginLogin(loader, configuration, api.rest_client.pool_manager)
        self._clock_offset = timedelta()
        self.namespace = namespace
        self.cli_flags = cli_flags
        """Flags that select this cluster and namespace, such as ` --namespace team`; appended to suggested commands."""

    @classmethod
    def connect(
        cls, *, kubeconfig: str | None = None, context: str | None = None, namespace: str | None = None
    ) -> RemoteCluster:
        """Connect to the cluster that kubectl would use: --kubeconfig, KUBECONFIG, ~/.kube/config, or in-cluster.

        Raises: UsageError if no cluster is configured or the Kubernetes client is not installed.
        """
        try:
            from kubernetes import client, config
            from kubernetes.config.kube_config import KubeConfigLoader, KubeConfigMerger
        except ImportError as error:
            raise UsageError(
                f"cluster commands need the [cluster] extra (the Kubernetes client); {describe_installation('cluster')}"
            ) from error
        configuration = client.Configuration()
        files = kubeconfig or os.environ.get("KUBECONFIG") or "~/.kube/config"
        # Path.expanduser raises if the user has no home directory, as is common in containers.
        paths = [Path(os.path.expanduser(name)) for name in files.split(os.pathsep) if name]  # noqa: PTH111
        found = any(path.is_file() for path in paths)
        if not found and not kubeconfig and not context and "KUBERNETES_SERVICE_HOST" in os.environ:
            try:
                config.load_incluster_config(client_configuration=configuration)
                default_namespace = SERVICE_ACCOUNT_NAMESPACE.read_text(encoding="utf-8").strip()
            except (config.ConfigException, OSError) as error:
                raise UsageError(f"cannot load this pod's service account credentials: {error}") from error
            return cls(
                configuration,
                namespace or default_namespace,
                _format_flags(namespace=namespace if namespace != default_namespace else None),
            )
        if not found:
            subject = f"{files} is a folder" if any(path.is_dir() for path in paths) else f"there is no {files}"
            raise UsageError(f"no cluster is configured: {subject}; name a file with {spell_option('kubeconfig')}")
        try:
            # `load_kube_config` would require a valid current context even when another one is requested.
            merged = KubeConfigMerger(files)
            # With several files, kubectl uses the first file's current context and the Python client the last one's.
            current = next(filter(None, (file.get("current-context") for file in merged.config_files.values())), None)
            # With no base path, relative paths are resolved against the file that contains them.
            loader = KubeConfigLoader(merged.config, active_context=context or current, config_base_path=None)
            loader.load_and_set(configuration)
            _match_kubectl(loader, configuration)
        except (config.ConfigException, OSError, ValueError, LookupError, TypeError, yaml.YAMLError) as error:
            subject = f"context {context} of {files}" if context else files
            raise UsageError(f"{subject} cannot be used: {' '.join(str(error).split())}") from error
        default_namespace = (loader.current_context.get("context") or {}).get("namespace") or "default"
        namespace = namespace or default_namespace
        cli_flags = _format_flags(
            namespace=namespace if namespace != default_namespace else None, context=context, kubeconfig=kubeconfig
        )
        return cls(configuration, namespace, cli_flags, loader)

    @property
    def server(self) -> str:
        """The API server's URL."""
        return str(self._configuration.host)

    def now(self) -> datetime:
        """Return the cluster's time, going by the last response. This machine's clock may be wrong."""
        return datetime.now(UTC) + self._clock_offset

    def apply(self, document: Mapping[str, Any], *, dry_run: bool = False) -> dict[str, Any]:
        """Create or update a GalaRun by server-side apply and return the stored object.

        With `dry_run`, nothing is stored, and the result is the object that would have been.
        """
        return self._request_json(
            self._objects.patch_namespaced_custom_object,
            **self._resource_arguments(),
            name=document["metadata"]["name"],
            body=dict(document),
            field_manager=FIELD_MANAGER,
            field_validation="Strict",
            dry_run="All" if dry_run else None,
            force=True,  # the submitted file overrides an earlier `kubectl scale`
            _content_type="application/apply-patch+yaml",
        )

    def patch_spec(self, name: str, uid: str, fields: Mapping[str, Any]) -> None:
        """Merge fields into the spec of the GalaRun with this uid. The server refuses that for another run."""
        self._request_json(
            self._objects.patch_namespaced_custom_object,
            **self._resource_arguments(),
            name=name,
            body={"metadata": {"uid": uid}, "spec": dict(fields)},
            field_validation="Strict",
            _content_type="application/merge-patch+json",
        )

    def create_secret(self, document: Mapping[str, Any], *, dry_run: bool = False) -> bool:
        """Create a Secret unless it exists, and return whether it is new. Any other verb would let a role read all."""
        from kubernetes.client import ApiException

        with self._translate_errors():
            try:
                response = self._request(
                    self._core.create_namespaced_secret,
                    timeout=TIMEOUT_SECONDS,
                    namespace=self.namespace,
                    body=dict(document),
                    field_manager=FIELD_MANAGER,
                    dry_run="All" if dry_run else None,
                )
            except ApiException as error:
                if error.status == HTTPStatus.CONFLICT:
                    return False
                raise
            json.loads(response.data)  # frees the connection, and raises for a proxy's login page
        return True

    def get_secret(self, name: str) -> dict[str, Any]:
        """Return a Secret. Raises: NotFoundError if it does not exist."""
        return self._request_json(self._core.read_namespaced_secret, namespace=self.namespace, name=name)

    def get_config_map(self, name: str) -> dict[str, Any]:
        """Return a ConfigMap. Raises: NotFoundError if it does not exist."""
        return self._request_json(self._core.read_namespaced_config_map, namespace=self.namespace, name=name)

    def get(self, name: str) -> dict[str, Any]:
        """Return a GalaRun. Raises: NotFoundError if it does not exist."""
        found = self.find(name)
        if found is None:
            raise NotFoundError(f"there is no run {name} in namespace {self.namespace}")
        return found

    def find(self, name: str) -> dict[str, Any] | None:
        """Return a GalaRun, or None if the server reports that no run has this name. Any other 404 is an error."""
        try:
            return self._request_json(
                self._objects.get_namespaced_custom_object, **self._resource_arguments(), name=name
            )
        except NotFoundError:
            return None

    def list_runs(self, *, all_namespaces: bool = False) -> list[Mapping[str, Any]]:
        """Return the GalaRuns of this namespace, or of all namespaces."""
        kind = self._resource_arguments()
        if all_namespaces:
            del kind["namespace"]
            # Listing across all namespaces uses the same path as listing a cluster-scoped resource.
            return items(self._request_json(self._objects.list_cluster_custom_object, **kind).get("items"))
        return items(self._request_json(self._objects.list_namespaced_custom_object, **kind).get("items"))

    def delete(self, name: str, uid: str) -> None:
        """Delete the GalaRun with this uid, if it still exists. The object disappears once its pods are gone."""
        with contextlib.suppress(NotFoundError):
            self._request_json(
                self._objects.delete_namespaced_custom_object,
                **self._resource_arguments(),
                name=name,
                # All options go in the body: if there is one, the API server ignores options in the query.
                body={
                    "apiVersion": "v1",
                    "kind": "DeleteOptions",
                    "preconditions": {"uid": uid},
                    "propagationPolicy": "Foreground",
                },
            )

    def list_pods(self, run_name: str, run_uid: str) -> list[Pod]:
        """Return the pods with the run's labels, sorted by rank, with the results pod last."""
        body = self._request_json(
            self._core.list_namespaced_pod,
            namespace=self.namespace,
            label_selector=f"{names.LABEL_RUN}={run_name},{names.LABEL_RUN_UID}={run_uid}",
        )
        pods = [_parse_pod(item) for item in items(body, "items")]
        return sorted(pods, key=lambda pod: (pod.rank is None, pod.rank or 0, pod.name))

    def list_events(self, run_name: str, run_uid: str) -> list[Mapping[str, Any]]:
        """Return the Events about the GalaRun with this uid. The cluster keeps them for about an hour."""
        body = self._request_json(
            self._core.list_namespaced_event,
            namespace=self.namespace,
            field_selector=f"involvedObject.name={run_name},involvedObject.uid={run_uid}",
        )
        return items(body, "items")

    def stream_log(
        self, pod: Pod, *, follow: bool = False, tail: int | None = None, since_seconds: int | None = None
    ) -> Iterator[str]:
        """Yield the log lines of GALA's container in a pod as they arrive."""
        with self._translate_errors():
            response = self._request(
                self._core.read_namespaced_pod_log,
                timeout=FOLLOW_TIMEOUT_SECONDS if follow else TIMEOUT_SECONDS,
                name=pod.name,
                namespace=self.namespace,
                container=_container_name(pod.rank),
                follow=follow,
                tail_lines=tail,
                since_seconds=since_seconds,
            )
            pending = b""
            for chunk in response.stream(64 * 1024):
                *lines, pending = (pending + chunk).split(b"\n")
                yield from (line.decode(errors="replace") for line in lines)
                if len(pending) > MAX_LINE_BYTES:
                    yield pending.decode(errors="replace")
                    pending = b""
            if pending:
                yield pending.decode(errors="replace")

    @contextlib.contextmanager
    def forward_port(self, pod: str, port: int) -> Iterator[socket.socket]:
        """Open a connection to a pod's port, forwarded through the API server and the pod's node."""
        from kubernetes import client, stream

        self._login.renew()
        # Use a separate client, because the port-forward replaces the client's transport while it connects.
        core = client.CoreV1Api(client.ApiClient(self._configuration))
        with self._translate_errors():
            forward = stream.portforward(
                core.connect_get_namespaced_pod_portforward, pod, self.namespace, ports=str(port)
            )
        try:
            yield forward.socket(port)
        except OSError as error:
            raise ClusterError(
                f"the connection to pod {pod} broke: {forward.error(port) or _root_cause(error)}"
            ) from error
        finally:
            _drain(forward.socket(port))
            forward.close()
            # The client's thread exits now, but leaves its websocket open if the remote side closed first.
            # Only its target identifies it: the client keeps no handle, and names all threads for one port alike.
            for thread in threading.enumerate():
                if getattr(getattr(thread, "_target", None), "__self__", None) is forward:
                    thread.join(CLOSE_TIMEOUT_SECONDS)
            forward.websocket.shutdown()

    def _resource_arguments(self) -> dict[str, Any]:
        return {
            "group": names.GROUP,
            "version": names.VERSION,
            "namespace": self.namespace,
            "plural": names.PLURAL,
        }

    def _request_json(self, method: Callable[..., Any], **arguments: Any) -> dict[str, Any]:
        with self._translate_errors():
            response = self._request(method, timeout=TIMEOUT_SECONDS, **arguments)
            body = json.loads(response.data)
        with contextlib.suppress(ValueError, TypeError, OverflowError):  # a proxy may drop or garble the header
            self._clock_offset = email.utils.parsedate_to_datetime(response.headers.get("Date", "")) - datetime.now(UTC)
        if not isinstance(body, dict):
            raise ClusterError(f"{self.server} does not respond like a Kubernetes API server")
        return body

    def _request(self, method: Callable[..., Any], *, timeout: tuple[float, float], **arguments: Any) -> Any:
        self._login.renew()
        given = {key: value for key, value in arguments.items() if value is not None}
        return method(**given, _preload_content=False, _request_timeout=timeout)

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from kubernetes.client import ApiException
        from urllib3.exceptions import HTTPError

        try:
            yield
        except ApiException as error:
            # For a rejected websocket handshake, only the chained exception has the status and the body.
            handshake_error = error.__context__
            status = error.status or getattr(handshake_error, "status_code", 0)
            raise translate_error(
                status, str(error.reason or ""), error.body or getattr(handshake_error, "resp_body", None)
            ) from error
        except (HTTPError, OSError) as error:
            raise UnreachableError(f"the cluster at {self.server} is unreachable: {_root_cause(error)}") from error
        except (ValueError, RecursionError) as error:
            raise ClusterError(f"{self.server} does not respond like a Kubernetes API server") from error


def _drain(channel: socket.socket) -> None:
    """End a forwarded connection and discard what is unread. Closing it at once would crash the client's thread."""
    with contextlib.suppress(OSError):
        channel.settimeout(CLOSE_TIMEOUT_SECONDS)
        channel.shutdown(socket.SHUT_WR)
        while channel.recv(64 * 1024):  # ends when that thread sees the shutdown
            pass


def _match_kubectl(loader: Any, configuration: Any) -> None:
    """Adjust a loaded kubeconfig where the Python client interprets it differently from kubectl.

    The loader is adjusted too, because it copies its values into the configuration again before every request.

    Raises:
        UsageError: the kubeconfig needs a SOCKS proxy, which only kubectl supports.
        LoginError: the credential plugin failed.
    """
    import urllib3
    from kubernetes.client.rest import should_bypass_proxies

    if hasattr(loader, "token"):
        loader.token = loader.token.strip()  # a tokenFile usually ends with a newline
    elif "exec" in (loader._user or ()) and not configuration.cert_file:  # the loader only logs this failure
        program = loader._user["exec"]["command"]
        raise LoginError(f"the kubeconfig's credential plugin {program} failed; log in again")
    # Without this, port-forwards trust only public CAs, and not a company CA in the system's trust store.
    trusted = configuration.ssl_ca_cert or ssl.get_default_verify_paths().cafile
    loader.ssl_ca_cert = configuration.ssl_ca_cert = trusted
    if not configuration.verify_ssl:  # the user chose this; a warning on every request would bury the output
        urllib3.disable_warnings(urllib3.exceptions.InsecureRequestWarning)
    if hasattr(loader, "proxy"):  # the kubeconfig's proxy-url; NO_PROXY applies only to proxies from the environment
        configuration.no_proxy = "none.invalid"  # an empty value would fall back to the environment
    proxy = urlsplit(configuration.proxy or "")
    if proxy.username:
        credentials = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        configuration.proxy_headers = urllib3.make_headers(proxy_basic_auth=credentials)
    if proxy.scheme.startswith("socks") and not should_bypass_proxies(configuration.host, configuration.no_proxy or ""):
        # With an extra package the client could send API requests, but not forward ports, so fetching would fail.
        raise UsageError(
            f"the proxy for {configuration.host} is a SOCKS proxy, which gala does not support; "
            f"run `kubectl proxy`, and choose a {spell_option('context')} whose cluster has the server http://127.0.0.1:8001"
        )


def _create_ssl_context(configuration: Any) -> ssl.SSLContext:
    """Return a context that accepts the same CAs as kubectl.

    By default, Python rejects CAs without key identifiers, such as those of EKS.
    """
    from urllib3.util import create_urllib3_context

    context = create_urllib3_context()
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if not configuration.ssl_ca_cert:  # urllib3 loads the defaults only into contexts that it creates itself
        context.load_default_certs()
    return context


def _format_flags(**given: str | None) -> str:
    return "".join(f" --{name} {shlex.quote(value)}" for name, value in given.items() if value)


def _parse_pod(item: Mapping[str, Any]) -> Pod:
    metadata, status = mapping(item, "metadata"), mapping(item, "status")
    label = text(metadata, "labels", names.LABEL_RANK)
    rank = int(label) if label.isascii() and label.isdigit() else None
    # Look the container up by name: the kubelet sorts statuses by name, and an injected sidecar may come first.
    states = {each.get("name"): mapping(each, "state") for each in items(status, "containerStatuses")}
    state = states.get(_container_name(rank), {})
    return Pod(
        name=text(metadata, "name"),
        uid=text(metadata, "uid"),
        rank=rank,
        started="running" in state or "terminated" in state,
        reason=text(state, "waiting", "reason") or text(status, "reason") or text(status, "phase") or "Pending",
        running="running" in state and not metadata.get("deletionTimestamp"),
    )


def _container_name(rank: int | None) -> str:
    """Return the name of GALA's container in a learner pod, or in the results pod if `rank` is None."""
    return names.CONTAINER_RESULTS if rank is None else names.CONTAINER_LEARNER


def _root_cause(error: BaseException) -> str:
    """Describe the root cause of a chain of exceptions, such as `Connection refused`."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, TimeoutError):
            return "timed out"
        if isinstance(cause, OSError) and cause.strerror:
            return str(cause.strerror)
        cause = cause.__cause__ or cause.__context__
    return " ".join(str(error).split()) or type(error).__name__
