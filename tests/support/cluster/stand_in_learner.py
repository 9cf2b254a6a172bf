"""A stand-in for `python -m gala_worker` and `python -m gala_worker.results`, for tests of the operator.

It starts in a fraction of a second, and counts steps instead of training. As `sitecustomize.py` on PYTHONPATH it takes
the place of these two programs, so pods keep their image and command. tests/worker/test_stand_in_learner.py holds it to
the behaviour of the real programs.

It behaves like a run of a GALA algorithm on `slow_pole`, with that module's faults: BREAKS, BREAKS_ON and
/tmp/take-memory. Any other environment is a usage error. It has no storage, gossip, metrics or live files; learners
exchange their step counts through the extra route /progress.
"""

import contextlib
import hashlib
import http.client
import io
import json
import os
import signal
import socket
import socketserver
import sys
import tarfile
import threading
import time
import traceback
from http.server import BaseHTTPRequestHandler
from pathlib import Path

from gala import names
from gala.formats.access import OPEN_PATHS
from gala_worker.system.network.access import Access

TICK_SECONDS, STEPS_PER_TICK = 0.2, 10
MEAN_RETURN = 9.0
MODEL, CARD = "final/model.safetensors", "final/card.json"
ACCESS = Access.from_environment(os.environ)


def read_plan():
    return json.loads(Path(os.environ[names.ENV_PLAN_FILE]).read_text())


def write_file(path, content):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content)


