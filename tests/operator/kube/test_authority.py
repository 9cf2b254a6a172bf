"""Both of the operator's connections accept a CA without key identifiers, as kubectl does and as EKS has."""

import asyncio
import contextlib
import ssl

import pytest
from kubernetes.aio.client.configuration import Configuration

from certificates import NAME, Authority, mount
from gala_operator.kube.client import KubeClient
from gala_operator.watches.handlers import _build_connection_info


def shake_hands(client_context, folder):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=NAME)
    for end in (client, context.wrap_bio(to_server, to_client, server_side=True)):
        with contextlib.suppress(ssl.SSLWantReadError):
            end.do_handshake()
    client.do_handshake()


async def find_context_of_requests(configuration):
    client = KubeClient(configuration, concurrency=1)
    await client.close()
    return client._client.rest_client.ssl_context


@pytest.mark.parametrize("connection", ["requests", "watches"])
def test_the_clusters_own_ca_is_accepted_and_no_other(tmp_path, connection):
    own, other = (mount(tmp_path / name, Authority().secret()) for name in ("own", "other"))
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(ssl.create_default_context(cafile=own / "ca.crt"), own)
    configuration = Configuration(host="https://localhost:1", ssl_ca_cert=str(own / "ca.crt"))
    if connection == "requests":
        context = asyncio.run(find_context_of_requests(configuration))
    else:
        context = _build_connection_info(configuration).as_ssl_context()
    shake_hands(context, own)
    with pytest.raises(ssl.SSLCertVerificationError):
        shake_hands(context, other)
