"""Another user of the machine, who reaches every port of `gala run` but cannot read its credentials."""

import contextlib
import http.client
import json
import socket
import ssl
import subprocess
import sys

import pytest
import yaml

from gala import names
from gala.formats import access
from gala.hosts.protocol import CERTIFICATE_NAME
from gala_worker.system.network.address import split
from gala_worker.system.network.certificate import RunCertificate
from waiting import eventually

pytestmark = pytest.mark.processes


def ask(address, path, token=""):
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", path, headers=access.to_headers(token))
        response = connection.getresponse()
        return response.status, response.read()


def connect(address, certificate, *, is_mutual):
    """Complete a handshake of TLS 1.2, in which the client learns at once that it is refused."""
    context = certificate.build_context(is_server=False, is_mutual=is_mutual)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_alpn_protocols(["h2"])
    with socket.create_connection(split(address), 60) as connection:
        context.wrap_socket(connection, server_hostname=certificate.name).close()


@pytest.mark.parametrize("algorithm", ["GALA-PPO", "IMPALA", "PPO"])
def test_files_need_the_token_and_parameters_the_certificate(tmp_path, algorithm):
    spec = {"algorithm": algorithm, "learners": 2, "totalSteps": 10**9, "worker": {"gpus": 0}}
    spec["environment"] = {"id": "CartPole-v1", "simulators": 2}
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "t"}, "spec": spec}
    (tmp_path / "run.yaml").write_text(yaml.safe_dump(document))
    folder = tmp_path / "runs/t" / names.HOSTS_DIRECTORY

    def find_training_learner():
        assert launcher.poll() is None
        with contextlib.suppress(OSError):
            address = json.loads(folder.with_name(names.PLAN_FILE).read_text())["learners"][0]["address"]
            return json.loads(ask(address["http"], "/status")[1]).get("globalSteps") and address
        return None

    with subprocess.Popen([sys.executable, "-P", "-m", "gala", "run", "run.yaml"], cwd=tmp_path) as launcher:
        try:
            eventually(find_training_learner)
            address, token = find_training_learner(), (folder / "token").read_text().strip()
            assert {path.stat().st_mode & 0o077 for path in (folder, *folder.iterdir())} == {0}
            for path in ("/live", "/live/metrics.jsonl"):
                assert [ask(address["http"], path, each)[0] for each in ("", token[::-1], token)] == [401, 401, 200]

            certificate = RunCertificate(folder, CERTIFICATE_NAME)
            connect(address["gossip"], certificate, is_mutual=True)
            with pytest.raises((ssl.SSLError, ConnectionError)):
                connect(address["gossip"], certificate, is_mutual=False)
        finally:
            launcher.terminate()
    assert not folder.exists(), "a folder that is passed on holds no key"
