"""Mutual TLS: learners accept each other and reject other clients, also across certificate renewals."""

from __future__ import annotations

import gc
import re
import subprocess
import threading
import weakref
from pathlib import Path
from typing import Any

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from certificates import NAME, Authority, mount
from gala import names
from gala.errors import GalaError
from gala.support.certificates import make_certificate
from gala_worker.transport import framing
from gala_worker.transport.grpc import tls as mutual_tls
from gala_worker.transport.grpc import transport
from gala_worker.transport.grpc.certificates import Certificates
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.grpc.transport import SERVICE
from gala_worker.transport.messages import Leaving, Reason
from grpc_ring import WAIT_SECONDS, Ring
from hub_group import take
from waiting import eventually

AUTHORITY = Authority()


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A mounted Secret with a valid learner certificate."""
    return mount(tmp_path / "tls", AUTHORITY.secret())


def probe(made: Ring, secret: dict[str, bytes] | None, name: str = NAME) -> Any:
    """Call rank 0 with the Secret's credentials. Return the refusal's reason, or the gRPC status of a failed call."""
    if secret is None:
        channel = grpc.insecure_channel(made.address(0))
    else:
        credentials = grpc.ssl_channel_credentials(secret["ca.crt"], secret.get("tls.key"), secret.get("tls.crt"))
        channel = grpc.secure_channel(made.address(0), credentials, (("grpc.ssl_target_name_override", name),))
    with channel:
        try:
            answer = next(channel.unary_stream(f"/{SERVICE}/FetchState", None, None)(b"", timeout=WAIT_SECONDS))
        except grpc.RpcError as error:
            return error.code()
    return framing.decode_state(answer).reason


def count_logged(caplog: pytest.LogCaptureFixture, text: str) -> int:
    return sum(text in record.getMessage() for record in caplog.records)


@pytest.mark.slow
def test_neighbours_gossip_over_mutual_tls_and_other_clients_are_rejected_and_logged_once(
    ring: Any, folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls = MutualTls(folder, NAME)
    made = ring(2, one_machine=False, tls=tls)
    made.connect()
    made.run()
    made.assert_all_mix([0, 1])
    assert not tls._handshakes, "the neighbours' handshakes would be logged as failed"
    monkeypatch.setattr(mutual_tls, "HANDSHAKE_SECONDS", 0.5)
    without_certificate = {"ca.crt": AUTHORITY.root}
    of_another_authority = {**Authority().secret(), "ca.crt": AUTHORITY.root}
    for secret in (None, without_certificate, of_another_authority) * 2:
        assert probe(made, secret) is grpc.StatusCode.UNAVAILABLE
    for _ in range(2):
        of_another_namespace = AUTHORITY.secret("gala-learners.other.svc")
        assert probe(made, of_another_namespace) is grpc.StatusCode.PERMISSION_DENIED
    assert probe(made, AUTHORITY.secret()) is Reason.WRONG_RUN, "a learner's certificate reaches the handler"
    eventually(lambda: count_logged(caplog, "without a certificate that ca.crt has signed"))
    made.assert_all_mix([0, 1])
    assert count_logged(caplog, "refused:") == 2
    assert count_logged(caplog, "for ['gala-learners.other.svc'], not for gala-learners.lab.svc") == 1
    assert not [event for peer in made.peers.values() for event in peer.events() if event["event"] == "peer-gone"]


def test_calls_to_a_neighbour_that_is_not_up_yet_are_freed_without_a_garbage_collection(
    ring: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A call keeps its closed channel reconnecting, and that neighbour would then see a handshake without a call."""
    calls, construct = [], grpc.aio._call.Call.__init__

    def record(call: Any, *arguments: Any) -> None:
        calls.append(weakref.ref(call))
        construct(call, *arguments)

    monkeypatch.setattr(grpc.aio._call.Call, "__init__", record)
    caller = ring(2, tls=MutualTls(folder, NAME)).start(1)
    gc.disable()
    try:
        assert caller.fetch_state(WAIT_SECONDS) is None
        caller.join()
        eventually(lambda: len(calls) >= 2)
        eventually(lambda: [call() for call in calls[:2]] == [None, None])
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.parametrize("call", ["stream", "state request"])
def test_a_neighbour_that_abandons_its_call_during_the_handshake_is_not_taken_for_a_refused_client(
    ring: Any, folder: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    server, proceed = MutualTls(folder, NAME), threading.Event()
    made = ring(2, tls=server)
    made.start(0)
    made.transport["tls"] = MutualTls(folder, NAME)
    caller, files = made.start(1), server._certificates.latest()
    monkeypatch.setattr(mutual_tls, "HANDSHAKE_SECONDS", 10 * WAIT_SECONDS)
    monkeypatch.setattr(transport, "HELLO_SECONDS", WAIT_SECONDS)
    monkeypatch.setattr(server._certificates, "latest", lambda: proceed.wait(WAIT_SECONDS) and files)
    if call == "stream":
        caller.join()
        eventually(lambda: server._handshakes)
        out_peers = caller._neighbours.out_peers
        session = out_peers.edges[0].session
        made.thread.call_soon(session.leave, Leaving.REKNIT)  # as when a nearer neighbour comes up
        eventually(lambda: out_peers.edges[0].session is not session)
    else:
        assert caller.fetch_state(WAIT_SECONDS, lambda: bool(server._handshakes)) is None
    assert server._handshakes, "the handshake is still under way"
    proceed.set()
    eventually(lambda: not server._handshakes)


def test_one_broken_handshake_is_not_blamed_on_the_neighbours_certificates(
    folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tls, failed = MutualTls(folder, NAME), "failed to connect to all addresses; last error: "
    for cause in ("Socket closed", "Connection refused", "Socket closed"):
        tls.log_connection_failure("pong-1:7070", failed + cause)
    assert not caplog.records
    tls.log_connection_failure("pong-1:7070", failed + "Socket closed")
    assert count_logged(caplog, "pong-1:7070") == 1


def test_the_operators_certificate_admits_its_run_and_no_other_of_the_namespace(ring: Any, tmp_path: Path) -> None:
    ours, theirs = make_certificate(NAME), make_certificate(NAME)
    made = ring(2, one_machine=False, tls=MutualTls(mount(tmp_path / "tls", ours), NAME))
    made.connect()
    made.run()
    made.assert_all_mix([0, 1])
    assert probe(made, ours) is Reason.WRONG_RUN, "it reaches the handler"
    assert probe(made, {**theirs, "ca.crt": ours["ca.crt"]}) is grpc.StatusCode.UNAVAILABLE


@pytest.mark.slow
def test_a_renewed_certificate_applies_to_new_connections_and_keeps_existing_ones(
    ring: Any, folder: Path, caplog: pytest.LogCaptureFixture
) -> None:
    before, after = AUTHORITY.secret(), Authority().secret()
    mount(folder, before)
    made = ring(2, one_machine=False, tls=MutualTls(folder, NAME))
    made.connect()
    made.run()
    mount(folder, after)
    eventually(lambda: probe(made, after) is Reason.WRONG_RUN)
    assert probe(made, before) is grpc.StatusCode.UNAVAILABLE
    made.assert_all_mix([0, 1])
    assert not [event for peer in made.peers.values() for event in peer.events() if event["event"] == "peer-gone"]

    mount(folder, {**after, "tls.key": b"half a ke"})
    eventually(lambda: probe(made, after) is Reason.WRONG_RUN and count_logged(caplog, "keep using the previous files"))
    made.runners.pop(1).stop()
    made.peers.pop(1).close()
    made.start(1).join()  # both sides open a new connection
    made.wait(made.is_connected)


def test_a_neighbour_with_another_authority_is_rejected_and_the_cause_is_logged(
    ring: Any, folder: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    made = ring(2, tls=MutualTls(folder, NAME))
    made.start(0).join()
    made.transport["tls"] = MutualTls(mount(tmp_path / "other", Authority().secret()), NAME)
    made.start(1).join()
    eventually(lambda: all(count_logged(caplog, f"TLS handshake with {made.address(rank)} failed") for rank in (0, 1)))
    assert "CERTIFICATE_VERIFY_FAILED" in caplog.text
    assert [peer.stats().in_peers for peer in made.peers.values()] == [(), ()]


def test_learners_with_an_rsa_key_and_with_another_curve_gossip_with_one_another(ring: Any, tmp_path: Path) -> None:
    made = ring(2)
    for rank, key in enumerate((rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP384R1()))):
        made.transport["tls"] = MutualTls(mount(tmp_path / str(rank), AUTHORITY.secret(key=key)), NAME)
        made.start(rank).join()
    made.wait(made.is_connected)


def test_a_hub_and_its_actors_talk_over_mutual_tls(hub_group: Any, folder: Path) -> None:
    made, tls = hub_group(), MutualTls(folder, NAME)
    server = made.hub(tls=tls)
    plain, actor = made.actor(1), made.actor(1, tls=tls)
    assert made.push(actor, 7)
    assert bytes(take(server).payload) == made.payload(7)
    assert not plain.connected


def test_the_documented_commands_make_a_secret_that_learners_take(tmp_path: Path) -> None:
    """tests/cluster/test_shared_pods.py has a whole run do it; here kubectl writes the Secret's files into a folder."""
    text = (Path(__file__).parents[3] / "docs/admin/security.md").read_text()
    [block] = re.findall(r"^```bash\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    kubectl = """kubectl() { for word; do case "$word" in
      --from-file=*=*) word=${word#*=}; cp "${word#*=}" "secret/${word%=*}" ;;
      --from-file=*) cp "${word#*=}" secret/ ;;
    esac; done; }"""
    (tmp_path / "secret").mkdir()
    subprocess.run(["bash", "-euc", f"{kubectl}\n{block}"], cwd=tmp_path, capture_output=True, check=True)
    Certificates(tmp_path / "secret", names.certificate_name("default"))
    assert f"dnsNames: [{names.certificate_name('default')}]" in text, "the cert-manager example uses the same name"


def without(secret: dict[str, bytes], name: str) -> dict[str, bytes]:
    return {key: value for key, value in secret.items() if key != name}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("data", "exit_code", "text"),
    [
        (without(AUTHORITY.secret(), "ca.crt"), 2, "ca.crt: there is no such file"),
        ({**AUTHORITY.secret(), "ca.crt": b""}, 2, "ca.crt: must be a certificate in PEM"),
        ({**AUTHORITY.secret(), "tls.key": AUTHORITY.secret()["tls.key"]}, 2, "tls.key its private key"),
        (
            {**AUTHORITY.secret(), "ca.crt": Authority().root},
            2,
            "neighbours would refuse it: unable to get local issuer",
        ),
        (AUTHORITY.secret(key=ed25519.Ed25519PrivateKey.generate()), 2, "tls.key: must be an RSA key, or an ECDSA key"),
        (
            AUTHORITY.secret(key=ec.generate_private_key(ec.SECP521R1())),
            2,
            "tls.key: must be an RSA key, or an ECDSA key",
        ),
        (AUTHORITY.secret(server_only=True), 2, "and for both server auth and client auth"),
        (AUTHORITY.secret("*.lab.svc"), 2, "must be for the DNS name gala-learners.lab.svc, is for *.lab.svc"),
        (AUTHORITY.secret(hours=(-2, -1)), 1, "neighbours would refuse it: certificate has expired"),
        (AUTHORITY.secret(hours=(1, 2)), 1, "neighbours would refuse it: certificate is not yet valid"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_tls_files_give_a_one_line_error_at_startup(
    tmp_path: Path, data: dict[str, bytes], exit_code: int, text: str
) -> None:
    """Exit code 2 prevents a restart. Validity errors exit with 1, because time or a renewal may fix them."""
    with pytest.raises(GalaError) as caught:
        Certificates(mount(tmp_path, data), NAME)
    assert str(caught.value).startswith(f"{tmp_path}/")
    assert text in str(caught.value)
    assert "\n" not in str(caught.value)
    assert caught.value.exit_code == exit_code
