"""The `gala` entry point and its local commands. Each command is a thin wrapper around a library function.

Commands import heavy modules themselves, so that `gala --help` and `gala --version` respond immediately.
Exit codes: 0 success, 1 failure, 2 usage error (explained in one line), 124 timeout, 130 interrupted, 143 terminated.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import gc
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NoReturn

import typer

from gala import names
from gala.cli import cluster, hosts
from gala.cli.dashboard import dashboard
from gala.cli.experiments import experiment
from gala.cli.init import init
from gala.cli.options import (
    DEFAULT_OUTPUT,
    EvaluationOverrides,
    Learners,
    Name,
    OptionalFile,
    Output,
    Overrides,
    collect_overrides,
    find_default_file,
)
from gala.errors import GalaError, UsageError, require_extra, translate_read_errors
from gala.support import streams
from gala.support.plural import format_plural

if TYPE_CHECKING:
    from gala.plan import RunPlan

app = typer.Typer(
    name="gala",
    help="Train reinforcement-learning agents with gossiping actor-learners, on this machine or in a Kubernetes "
    "cluster, from one YAML file.",
    epilog="Start with: gala init, then gala run",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,  # plain text looks the same everywhere, and --help need not import rich
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)

Run = Annotated[str, typer.Argument(metavar="RUN", help="A run folder, its name under runs/, or its storage URI.")]


def main() -> None:
    """Run the console script, turning a GalaError into `error:` lines and an exit code."""
    streams.prepare()
    try:
        with streams.report_write_errors():
            app()
    except GalaError as error:
        for line in str(error).splitlines():
            typer.echo(f"error: {line}", err=True)
        sys.exit(error.exit_code)


def _print_version(requested: bool) -> None:
    if requested:
        from gala.support.installation import installed_version

        typer.echo(f"gala {installed_version()}")
        raise typer.Exit


@app.callback()
def _gala(
    version: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Show the version.")
    ] = False,
) -> None:
    """Declare the options that precede the command."""


app.command()(init)


@app.command()
def run(
    file: OptionalFile = None,
    overrides: Overrides = None,
    learners: Learners = None,
    name: Name = None,
    force: Annotated[bool, typer.Option("--force", help="Remove an earlier run of this name and start over.")] = False,
    output: Output = DEFAULT_OUTPUT,
    debug: Annotated[
        bool, typer.Option("--debug", help="Run one learner in this process, for a debugger or a profiler.")
    ] = False,
    listen: Annotated[bool, typer.Option("--listen", help="Let other machines take part, with gala join.")] = False,
    address: hosts.Address = "",
    relative_to: Annotated[
        Path | None, typer.Option(help="The file that spec.code.path is relative to, for gala experiment.", hidden=True)
    ] = None,
) -> None:
    """Train on this machine and show the progress.

    Ctrl-C stops the run cleanly, and a second Ctrl-C kills it. The same command without --force resumes it. While a run
    is active, the same command with another --learners N resizes its ring without restarting the other learners.
    Under srun, the learners are divided among Slurm's tasks.
    """
    from gala import local
    from gala.hosts import slurm
    from gala.local.job_commands import JobCommand
    from gala.pickled import code_file
    from gala.run_folder.rundir import RunDirectory
    from gala.spec import check_new_document, parse, with_generated_name
    from gala.spec.parsing import loader

    @functools.cache  # a pipe can be read only once
    def load() -> dict[str, Any] | GalaError:
        try:
            return loader.override(loader.read(file or find_default_file()), assignments)
        except GalaError as error:
            return error

    def read() -> dict[str, Any]:
        if isinstance(loaded := load(), GalaError):
            raise loaded
        return loaded

    assignments = collect_overrides(overrides, learners, name)
    command = JobCommand([file, assignments], output)
    recalled = None if relative_to else command.recall(read, typer.echo)  # an experiment resumes its runs itself
    data, document = (recalled.data, recalled.run) if recalled else (data := read(), parse(data))
    file, generated_name = file or Path(names.SPEC_FILE), with_generated_name(data) is not data
    if generated_name and not recalled:
        document = slurm.name_for_job(data, output) or document
    directory = RunDirectory(output / document.metadata.name)
    if not recalled:
        with translate_read_errors(directory.path):
            if force or not directory.has_results():  # a run that has trained with such values must remain resumable
                check_new_document(data)
        command.record(data, document, force=force)
    source = file if not overrides and file.is_file() else None
    asked = tuple(override.partition("=")[0].strip() for override in assignments)
    with hosts.lead_or_join(document, directory.path, listen=listen, address=address, debug=debug) as listening:
        code = local.start(
            document,
            output=output,
            force=force,
            source=source,
            asked=asked,
            generated_name=generated_name,
            files=code_file.read_beside(data, file),
            relative_to=relative_to or file,
            debug=debug,
            listen=listening,
        )
    if not debug:  # no code of the user's has run here
        atexit.register(gc.freeze)  # the interpreter's last collections would take a quarter of a second
    raise typer.Exit(code)


app.command()(hosts.join)


@app.command()
def validate(
    files: Annotated[
        list[Path] | None,
        typer.Argument(metavar="[FILE]...", help=f"GalaRun or GalaExperiment documents. Default: {names.SPEC_FILE}."),
    ] = None,
    overrides: Overrides = None,
) -> None:
    """Check documents and list all their problems."""
    from gala.cli.validation import report_files

    raise typer.Exit(report_files(files or [find_default_file()], overrides or ()))


@app.command()
def plan(
    file: OptionalFile = None,
    overrides: Overrides = None,
    learners: Learners = None,
    name: Name = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print plan.json as the workers read it.")] = False,
) -> None:
    """Show a run's ranks, peers, seeds and cluster addresses."""
    from gala.plan import plan as make_plan
    from gala.spec import load

    run_plan = make_plan(load(file or find_default_file(), collect_overrides(overrides, learners, name)))
    typer.echo(run_plan.to_json() if as_json else _format_plan(run_plan), nl=False)


