"""Starts GALA's programs as forks of a process that has imported their libraries, which saves seconds per process.

While it is installed, `subprocess.Popen` and `multiprocessing` hand the commands in `PROGRAMS` to a server instead of
executing them. Other commands are executed as usual. A fork has what the executed program would have: its parent,
process group, descriptors, directory, variables (in /proc too), limits and signal dispositions.

The server forks twice, and the caller adopts the orphan as a temporary subreaper. That works only for descendants, so
every fork first leaves behind an untouched copy of itself, which serves its own commands.

Unlike a new interpreter, a fork has `PRELOADED` in `sys.modules`, shares the server's hash seed, and does not destroy
its modules when it exits. A test that depends on one of these needs the marker `fresh_interpreters`.
"""

from __future__ import annotations

import _posixsubprocess
import atexit
import contextlib
import ctypes
import fcntl
import gc
import importlib
import io
import linecache
import os
import pickle
import re
import resource
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
import weakref
from dataclasses import dataclass
from importlib.machinery import PathFinder
from pathlib import Path
from unittest import mock

PRELOADED = (
    "torch",
    "torch._dynamo",  # imported by torch.optim and by the stand-in GPU
    "gala_worker.learner.worker",
    "matplotlib.figure",
    "matplotlib.backends.backend_svg",
    "gala.cli",
    "gala.local.launcher",
    *(("kubernetes.config", "kubernetes.client.api.core_v1_api") if "GALA_CLUSTER_TESTS" in os.environ else ()),
)
PROGRAMS = re.compile(
    r"-m (gala|gala_worker(?!\.pod)[\w.]*)( |$)"  # a pod's supervisor is a subreaper itself, and must not load torch
    r"|-c from (gala_worker\.[\w.]+|multiprocessing\.spawn) import "
    r"|\S+/fake_gala\.py "
)
"""Matches the arguments that follow `python` or `python -P`."""
READ_AT_START = re.compile(r"PYTHON(?!PATH$|SAFEPATH$|UNBUFFERED$)|LANG|LC_|LD_|OMP_|MKL_|OPENBLAS_|MALLOC_|TORCH_")
"""Variables that a fork cannot apply. If they differ from the server's, the command is executed."""
GUARD = ["-I", "-S"]
"""The options with which `gala.processes.guarded` runs guard.py."""
PADDING = "FORK_SERVER_PADDING"
PR_SET_CHILD_SUBREAPER = 36
LIMITS = (resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE, resource.RLIMIT_AS, resource.RLIMIT_CORE)

_fork_exec = _posixsubprocess.fork_exec
_prctl = getattr(ctypes.CDLL(None), "prctl", None)


@dataclass
class _Request:
    """A command, and the state that it would inherit from the calling thread."""

    command: list[str]
    environment: dict[str, str]
    descriptors: list[int]
    """The numbers that the descriptors sent with the request must get."""
    group: int | None
    """The process group: 0 for a new one, None for a new session."""
    ignored: list[int]
    blocked: set[int]
    limits: list[tuple[int, int]]
    cores: set[int]
    niceness: int


