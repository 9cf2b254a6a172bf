"""A local run's port reservations, worker processes and status polling."""

from __future__ import annotations

import contextlib
import errno
import http.server
import os
import socket
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gala.local.process import WorkerProcess, kill_orphans
from gala.local.status import StatusPoller
from gala.plan import Address, plan
from gala.processes.ports import PortReservation
from gala.support.http_client import fetch_status
from local_machine import alive
from local_run import a_run
from waiting import eventually


class TestPorts:
    @pytest.fixture
    def ports(self) -> Iterator[PortReservation]:
        reserved = PortReservation()
        yield reserved
        reserved.close()

    def test_a_reserved_port_can_be_bound_only_with_reuseport(self, ports: PortReservation) -> None:
        host, port = ports.address(0).gossip.split(":")
        where = (host, int(port))
        with socket.socket() as other, pytest.raises(OSError, match=os.strerror(errno.EADDRINUSE)):
            other.bind(where)
        with socket.socket() as caller, pytest.raises(ConnectionRefusedError):
            caller.connect(where)
        for _restart in range(2):
            with socket.socket() as worker:
                worker.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
                worker.bind(where)
                worker.listen()
                for _ in range(8):  # the reservation itself must not swallow any connection
                    with socket.create_connection(where, timeout=2), worker.accept()[0]:
                        pass

    def test_a_rank_keeps_its_address_and_no_two_share_one(self, ports: PortReservation) -> None:
        addresses = [ports.address(rank) for rank in (0, 1, 2, 0)]
        assert addresses[0] == addresses[3]
        assert len({port for address in addresses for port in (address.gossip, address.http)}) == 6