Best = Annotated[bool, typer.Option("--best", help="Use the best-scoring model of the run instead of the last one.")]
Trained = Annotated[bool, typer.Option("--trained", help="Use the trained correction, whatever its verdict.")]


@app.command()
def evaluate(
    run: Run,
    episodes: Annotated[
        int | None, typer.Option(help="Number of episodes. Default: those of the final evaluation.", min=1, metavar="N")
    ] = None,
    video: Annotated[
        Path | None, typer.Option(help="Record a video of one episode (.gif or .mp4).", metavar="FILE")
    ] = None,
    best: Best = False,
    sampled: Annotated[bool, typer.Option("--sampled", help="Sample actions instead of acting greedily.")] = False,
    seed: Annotated[
        int | None, typer.Option(help="Seed. Default: a new one.", min=0, max=names.MAX_SEED, metavar="N")
    ] = None,
    replay: Annotated[bool, typer.Option("--replay", help="Use the seed of the run's final evaluation.")] = False,
    overrides: EvaluationOverrides = None,
    trained: Trained = False,
    fail_if_worse: Annotated[
        bool, typer.Option("--fail-if-worse", help="Exit with 1 if the verdict would fail a run with failIfWorse.")
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON instead of a table.")] = False,
) -> None:
    """Evaluate a run's policy, and compare it with the controller."""
    require_extra("worker" if video is None else "worker,report", f"gala evaluate{'' if video is None else ' --video'}")
    options = [f"--episodes={episodes}"] if episodes is not None else []
    options += [f"--video={video}"] if video is not None else []
    switches = {"--best": best, "--sampled": sampled, "--trained": trained, "--replay": replay, "--json": as_json}
    options += [flag for flag, is_set in (*switches.items(), ("--fail-if-worse", fail_if_worse)) if is_set]
    options += [f"--set={each}" for each in overrides or ()]
    options += [f"--seed={seed}"] if seed is not None else []
    _run_on_model("gala_worker.evaluate", options, run, best=best)


@app.command()
def export(
    run: Run,
    file: Annotated[Path, typer.Argument(metavar="FILE.onnx", help="The file to write.")],
    best: Best = False,
    trained: Trained = False,
    per_key: Annotated[
        bool, typer.Option("--per-key", help="Take each entry of the observation as the environment gives it.")
    ] = False,
) -> None:
    """Export a run's policy as an ONNX model.

    The model can be used without GALA or torch.
    """
    require_extra("worker,export", "gala export", with_atari=False)
    options = [flag for flag, is_set in (("--best", best), ("--trained", trained), ("--per-key", per_key)) if is_set]
    _run_on_model("gala_worker.export", options, run, str(file), best=best)


@app.command()
def report(
    runs: Annotated[
        list[str], typer.Argument(metavar="RUN...", help="Run folders, their names under runs/, or their storage URIs.")
    ],
    output: Annotated[
        Path | None,
        typer.Option(
            help="File to write. Default: RUN/report.html, or ./report.html for a URI or several runs.", metavar="FILE"
        ),
    ] = None,
) -> None:
    """Write an HTML report on runs or on an experiment.

    The report is one self-contained page. Several runs are compared side by side.
    """
    from gala.formats.experiment_index import INDEX_FILE
    from gala.report import write
    from gala.storage import copy_for_report, is_uri

    with contextlib.ExitStack() as copies:
        directories = [
            copies.enter_context(copy_for_report(run))
            if is_uri(run)
            else _find_run_directory(run, names.RUN_FILE, INDEX_FILE)
            for run in runs
        ]
        folder = directories[0] if len(runs) == 1 and not is_uri(runs[0]) else Path()
        typer.echo(write(directories, output or folder / names.REPORT_FILE))


app.command()(experiment)


@app.command()
def crd(
    reference: Annotated[
        bool, typer.Option("--reference", help="Print the field reference (Markdown) instead.")
    ] = False,
) -> None:
    """Print the CustomResourceDefinition of GalaRun."""
    if reference:
        from gala.crd.reference import render as render_reference

        typer.echo(render_reference(), nl=False)
    else:
        from gala.crd import render as render_crd

        typer.echo(render_crd(), nl=False)


app.command()(dashboard)
app.add_typer(cluster.app)  # unnamed, so its commands appear at the top level


def _run_on_model(module: str, options: list[str], run: str, *arguments: str, best: bool) -> NoReturn:
    """Run a `gala_worker` module on a run's folder, or on a temporary copy of a stored run, and exit with its code."""
    from gala.processes.signals import STOP_SIGNALS
    from gala.storage import copy_for_evaluation, is_uri

    on_windows = sys.platform == "win32"  # its exec does not wait, and its console sends Ctrl-C to the child too
    if not is_uri(run) and not on_windows:
        _exec_module(module, *options, "--", str(_find_run_directory(run)), *arguments)
    source = copy_for_evaluation(run, best=best) if is_uri(run) else contextlib.nullcontext(_find_run_directory(run))
    with source as folder:  # this process stays, to remove the copy
        child = subprocess.Popen([sys.executable, "-P", "-m", module, *options, "--", str(folder), *arguments])
        for number in STOP_SIGNALS:
            signal.signal(number, lambda received, _: None if on_windows else child.send_signal(received))
        code = child.wait()
    raise typer.Exit(code if code >= 0 else 128 - code)


def _exec_module(module: str, *arguments: str) -> NoReturn:
    """Replace this process with a `gala_worker` module, so that signals reach that module directly."""
    program = [sys.executable, "-P", "-m", module, *arguments]
    os.execv(program[0], program)


def _find_run_directory(run: str, *files: str) -> Path:
    """Return the folder of a run, recognised by one of `files` (default: run.json). Raises: UsageError."""
    if not run:
        raise UsageError("the name of a run is empty")
    for path in (Path(run), DEFAULT_OUTPUT / run):
        with translate_read_errors(path):
            if any((path / file).exists() for file in files or (names.RUN_FILE,)):
                return path
    raise UsageError(f"{run} is not a run: no {names.RUN_FILE} in {run} or in {DEFAULT_OUTPUT / run}")


def _format_plan(run_plan: RunPlan) -> str:
    from gala.algorithms import ALGORITHMS
    from gala.display.table import format_columns
    from gala.topology import beta

    spec = run_plan.spec
    size = len(run_plan.learners)
    rows = [("rank", "role", "out-peers", "in-peers", "simulator seeds", "gossip", "http")]
    rows += [
        (
            str(learner.rank),
            learner.role,
            _format_ranks(learner.out_peers),
            _format_ranks(learner.in_peers),
            f"{learner.seed}...",
            learner.address.gossip,
            learner.address.http,
        )
        for learner in run_plan.learners
    ]
    describe_topology = format_plural(size, "worker")
    if ALGORITHMS[spec.algorithm].gossips:
        describe_topology = f"{spec.topology.type} of {size}: beta = {beta(spec.topology, size):.4f}"
    head = [
        f"{run_plan.run_name}: {spec.algorithm} on {spec.environment.id}, {spec.total_steps:,} steps",
        f"{describe_topology}, parameters from seed {run_plan.seed}",
        "",
    ]
    return "\n".join([*head, *format_columns(rows)]) + "\n"


def _format_ranks(ranks: tuple[int, ...]) -> str:
    if len(ranks) > 8:
        return " ".join(map(str, ranks[:6])) + f" ... ({len(ranks)})"
    return " ".join(map(str, ranks)) or "-"