class ForkServer:
    """A process's connection to its server. Without a `connection`, the first command starts a server."""

    def __init__(self, connection: socket.socket | None = None) -> None:
        self.is_enabled = sys.platform == "linux"
        self._connection, self._process = connection, None
        self._owner, self._lock = os.getpid(), threading.Lock()
        self._environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}

    @contextlib.contextmanager
    def installed(self):
        """Take over this process's commands, and stop the server at the end."""
        with (
            mock.patch.multiple(subprocess, _fork_exec=self._fork_exec, _USE_POSIX_SPAWN=False),
            mock.patch.object(_posixsubprocess, "fork_exec", self._fork_exec),
        ):
            yield self
        if self._process is not None:
            self._connection.close()
            self._process.kill()
            self._process.wait()

    def _fork_exec(self, *arguments):
        """Stand in for `_posixsubprocess.fork_exec`, and return the child's pid."""
        command, _, close_fds, kept, cwd, variables, stdin, _, _, stdout, _, stderr, _, error_pipe = arguments[:14]
        _, new_session, group, gid, gids, uid, umask, preexec_fn = arguments[14:22]
        command = [os.fsdecode(word) for word in command]
        environment = dict(os.environ if variables is None else (os.fsdecode(v).split("=", 1) for v in variables))
        if not (
            self.is_enabled
            and os.getpid() == self._owner
            and (close_fds, gid, gids, uid, umask, preexec_fn) == (True, None, None, None, -1, None)
            and _is_served(command)
            and _read_at_start(environment) == _read_at_start(self._environment)
        ):
            return _fork_exec(*arguments)
        sources = {number: number if given == -1 else given for number, given in enumerate((stdin, stdout, stderr))}
        sources |= {number: number for number in kept if number != error_pipe}
        request = _Request(
            command=command,
            environment=environment,
            descriptors=list(sources),
            group=None if new_session else os.getpgrp() if group == -1 else group,
            ignored=[number for number in signal.Signals if signal.getsignal(number) == signal.SIG_IGN],
            blocked=signal.pthread_sigmask(signal.SIG_BLOCK, ()),
            limits=[resource.getrlimit(limit) for limit in LIMITS],
            cores=os.sched_getaffinity(0),
            niceness=os.getpriority(os.PRIO_PROCESS, 0),
        )
        try:
            directory = os.open(cwd or ".", os.O_PATH | os.O_DIRECTORY)
        except OSError:
            return _fork_exec(*arguments)  # which reports the error
        try:
            return self._ask(request, [directory, *sources.values()])
        finally:
            os.close(directory)

    def _ask(self, request: _Request, descriptors: list[int]) -> int:
        reply, theirs = socket.socketpair()
        with self._lock, reply, theirs:
            self._connection = self._connection or self._start()
            _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
            try:
                socket.send_fds(self._connection, [pickle.dumps(vars(request))], [theirs.fileno(), *descriptors])
                theirs.close()
                pid = reply.recv(32)
            finally:
                _prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        assert pid, f"the fork server did not start {request.command}"
        return int(pid)

    def _start(self) -> socket.socket:
        ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            # The padding makes room for what the forks show in /proc.
            self._process = subprocess.Popen(
                [sys.executable, "-P", __file__, str(theirs.fileno()), " " * 1000],
                env=self._environment | {PADDING: " " * 100_000},
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                cwd="/",
            )
        ours.recv(1)  # the imports have ended
        return ours


def _is_served(command: list[str]) -> bool:
    if command[0] != sys.executable:
        return False
    if command[1:3] == GUARD:
        return len(command) > 5 and _is_served(command[5:])
    return bool(PROGRAMS.match(" ".join(command[1:]).removeprefix("-P ")))


def _read_at_start(environment: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in environment.items() if READ_AT_START.match(name)}


def _serve(connection: socket.socket) -> tuple[_Request, list[int]]:
    """Serve requests until the caller is gone. Return only in a fork that it has adopted, with the fork's request."""
    with connection:
        while True:
            message, descriptors, _, _ = socket.recv_fds(connection, 200_000, 64)
            if not message:
                os._exit(0)
            if (intermediate := os.fork()) == 0:
                intermediate = os.getpid()
                if os.fork():
                    os._exit(0)
                while os.getppid() == intermediate:
                    time.sleep(0.001)
                return _Request(**pickle.loads(message)), descriptors
            _close(descriptors)
            os.waitpid(intermediate, 0)


def _close(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)


def _inherit(request: _Request, descriptors: list[int], connection: socket.socket) -> socket.socket:
    """Take on the request's state and tell the caller this process's pid. Return `connection`, renumbered."""
    received = [connection.detach(), *descriptors]
    moved = [fcntl.fcntl(each, fcntl.F_DUPFD_CLOEXEC, max(request.descriptors) + 1) for each in received]
    _close(received)
    own, reply, directory, *sources = moved
    for source, number in zip(sources, request.descriptors, strict=True):
        os.dup2(source, number)
    os.fchdir(directory)
    os.environ.clear()
    os.environ.update(request.environment)
    tempfile.tempdir = None
    _show_in_proc(request.command[5:] if request.command[1:3] == GUARD else request.command)
    for limit, values in zip(LIMITS, request.limits, strict=True):
        resource.setrlimit(limit, values)
    os.sched_setaffinity(0, request.cores)
    os.setpriority(os.PRIO_PROCESS, 0, request.niceness)
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        default = signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL
        signal.signal(number, signal.SIG_IGN if number in request.ignored else default)
    os.write(reply, str(os.getpid()).encode())
    _close([reply, directory, *sources])
    signal.pthread_sigmask(signal.SIG_SETMASK, request.blocked)
    return socket.socket(fileno=own)


def _show_in_proc(command: list[str]) -> None:
    """Overwrite the memory that /proc/PID/cmdline and /proc/PID/environ show. See proc_pid_stat(5), fields 48 to 51."""
    bounds = [int(field) for field in Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:49]]
    variables = [f"{name}={value}" for name, value in os.environ.items()]
    for words, start, end in ((command, *bounds[:2]), (variables, *bounds[2:])):
        content = os.fsencode("\0".join(words))[: end - start - 1]
        ctypes.memmove(start, content.ljust(end - start, b"\0"), end - start)


