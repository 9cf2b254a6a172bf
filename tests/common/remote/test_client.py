"""Cluster selection from the kubeconfig, and the errors for a cluster that cannot be used."""

from __future__ import annotations

import gc
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import yaml
from kubernetes.client import ApiException
from kubernetes.stream import ws_client
from websocket import WebSocketBadStatusException

from certificates import NAME, Authority, mount
from gala.errors import UnreachableError, UsageError, describe_installation
from gala.remote.client import RemoteCluster
from remote_cluster import FakeCluster, Gala

pytestmark = pytest.mark.usefixtures("cluster")


@pytest.mark.slow
def test_an_unreachable_cluster_is_a_one_line_error(gala: Gala, tmp_path: Path) -> None:
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        config = yaml.safe_load((tmp_path / "kubeconfig").read_text())
        config["clusters"][0]["cluster"]["server"] = f"http://127.0.0.1:{reserved.getsockname()[1]}"
        (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
        code, _, err = gala("status")
    assert code == 1
    assert err.startswith("error: the cluster at http://127.0.0.1:")
    assert err.endswith("unreachable: Connection refused\n")


@pytest.mark.parametrize(
    ("content", "arguments", "text"),
    [
        pytest.param(None, (), "no cluster is configured", id="no kubeconfig"),
        pytest.param(None, ("--kubeconfig", "nowhere"), "there is no nowhere", id="no such file"),
        pytest.param(None, ("--kubeconfig", "/usr"), "/usr is a folder", id="a folder"),
        pytest.param("", (), "cannot be used", id="empty"),
        pytest.param("a: [", (), "cannot be used", id="no yaml"),
        pytest.param("[]", (), "cannot be used", id="a list"),
        pytest.param("keep", ("--context", "moon"), "context moon of", id="no such context"),
    ],
)
def test_an_unusable_kubeconfig_is_a_one_line_error(
    gala: Gala,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    content: str | None,
    arguments: tuple[str, ...],
    text: str,
) -> None:
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    if content is None:
        (tmp_path / "kubeconfig").unlink()
    elif content != "keep":
        (tmp_path / "kubeconfig").write_text(content)
    code, out, err = gala("status", *arguments)
    assert (code, out) == (2, "")
    assert text in err
    assert len(err.splitlines()) == 1


def test_a_kubeconfig_is_interpreted_as_by_kubectl(tmp_path: Path, cluster: Any) -> None:
    """An explicit context needs no current one, a token file may end with a newline, a proxy may have a password."""
    config = yaml.safe_load(Path(cluster.kubeconfig(tmp_path / "config")).read_text())
    config["current-context"] = "deleted-long-ago"
    (tmp_path / "token").write_text("sesame\n")
    config["users"][0]["user"] = {"tokenFile": "token"}
    (tmp_path / "config").write_text(yaml.safe_dump(config))
    connected = RemoteCluster.connect(kubeconfig=str(tmp_path / "config"), context="there")
    assert connected.namespace == "elsewhere"
    assert connected.list_runs() == []
    config["clusters"][0]["cluster"]["proxy-url"] = "http://me:open%20up@proxy.example:3128"
    (tmp_path / "config").write_text(yaml.safe_dump(config))
    behind = RemoteCluster.connect(kubeconfig=str(tmp_path / "config"), context="there")
    assert behind._configuration.proxy_headers == {"proxy-authorization": "Basic bWU6b3BlbiB1cA=="}


def test_a_proxy_that_a_kubeconfig_names_is_used_whatever_no_proxy_says(
    gala: Gala, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cluster: FakeCluster
) -> None:
    config = yaml.safe_load((tmp_path / "kubeconfig").read_text())
    config["clusters"][0]["cluster"] = {
        "server": "http://127.0.0.1:9",
        "proxy-url": cluster.url,
    }  # nothing listens on that port
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    monkeypatch.setenv("no_proxy", "127.0.0.0/8")
    assert gala("status")[0] == 0


def test_a_socks_proxy_is_a_one_line_error_with_a_workaround(
    gala: Gala, monkeypatch: pytest.MonkeyPatch, cluster: FakeCluster
) -> None:
    monkeypatch.setenv("http_proxy", "socks5://localhost:1080")
    monkeypatch.setenv("no_proxy", "")
    code, out, err = gala("status")
    assert (code, out, len(err.splitlines())) == (2, "", 1)
    assert "`kubectl proxy`" in err
    monkeypatch.setenv("no_proxy", "127.0.0.0/8")
    assert gala("status")[0] == 0


def test_a_failed_credential_plugin_is_reported_before_any_request(
    gala: Gala, tmp_path: Path, cluster: FakeCluster
) -> None:
    """The AWS plugin fails when its session expires. An anonymous request would give a misleading permission error."""
    config = yaml.safe_load((tmp_path / "kubeconfig").read_text())
    plugin = {"apiVersion": "client.authentication.k8s.io/v1", "command": "false"}
    config["users"][0]["user"] = {"exec": plugin}
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    code, _, err = gala("status")
    assert (code, cluster.requests) == (2, [])
    assert "credential plugin false" in err
    assert "log in again" in err


def use_plugin(kubeconfig: Path, *answers: tuple[dict[str, str], int]) -> Path:
    """Add a plugin that gives each of these credentials once, for so many seconds. Return the file of those left."""
    left = kubeconfig.with_name("answers")
    kind = {"apiVersion": "client.authentication.k8s.io/v1", "kind": "ExecCredential"}
    with left.open("w") as file:
        for status, seconds in answers:
            expiry = f"{datetime.now(UTC) + timedelta(seconds=seconds):%Y-%m-%dT%H:%M:%SZ}"
            print(json.dumps(kind | {"status": status | {"expirationTimestamp": expiry}}), file=file)
    config = yaml.safe_load(kubeconfig.read_text())
    arguments = ["-c", f"head -n 1 {left} && sed -i 1d {left}"]
    config["users"][0]["user"] = {"exec": {"apiVersion": kind["apiVersion"], "command": "sh", "args": arguments}}
    kubeconfig.write_text(yaml.safe_dump(config))
    return left


def test_a_credential_plugin_runs_again_only_when_its_token_has_expired(tmp_path: Path, cluster: FakeCluster) -> None:
    kubeconfig = cluster.kubeconfig(tmp_path / "config")
    left = use_plugin(Path(kubeconfig), ({"token": "old"}, 0), ({"token": "sesame"}, 240), ({"token": "unused"}, 240))
    connected = RemoteCluster.connect(kubeconfig=kubeconfig)
    for _ in range(10):
        assert connected.list_runs() == []
    assert len(left.read_text().splitlines()) == 1


@pytest.mark.slow
def test_an_expired_certificate_of_a_credential_plugin_is_renewed(tmp_path: Path) -> None:
    authority = Authority()
    secret = mount(tmp_path, authority.secret())
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=secret / "ca.crt")
    tls.load_cert_chain(secret / "tls.crt", secret / "tls.key")
    tls.verify_flags, tls.verify_mode = ssl.VERIFY_DEFAULT, ssl.CERT_REQUIRED
    expired, valid = (
        {"clientCertificateData": each["tls.crt"].decode(), "clientKeyData": each["tls.key"].decode()}
        for each in (authority.secret(hours=(-2, -1)), authority.secret())
    )
    with FakeCluster(tls) as cluster:
        cluster.authorization = None
        kubeconfig = Path(cluster.kubeconfig(tmp_path / "config"))
        config = yaml.safe_load(kubeconfig.read_text())
        config["clusters"][0]["cluster"] |= {"tls-server-name": NAME, "certificate-authority": "ca.crt"}
        kubeconfig.write_text(yaml.safe_dump(config))
        use_plugin(kubeconfig, (expired, 0), (expired, 0), (valid, 3600))
        connected = RemoteCluster.connect(kubeconfig=str(kubeconfig))
        with pytest.raises(UnreachableError):
            connected.list_runs()
        assert cluster.requests == []
        assert connected.list_runs() == []
        del connected  # the server cannot finish closing a TLS connection that the client keeps
        gc.collect()