def fetch(address, path):
    """Return the body of a GET; None unless the status is 200."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=3)) as connection:
        try:
            if certificate := ACCESS.certificate:
                connection.connect()
                context = certificate.build_context(is_server=False)
                connection.sock = context.wrap_socket(connection.sock, server_hostname=certificate.name)
            connection.request("GET", path, headers=ACCESS.headers())
            response = connection.getresponse()
            return response.read() if response.status == 200 else None
        except OSError, http.client.HTTPException:
            return None


def wait_for_file(address, path):
    while (content := fetch(address, path)) is None:
        time.sleep(0.5)
    return content


def serve(address, answer):
    """Serve on a thread. `answer(method, path)` returns a status, and a body as bytes or for JSON."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            path = self.path.partition("?")[0]
            ends = {"client": self.client_address[0], "server": self.connection.getsockname()[0]}
            ends["is_encrypted"] = hasattr(self.connection, "cipher")
            if path not in {*OPEN_PATHS, "/progress"} and not ACCESS.admits(self.headers, **ends):
                code, body = 401, b""
            else:
                code, body = (200, b"ok\n") if path == "/healthz" else answer(self.command, path)
            content = body if isinstance(body, bytes) else json.dumps(body).encode()
            with contextlib.suppress(ConnectionError):  # a probe does not read the body
                self.send_response(code)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

        def do_POST(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    class Server(socketserver.ThreadingTCPServer):  # HTTPServer would look its host name up
        allow_reuse_port = allow_reuse_address = daemon_threads = True

        def finish_request(self, request, client):
            with contextlib.suppress(OSError):
                if ACCESS.certificate and request.recv(1, socket.MSG_PEEK) == b"\x16":
                    request = ACCESS.certificate.build_context(is_server=True).wrap_socket(request, server_side=True)
                with request:
                    super().finish_request(request, client)

    host, port = address.rsplit(":", 1)
    server = Server((host if host == "127.0.0.1" else "", int(port)), Handler)
    threading.Thread(target=server.serve_forever, args=(60,), daemon=True).start()


class Results:
    """The final model, in the results pod or in a finished learner. It is the learners' files, joined."""

    def __init__(self, plan):
        self._plan, self._folder, self.card = plan, Path(os.environ[names.ENV_OUTPUT_DIR]), None

    def make(self, copy_from=None):
        """Download the learners' models, or the archive at `copy_from`, unless the volume has the result."""
        if copy_from:
            with tarfile.open(fileobj=io.BytesIO(wait_for_file(copy_from, "/archive"))) as archive:
                for name in (MODEL, CARD):
                    write_file(self._folder / name, archive.extractfile(name).read())
        elif not (self._folder / CARD).exists():
            lost = os.environ.get(names.ENV_LOST_RANKS, "").split(",")
            learners = [each for each in self._plan["learners"] if str(each["rank"]) not in lost]
            models = [wait_for_file(each["address"]["http"], f"/files/{MODEL}") for each in learners]
            write_file(self._folder / MODEL, model := b" ".join(models))
            card = {
                "averaged": [each["rank"] for each in learners],
                "globalSteps": max(map(int, models)),
                "evaluation": {"greedy": {"meanReturn": MEAN_RETURN}},
                "sha256": hashlib.sha256(model).hexdigest(),
            }
            write_file(self._folder / CARD, json.dumps(card).encode())
        self.card = json.loads((self._folder / CARD).read_text())

    def status(self):
        identity, card = {"run": self._plan["runName"], "uid": self._plan["runUid"]}, self.card
        return identity | {"state": "ready" if card else "collecting", "card": card, "sha256": card and card["sha256"]}

    def answer(self, method, path):
        match method, path:
            case "GET", "/status":
                return 200, self.status()
            case "GET", "/readyz":
                return 200 if self.card else 503, b""
            case "GET", "/archive" if self.card:
                with tarfile.open(fileobj=(content := io.BytesIO()), mode="w") as archive:
                    for name in (MODEL, CARD):
                        archive.add(self._folder / name, name)
                return 200, content.getvalue()
        return 409 if path in ("/archive", "/release") else 404, b""


class Learner:
    def __init__(self):
        self._rank, self._plan = int(os.environ[names.ENV_RANK]), read_plan()
        self._folder = Path(os.environ[names.ENV_OUTPUT_DIR], names.learner_directory(self._rank))
        self._state, self._start, self._results = "starting", None, None
        self._progress = {}
        """The steps of every rank, by rank as a string. Each rank's count only rises, so copies merge by `max`."""
        self._peers = set()
        """The ranks that answered the last poll."""
        self._is_stopped = self._is_released = False
        self._lock = threading.Lock()

    def run(self):
        """Train, hold the result, and return the exit code."""
        signal.signal(signal.SIGTERM, lambda *_: setattr(self, "_is_stopped", True))
        if not (name := self._plan["spec"]["environment"]["id"]).startswith("slow_pole:"):
            sys.stderr.write(f"spec.environment.id: cannot make {name}\n")
            return 2
        serve(self._find_entry()["address"]["http"], self._answer)
        self._restore()
        threading.Thread(target=self._keep_polling, daemon=True).start()
        complete = int(os.environ.get(names.ENV_COMPLETE_CODE, 0))
        self._state = "training"
        while self._count_steps() < self._count_total():
            if self._is_stopped:
                write_file(self._folder / "checkpoints/progress.json", json.dumps(self._progress).encode())
                return 128 + signal.SIGTERM
            self._step()
            self._plan = read_plan()
            if self._find_entry() is None:
                return complete
        write_file(self._folder / MODEL, str(self._count_steps()).encode())
        self._state = "finished"
        while not (self._is_stopped or self._is_released):
            time.sleep(TICK_SECONDS)
        time.sleep(TICK_SECONDS)  # for the response to /release
        return complete

    def _find_entry(self):
        return next((each for each in self._plan["learners"] if each["rank"] == self._rank), None)

    def _count_steps(self):
        return sum(self._progress.values())

    def _count_total(self):
        return min(self._plan["spec"]["totalSteps"], self._plan["endsAtSteps"] or names.COUNT_LIMIT)

    def _restore(self):
        """Start from the checkpoint, or from the other learners if they are ahead of it."""
        if (checkpoint := self._folder / "checkpoints/progress.json").exists():
            self._progress = json.loads(checkpoint.read_text())
        saved = self._count_steps()
        self._poll_peers()
        origin = "peer" if self._count_steps() > saved else "checkpoint" if saved else "none"
        self._start = {"origin": origin, "globalSteps": self._count_steps()}

    def _poll_peers(self):
        peers = set()
        for each in self._plan["learners"]:
            answer = each["rank"] != self._rank and json.loads(fetch(each["address"]["http"], "/progress") or "{}")
            if answer and (answer["uid"], answer["rank"]) == (self._plan["runUid"], each["rank"]):
                peers.add(each["rank"])
                self._merge(answer["progress"])
        self._peers = peers

    def _merge(self, progress):
        with self._lock:  # a new dictionary, because other threads read the old one
            known = self._progress
            self._progress = known | {rank: max(steps, known.get(rank, 0)) for rank, steps in progress.items()}

    def _keep_polling(self):
        while True:
            time.sleep(1)
            self._poll_peers()

    def _step(self):
        time.sleep(TICK_SECONDS)
        self._merge({str(self._rank): self._progress.get(str(self._rank), 0) + STEPS_PER_TICK})
        get = os.environ.get
        if get("BREAKS") == str(self._rank) and get("BREAKS_ON") == get("NODE"):
            raise RuntimeError("the pole broke")
        if Path("/tmp/take-memory").exists():
            self.hoard = b"x" * 2**31

    def _status(self):
        plan, steps, entry = self._plan, self._count_steps(), self._find_entry() or {"inPeers": []}
        every = plan["spec"]["evaluation"].get("everySteps")
        status = {
            "run": plan["runName"],
            "uid": plan["runUid"],
            "rank": self._rank,
            "incarnation": int(os.environ[names.ENV_INCARNATION]),
            "state": self._state,
            "start": self._start,
            "epoch": plan["epoch"],
            "steps": self._progress.get(str(self._rank), 0),
            "globalSteps": steps,
            "totalSteps": self._count_total(),
            "stepsPerSecond": STEPS_PER_TICK / TICK_SECONDS,
            "inPeers": [rank for rank in entry["inPeers"] if rank in self._peers],
            "bestEvaluation": {"meanReturn": MEAN_RETURN, "globalSteps": every} if every and steps >= every else None,
        }
        if self._state == "finished":
            status["results"] = self._results.status() if self._results else {"state": "idle"}
        return status

    def _answer(self, method, path):
        match method, path:
            case "GET", "/status":
                return 200, self._status()
            case "GET", "/readyz":
                return 503 if self._state == "starting" else 200, b""
            case "GET", "/progress" if self._state != "starting":
                return 200, {"uid": self._plan["runUid"], "rank": self._rank, "progress": self._progress}
            case "GET", "/archive":
                return self._results.answer(method, path) if self._results else (409, b"")
            case _ if self._state != "finished":
                return 409, b""
            case "GET", _ if path == f"/files/{MODEL}":
                return 200, (self._folder / MODEL).read_bytes()
            case "POST", "/release":
                self._is_released = True
                return 204, b""
            case "POST", "/finalize":
                if self._results is None:
                    self._results = Results(self._plan)
                    threading.Thread(target=self._results.make, daemon=True).start()
                return 202, b""
        return 404, b""


def run_results_pod(options):
    results = Results(read_plan())
    signal.signal(signal.SIGTERM, lambda *_: os._exit(0 if results.card else 128 + signal.SIGTERM))
    serve(options.get("--listen", f"all:{names.PORT_HTTP}"), results.answer)
    results.make(options.get("--copy-from"))
    while True:
        time.sleep(1)


def replace_program(arguments):
    """Run the stand-in and exit, if the interpreter's arguments name one of the two programs."""
    module, *rest = arguments[arguments.index("-m") + 1 :] if "-m" in arguments else [""]
    try:
        if module == "gala_worker":
            os._exit(Learner().run())
        if module == "gala_worker.results":
            run_results_pod(dict(zip(rest[::2], rest[1::2], strict=True)))
    except Exception:  # `site` would report it, and then start the real program
        traceback.print_exc()
        os._exit(1)


if __name__ == "sitecustomize":
    replace_program(sys.orig_argv)