def _run(command: list[str]) -> None:
    """Do what the interpreter would do with `command`."""
    if command[1:3] == GUARD:
        with mock.patch.object(os, "execvp"), mock.patch.object(sys, "argv", command[3:]):
            runpy.run_path(command[3], run_name="__main__")
        command = command[5:]
    is_safe = command[1] == "-P"
    first, *rest = command[1 + is_safe :]
    folders = [str(Path(folder).absolute()) for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep) if folder]
    if not (is_safe or os.environ.get("PYTHONSAFEPATH")):
        folders.insert(0, str(Path.cwd() if first in ("-m", "-c") else Path(first).parent))
    sys.modules.pop("sitecustomize", None)
    names = {entry.name.partition(".")[0] for folder in {*folders} - {*sys.path} for entry in Path(folder).glob("*")}
    if any(_is_shadowed(name, folders) for name in names & sys.modules.keys()):
        os.execv(command[0], command)
    sys.path[:0] = folders
    sys.orig_argv = command
    _open_streams()
    sys.modules["numpy"].random.seed()
    sys.modules["torch"].default_generator.seed()
    with contextlib.suppress(ModuleNotFoundError):
        importlib.import_module("sitecustomize")
    main = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-m":
        sys.argv = rest
        # `python -m` would not have imported the module yet.
        if not hasattr(sys.modules.get(rest[0]), "__path__"):
            sys.modules.pop(rest[0], None)
        runpy.run_module(rest[0], run_name="__main__", alter_sys=True)
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        code = compile(rest[0], "<string>", "exec", dont_inherit=True)
        linecache._register_code(code, rest[0], "<string>")  # as Python does
        exec(code, vars(main))
    else:
        sys.argv = [first, *rest]
        runpy.run_path(first, run_name="__main__")


def _is_shadowed(name: str, folders: list[str]) -> bool:
    """Whether a new interpreter with `folders` on its path might import something else than the preloaded module."""
    found, module = PathFinder.find_spec(name, folders), sys.modules[name]
    if found is None:
        return False
    file = getattr(module, "__file__", None)
    if found.origin is not None:
        return file is None or Path(found.origin).resolve() != Path(file).resolve()
    # A plain folder, such as tests/support/operator, can only extend a namespace package.
    if file is not None or not hasattr(module, "__path__"):
        return False
    known = {Path(folder).resolve() for folder in module.__path__}
    return any(Path(folder, name).is_dir() and Path(folder, name).resolve() not in known for folder in folders)


def _open_streams() -> None:
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        old, is_unbuffered = getattr(sys, name), number > 0 and bool(os.environ.get("PYTHONUNBUFFERED"))
        file = open(number, "wb" if number else "rb", buffering=0 if is_unbuffered else -1, closefd=False)  # noqa: SIM115
        by_line = not is_unbuffered and (number == 2 or file.isatty())
        stream = io.TextIOWrapper(file, old.encoding, old.errors, line_buffering=by_line, write_through=is_unbuffered)
        setattr(sys, name, stream)
        setattr(sys, f"__{name}__", stream)


def _exit(code: object) -> None:
    """Exit as the interpreter does, but without destroying the modules, which takes half a second with torch."""
    threading._shutdown()
    atexit._run_exitfuncs()
    with contextlib.suppress(OSError, ValueError):
        sys.stdout.flush()
        sys.stderr.flush()
        if code is None or isinstance(code, int):
            os._exit(code or 0)
    sys.exit(code)  # the interpreter prints a message or reports the failed flush


def _main() -> None:
    connection = socket.socket(fileno=int(sys.argv[1]))
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # signals to a process group are not for servers
    gc.disable()
    importlib.import_module(
        "gala_worker.system.network.grpc_variables"
    ).set_defaults()  # as a worker does before its imports
    for name in PRELOADED:
        importlib.import_module(name)
    for finalizer in list(weakref.finalize._registry):
        finalizer.atexit = False  # torch would unregister its operators at every exit
    gc.freeze()  # a collection would copy every page
    gc.enable()
    connection.send(b".")
    while True:
        request, descriptors = _serve(connection)
        if request.group is None:
            os.setsid()
        else:
            os.setpgid(0, request.group)
        ours, connection = socket.socketpair(type=socket.SOCK_SEQPACKET)
        if os.fork():
            break
        ours.close()  # this is the untouched copy
        _close(descriptors)
    connection.close()
    with ForkServer(_inherit(request, descriptors, ours)).installed():
        try:
            _run(request.command)
        except SystemExit as end:
            _exit(end.code)
        _exit(0)


if __name__ == "__main__":
    _main()