def test_the_first_of_several_kubeconfigs_sets_the_current_context(tmp_path: Path, cluster: Any) -> None:
    config = yaml.safe_load(Path(cluster.kubeconfig(tmp_path / "first", namespace="team")).read_text())
    (tmp_path / "second").write_text(yaml.safe_dump({**config, "current-context": "there"}))
    files = [str(tmp_path / name) for name in ("first", "second")]
    assert RemoteCluster.connect(kubeconfig=os.pathsep.join(files)).namespace == "team"
    assert RemoteCluster.connect(kubeconfig=os.pathsep.join(reversed(files))).namespace == "elsewhere"


@pytest.fixture
def tls_cluster(tmp_path: Path) -> Iterator[FakeCluster]:
    """A cluster whose CA has no key identifiers, like those of EKS. The kubeconfig does not name the CA yet."""
    secret = mount(tmp_path, Authority().secret())
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(secret / "tls.crt", secret / "tls.key")
    with FakeCluster(tls) as cluster:
        config = yaml.safe_load(Path(cluster.kubeconfig(tmp_path / "config")).read_text())
        config["clusters"][0]["cluster"]["tls-server-name"] = NAME
        (tmp_path / "config").write_text(yaml.safe_dump(config))
        yield cluster


def test_a_ca_that_kubectl_accepts_is_accepted(tmp_path: Path, tls_cluster: FakeCluster) -> None:
    config = yaml.safe_load((tmp_path / "config").read_text())
    config["clusters"][0]["cluster"]["certificate-authority"] = "ca.crt"
    (tmp_path / "config").write_text(yaml.safe_dump(config))
    assert RemoteCluster.connect(kubeconfig=str(tmp_path / "config")).list_runs() == []