class TestProcesses:
    def run(self, tmp_path: Path, code: str, **environment: str) -> WorkerProcess:
        return WorkerProcess([sys.executable, "-c", code], environment, tmp_path / "learner-0" / "log.txt")

    def test_the_log_is_appended_and_the_last_line_belongs_to_this_process(self, tmp_path: Path) -> None:
        first = self.run(tmp_path, "import sys; sys.exit('first process')")
        assert (first.wait(), first.last_line()) == (1, "first process")
        second = self.run(tmp_path, "pass")
        assert (second.wait(), second.last_line()) == (0, "")
        assert (tmp_path / "learner-0/log.txt").read_text() == "first process\n"

    def test_a_worker_has_a_separate_process_group_and_is_killed_with_its_children(self, tmp_path: Path) -> None:
        code = "import subprocess, sys; p = subprocess.Popen(['sleep', '600']); print(p.pid, flush=True); p.wait()"
        worker = self.run(tmp_path, code)
        while not worker.last_line():
            assert worker.exit_code() is None
        assert os.getpgid(worker.pid) == worker.pid
        assert os.getsid(worker.pid) == os.getsid(0)  # the kernel shares the cores out among sessions first
        child = int(worker.last_line())
        worker.kill()
        assert worker.wait() == -9
        eventually(lambda: not alive(child))

    def test_the_children_of_a_worker_are_killed_when_it_exits(self, tmp_path: Path) -> None:
        worker = self.run(tmp_path, "import subprocess; print(subprocess.Popen(['sleep', '600']).pid, flush=True)")
        while worker.exit_code() is None:
            pass
        eventually(lambda: not alive(int(worker.last_line())))

    def test_a_worker_has_a_working_directory_though_ours_has_been_removed(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        gone = tmp_path / "gone"
        gone.mkdir()
        monkeypatch.chdir(gone)
        gone.rmdir()
        assert self.run(tmp_path, "import os; os.getcwd()").wait() == 0

    def test_a_log_that_was_deleted_has_no_last_line(self, tmp_path: Path) -> None:
        worker = self.run(tmp_path, "import sys; sys.exit('why it has ended')")
        worker.wait()
        (tmp_path / "learner-0" / "log.txt").unlink()
        assert worker.last_line() == ""

    def test_the_error_message_is_the_last_line_despite_earlier_output(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)
        worker = self.run(tmp_path, "print('a step'); raise SystemExit('the maze has no exit')")
        assert (worker.wait(), worker.last_line()) == (1, "the maze has no exit")

    def test_the_completion_marker_is_found_amid_other_output(self, tmp_path: Path) -> None:
        """An environment may print dots, or leave a server behind that keeps printing."""
        worker = self.run(tmp_path, "print(end='....'); print('farewell'); print('a tick')")
        worker.wait()
        assert "farewell" in worker.log_tail()

    def test_only_orphans_of_this_run_are_killed(self, tmp_path: Path) -> None:
        code = "import os, time; print(os.environ['GALA_OUTPUT_DIR'], flush=True); time.sleep(600)"
        ours = self.run(tmp_path / "ours", code, GALA_OUTPUT_DIR="/runs/ours")
        theirs = self.run(tmp_path / "theirs", code, GALA_OUTPUT_DIR="/runs/theirs")
        try:
            # Popen returns while the kernel is still setting up the new program: /proc has no environment yet.
            while not (ours.last_line() and theirs.last_line()):
                assert (ours.exit_code(), theirs.exit_code()) == (None, None)
            gone = 2**22 + 1  # above the kernel's largest pid
            kill_orphans([ours.pid, theirs.pid, gone], {"GALA_OUTPUT_DIR": "/runs/ours"}, 0.1)
            assert ours.wait() == -9
            assert theirs.exit_code() is None
        finally:
            ours.kill()
            theirs.kill()
            theirs.wait()

    def test_an_orphan_that_exits_within_the_grace_period_is_not_killed(self, tmp_path: Path) -> None:
        code = "import time; print('saving', flush=True); time.sleep(0.5); print('saved')"
        ours = self.run(tmp_path, code, GALA_OUTPUT_DIR="/runs/ours")
        eventually(ours.last_line)
        kill_orphans([ours.pid], {"GALA_OUTPUT_DIR": "/runs/ours"}, 600.0)
        assert (ours.last_line(), ours.wait()) == ("saved", 0)


class TestPolling:
    @pytest.fixture
    def serve(self) -> Iterator[Any]:
        with contextlib.ExitStack() as stack:

            def serving(body: bytes, status: int = 200) -> str:
                class Handler(http.server.BaseHTTPRequestHandler):
                    def do_GET(self) -> None:
                        self.send_response(status)
                        self.end_headers()
                        self.wfile.write(body)

                    def log_message(self, *_: Any) -> None:
                        pass

                server = stack.enter_context(http.server.HTTPServer(("127.0.0.1", 0), Handler))
                thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
                thread.start()
                stack.callback(thread.join)
                stack.callback(server.shutdown)
                return f"127.0.0.1:{server.server_port}"

            yield serving

    def test_a_status_is_a_json_object(self, serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("http_proxy", "http://127.0.0.1:9")  # must not matter
        assert fetch_status(serve(b'{"steps": 5}')) == {"steps": 5}

    @pytest.mark.parametrize(
        ("body", "status"),
        [
            (b"[1]", 200),
            (b"oh", 200),
            (b"{}", 503),
            (b"\xff" * 9, 200),
            (b'{"a":' + b"1" * 2_000_000, 200),
            (b'{"a":' * 100_000, 200),
        ],
    )
    def test_any_other_response_is_no_status(self, serve: Any, body: bytes, status: int) -> None:
        assert fetch_status(serve(body, status)) is None

    def test_a_worker_that_never_responds_times_out(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as server:
            assert fetch_status(f"127.0.0.1:{server.getsockname()[1]}", timeout_seconds=0.05) is None

    def test_a_poll_is_retried_if_no_thread_can_be_started(self, serve: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        def refuse(thread: threading.Thread) -> None:
            raise RuntimeError("can't start new thread")

        address = Address(gossip="", http=serve(b"{}"))
        learner = plan(a_run(learners=1), address=lambda rank: address).learners[0]
        with contextlib.closing(StatusPoller()) as poller:
            with monkeypatch.context() as patch:
                patch.setattr(threading.Thread, "start", refuse)
                poller.poll([learner])
            eventually(lambda: poller.poll([learner]) or poller.statuses)
