"""`gala join`, and the part of `gala run` that finds out whether it leads other hosts or joins one."""

from __future__ import annotations

import contextlib
import getpass
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, NoReturn

import typer

from gala import names
from gala.errors import FinishedError, UsageError, require_training

if TYPE_CHECKING:
    from gala.local.hosts.listener import Listen
    from gala.spec import GalaRun

Address = Annotated[
    str,
    typer.Option(
        help="The name or IP at which other hosts reach this one, and the first of its ports. Default: detected.",
        metavar="[HOST][:PORT]",
        show_default=False,
    ),
]


def join(
    leader: Annotated[str, typer.Argument(metavar="HOST[:PORT]", help="The machine of gala run --listen.")],
    address: Address = "",
) -> None:
    """Add this machine to a run that another one leads.

    The run's token is read from GALA_JOIN_TOKEN, or else from standard input. Ctrl-C leaves the run.
    """
    from gala.hosts.protocol import DEFAULT_PORT
    from gala.processes.ports import format_address, parse_address

    host, port = parse_address(leader, "the leader")
    parse_address(address, "--address")
    if not (token := os.environ.get(names.ENV_JOIN_TOKEN)):
        is_typed = sys.stdin.isatty()
        # Only ASCII counts, so that an editor's byte order mark or UTF-16 does no harm.
        token = getpass.getpass("token: ") if is_typed else sys.stdin.buffer.read(1000).decode("ascii", "ignore")
    _become_host([format_address(host or "localhost", port or DEFAULT_PORT)], token, f"--address={address}")


@contextlib.contextmanager
def lead_or_join(run: GalaRun, run_dir: Path, *, listen: bool, address: str, debug: bool) -> Iterator[Listen | None]:
    """Yield how this `gala run` takes other hosts, if it does. A task of Slurm that does not lead never returns."""
    from gala.hosts import requeue, slurm
    from gala.local.hosts.listener import Listen
    from gala.local.hosts.table import Blocks
    from gala.processes.ports import parse_address
    from gala.run_folder.rundir import RunDirectory

    host, port = parse_address(address, "--address")
    if debug and listen:
        raise UsageError("--debug runs one learner in this process, so it takes no --listen")
    if address and not (listen or "SLURM_JOB_ID" in os.environ):
        raise UsageError("--address is for other hosts; add --listen")
    group = None if debug else slurm.meet(run_dir, run.model_dump_json(), typer.echo)
    try:
        if group is not None and not group.is_leader:
            if (invitation := group.wait_for_invitation(RunDirectory(run_dir).is_live)) is None:
                raise typer.Exit  # the leader says why
            per_task = len(Blocks(run.spec.learners, len(group.names)).first)
            first_port = port + 1 + int(os.environ.get("SLURM_LOCALID", 0)) * per_task
            _become_host(*invitation, f"--slurm={run_dir}", f"--address=:{first_port}" if port else "--address=")
        yield Listen(host=host, port=port, group=group) if group or listen else None
    except FinishedError as error:
        if not (group or requeue.count_restarts()):
            raise
        typer.echo(error)  # a chain of jobs may be longer than its run
        raise typer.Exit from error
    finally:
        if group is not None and group.is_leader:
            group.close()
        requeue.requeue_if_last(run_dir, typer.echo, leads=group is None or group.is_leader)


def _become_host(leaders: list[str], token: str, *options: str) -> NoReturn:
    require_training("gala join")
    program = [sys.executable, "-P", "-m", "gala_worker.host", *options, "--", *leaders]
    os.execve(program[0], program, os.environ | {names.ENV_JOIN_TOKEN: token.replace("\0", "").strip()})