def test_port_forwarding_trusts_the_system_trust_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tls_cluster: FakeCluster
) -> None:
    """By default the client's port-forward trusts only public CAs, not a company CA that no kubeconfig names."""
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.crt"))
    connected = RemoteCluster.connect(kubeconfig=str(tmp_path / "config"))
    assert connected.list_runs() == []
    with connected.forward_port("pong-results", 7071) as channel:
        assert channel.fileno() > 0


def test_a_port_forward_closes_while_another_starts_and_waits_only_for_its_own_thread(tmp_path, monkeypatch, cluster):
    """The dashboard asks several learners at once. A thread that is starting is listed, but cannot be joined."""
    connected = RemoteCluster.connect(kubeconfig=cluster.kubeconfig(tmp_path / "config"))
    starting, may_start, joined, proxies = threading.Event(), threading.Event(), threading.Event(), []

    class Proxy(threading.Thread):
        def _bootstrap(self):
            proxies.append(self)
            if len(proxies) == 2:
                starting.set()
                may_start.wait(60)
            super()._bootstrap()

        def join(self, timeout=None):
            joined.set()
            super().join(timeout)

    def relay_and_linger(forward, relay=ws_client.PortForward._proxy):
        relay(forward)
        joined.wait(60)

    def connect_again():
        with connected.forward_port("pong-results", 7071):
            pass

    monkeypatch.setattr(ws_client, "threading", SimpleNamespace(Thread=Proxy))
    monkeypatch.setattr(ws_client.PortForward, "_proxy", relay_and_linger)
    with ThreadPoolExecutor() as pool:
        try:
            with connected.forward_port("pong-results", 7071):
                second = pool.submit(connect_again)
                assert starting.wait(60)
            assert not proxies[0].is_alive()
        finally:
            may_start.set()
        second.result()


def test_a_forbidden_port_forward_is_not_reported_as_unreachable(tmp_path: Path, cluster: Any) -> None:
    """Callers would retry in vain. The client hides the status of a rejected websocket handshake."""
    connected = RemoteCluster.connect(kubeconfig=cluster.kubeconfig(tmp_path / "config"))
    answer = json.dumps({"kind": "Status", "message": "pods/portforward is forbidden"}).encode()

    def refused(**_: Any) -> None:
        try:
            raise WebSocketBadStatusException("Handshake status 403 Forbidden", 403, resp_body=answer)
        except WebSocketBadStatusException as error:
            raise ApiException(status=0, reason=str(error))  # noqa: B904 as the client does

    with pytest.raises(UsageError, match=r"permission denied.*pods/portforward is forbidden"):
        connected._request_json(refused)


@pytest.mark.slow
def test_a_missing_kubernetes_client_is_reported_with_the_install_command(file: str) -> None:
    program = "import sys\nsys.modules['kubernetes'] = None\nsys.argv[0] = 'gala'\nfrom gala import cli\ncli.main()\n"
    done = subprocess.run(
        [sys.executable, "-P", "-c", program, "submit", file], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    [line] = done.stderr.splitlines()
    assert line.startswith("error: ")
    assert "Kubernetes client" in line
    assert line.endswith(describe_installation("cluster"))
