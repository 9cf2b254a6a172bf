"""The bounded GET, with aiohttp and with http.client."""

import asyncio
import contextlib
import http.client

import aiohttp
import pytest

from canned_server import redirect_away, serve
from gala.support import http_client


def get_with_aiohttp(address, write, max_bytes):
    async def run():
        async with aiohttp.ClientSession() as session:
            await http_client.get(session, f"http://{address}/file", write, max_bytes=max_bytes)

    asyncio.run(run())


def get_with_http_client(address, write, max_bytes):
    with contextlib.closing(http.client.HTTPConnection(address)) as connection:
        http_client.get_blocking(connection, "/file", write, max_bytes=max_bytes)


@pytest.fixture(params=[get_with_aiohttp, get_with_http_client])
def get(request):
    return request.param


def test_a_body_may_have_the_size_of_the_limit_but_no_byte_more(get):
    content, body = bytes(range(256)) * 10_000, bytearray()
    with serve(content) as server:
        get(server.address, body.extend, len(content))
        assert body == content
        body.clear()
        with pytest.raises(http_client.TooLargeError, match="more than 2,559,999 bytes"):
            get(server.address, body.extend, len(content) - 1)
    assert len(body) < len(content)


def test_another_status_is_an_error_with_the_beginning_of_its_text(get):
    body = bytearray()
    with serve(b"not\n yet " + b"x" * 1000, 409) as server, pytest.raises(http_client.StatusError) as raised:
        get(server.address, body.extend, 10_000)
    assert (raised.value.status, raised.value.text, body) == (409, "not yet " + "x" * 491, b"")


@pytest.mark.parametrize("status", [301, 302, 303, 307, 308])
def test_a_redirect_is_not_followed(get, status):
    with redirect_away(status) as address, pytest.raises(http_client.StatusError, match=f"HTTP {status}"):
        get(address, bytearray().extend, 100)


def test_a_body_that_ends_early_is_an_error(get):
    with (
        serve(b"half", headers={"Content-Length": "8"}) as server,
        pytest.raises((aiohttp.ClientPayloadError, http_client.ResponseError), match=r"not completed|after 4 bytes"),
    ):
        get(server.address, bytearray().extend, 100)


def test_the_redirect_of_a_post_is_not_followed():
    async def post(address):
        async with (
            aiohttp.ClientSession() as session,
            http_client.request(session, "POST", f"http://{address}/") as got,
        ):
            return got.status

    with redirect_away() as address:
        assert asyncio.run(post(address)) == 307
