"""The dashboard's HTTP server and its command."""

from __future__ import annotations

import contextlib
import http.client
import json
import re
import socket
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from urllib.parse import urlencode

import pytest

from gala.dashboard import refresher
from gala.dashboard.folders import FolderSource
from gala.dashboard.server import listen
from gala.errors import UnreachableError
from gala.support.page_token import PageToken
from remote_cluster import Gala
from synthetic_run import SyntheticRun
from waiting import eventually

Request = Callable[..., tuple[http.client.HTTPResponse, bytes]]


@pytest.fixture
def ask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Request]:
    """A function that sends a request to a dashboard of the run `pong`."""
    monkeypatch.chdir(tmp_path)
    SyntheticRun(tmp_path, learners=2, seconds=20)
    with listen({"local": FolderSource([tmp_path])}, 0) as server:
        assert server.server_address[0] == "127.0.0.1"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()

        def request(path: str, method: str = "GET", **headers: str) -> tuple[http.client.HTTPResponse, bytes]:
            with contextlib.closing(http.client.HTTPConnection(*server.server_address)) as connection:
                port = "".join(re.findall(r":(\d+)$", headers.get("Host", f":{server.server_port}")))
                connection.request(
                    method, path, headers={"Cookie": f"gala-token-{port}={server.token.value}"} | headers
                )
                response = connection.getresponse()
                return response, response.read()

        yield request
        server.shutdown()


def result(name: str) -> str:
    return f"/result?{urlencode({'source': 'local', 'run': 'pong', 'name': name})}"


def test_only_local_hosts_and_the_page_itself_are_answered(ask: Request) -> None:
    hosts = {"localhost:9": 200, "[::1]:9": 200, "127.0.0.1": 200, "example.org": 403, "localhost.example.org": 403}
    for path in ("/", "/api/sources"):
        assert {host: ask(path, Host=host)[0].status for host in hosts} == hosts
    for site, status in {"same-origin": 200, "same-site": 403, "cross-site": 403}.items():
        assert ask("/api/sources", **{"Sec-Fetch-Site": site})[0].status == status
    assert ask("/api/sources", "POST")[0].status == 501


def test_nothing_is_served_without_the_token_which_the_address_or_a_cookie_gives(ask: Request) -> None:
    cookie, *attributes = ask("/")[0].headers["Set-Cookie"].split("; ")
    name, token = cookie.split("=")
    assert "HttpOnly" in attributes
    for path in ("/?", "/api/sources?", "/api/log?source=local&run=pong&rank=0&", f"{result('report.html')}&"):
        for query, cookies in (("", ""), ("token=", f"{name}="), ("token=%C3%A9", f"{name}={token[::-1]}")):
            response, body = ask(path + query, Cookie=cookies)
            assert (response.status, response.headers["Set-Cookie"], token.encode() in body) == (401, None, False)
    assert ask(f"/api/sources?token={token}", Cookie=f"{name}=outdated")[0].status == 200
    assert ask("/api/sources", Cookie=f'other="a b"; {cookie}')[0].status == 200


def test_the_token_for_the_browser_works_once() -> None:
    token = PageToken()
    query = f"token={token.issue_single_use()}"
    assert token.value in token.admit(query, "localhost:7080", "")
    assert token.admit(query, "localhost:7080", "") is None


def test_only_the_page_the_report_and_videos_are_served(ask: Request, tmp_path: Path) -> None:
    (tmp_path / "private.gif").write_text("private")
    (tmp_path / "pong/link.gif").symlink_to(tmp_path / "private.gif")
    (tmp_path / "pong/report.html").write_text("report")
    refused = [*map(result, ("run.json", "../private.gif", "link.gif", "")), "/static/../server.py", "/api/runs"]
    refused += [f"/api/log?source=local&run=pong&rank={rank}" for rank in ("..", "1024", "")]
    assert {path: ask(path)[0].status for path in refused} == dict.fromkeys(refused, 404)
    response, body = ask(result("report.html"))
    assert (body, response.headers["Content-Security-Policy"].split(";")[0]) == (b"report", "sandbox")


def test_a_video_is_served_in_ranges(ask: Request, tmp_path: Path) -> None:
    (tmp_path / "pong/play.mp4").write_text("0123456789")
    for asked, content, sent in (("2-4", b"234", "bytes 2-4/10"), ("8-", b"89", "bytes 8-9/10")):
        response, body = ask(result("play.mp4"), Range=f"bytes={asked}")
        assert (response.status, body, response.headers["Content-Range"]) == (206, content, sent)
    assert ask(result("play.mp4"), Range="bytes=20-")[1] == b"0123456789"


def test_a_log_is_its_last_lines(ask: Request, tmp_path: Path) -> None:
    (tmp_path / "pong/learner-1/log.txt").write_bytes(b"".join(b"%d\n" % line for line in range(600)) + b"\xff\n")
    expected = [*map(str, range(101, 600)), "\N{REPLACEMENT CHARACTER}"]
    eventually(lambda: json.loads(ask("/api/log?source=local&run=pong&rank=1")[1])["value"] == expected)


def test_a_read_that_hangs_or_fails_leaves_the_last_value(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refresher, "WAIT_SECONDS", 0.0)
    readings, release, calls = refresher.Refresher(), threading.Event(), []

    def read() -> str:
        calls.append(None)
        if len(calls) > 1:
            release.wait()
            raise UnreachableError("no answer")
        return "first"

    eventually(lambda: readings.get("key", read, 0.0) and len(calls) == 2)
    assert ([readings.get("key", read, 0.0) for _ in range(5)], len(calls)) == ([("first", None)] * 5, 2)
    release.set()
    eventually(lambda: readings.get("key", read, 0.0).error)
    assert readings.get("key", read, 0.0).value == "first"


@pytest.mark.parametrize(
    ("arguments", "parts"),
    [
        (["nowhere"], ["no folder nowhere"]),
        (["--kubeconfig", "nothing"], ["there is no nothing", "--kubeconfig"]),
        (["--no-cluster", "-n", "team"], ["--no-cluster", "--namespace"]),
        (["--no-cluster", "--port", "{port}"], ["port {port}", "another --port"]),
    ],
)
@pytest.mark.slow
def test_bad_arguments_are_explained(gala: Gala, arguments: list[str], parts: list[str]) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        code, _, error = gala("dashboard", *(each.format(port=port) for each in arguments))
    assert code == 2
    assert all(part.format(port=port) in error for part in parts), error
