"""Fixtures: the `gala` command, a fake API server, a machine with simulated workers, and synthetic experiments."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from gala import cli
from local_machine import Machine
from remote_cluster import SPEC, FakeCluster, Gala
from simulated_processes import Simulation
from synthetic_experiment import SyntheticExperiment, write


@pytest.fixture
def gala(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> Gala:
    """Return a function that calls the console script's entry point and returns (exit code, stdout, stderr)."""
    monkeypatch.chdir(tmp_path)

    def run(*arguments: str) -> tuple[int, str, str]:
        monkeypatch.setattr(sys, "argv", ["gala", *arguments])
        with pytest.raises(SystemExit) as end:
            cli.main()
        out, err = capfd.readouterr()
        return int(end.value.code or 0), out, err

    return run


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[FakeCluster]:
    """A running fake API server, selected through KUBECONFIG."""
    with FakeCluster() as fake:
        monkeypatch.setenv("KUBECONFIG", fake.kubeconfig(tmp_path / "kubeconfig"))
        yield fake


@pytest.fixture
def file(tmp_path: Path) -> str:
    """The path of a GalaRun document named pole."""
    document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "pole"}, "spec": SPEC}
    path = tmp_path / "pole.yaml"
    path.write_text(yaml.safe_dump(document))
    return str(path)


@pytest.fixture
def simulation(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Simulation | None]:
    """A simulated clock and simulated processes for the launcher; None in a test with the marker `processes`."""
    if request.node.get_closest_marker("processes"):
        yield None
    else:
        with contextlib.closing(Simulation(tmp_path_factory.mktemp("output"), monkeypatch)) as made:
            yield made


@pytest.fixture
def machine(tmp_path: Path, gala: Gala, simulation: Simulation | None) -> Iterator[Machine]:
    """An empty machine for `gala run`. Processes that are still running at teardown are killed."""
    made = Machine(tmp_path, gala, simulation)
    yield made
    made.clean_up()


@pytest.fixture(scope="session")
def cartpole(tmp_path_factory: pytest.TempPathFactory) -> SyntheticExperiment:
    """An experiment with two algorithms and four seeds, and its report."""
    made = SyntheticExperiment(tmp_path_factory.mktemp("experiments"), seeds=4, simulators=(8, 32))
    write(made)
    return made


@pytest.fixture(scope="session")
def games(tmp_path_factory: pytest.TempPathFactory) -> SyntheticExperiment:
    """An experiment with four algorithms on two Atari games and one task without a reference score, and its report."""
    made = SyntheticExperiment(
        tmp_path_factory.mktemp("experiments"),
        algorithms=("GALA-A2C", "A2C", "A3C", "IMPALA"),
        environments=("ALE/Pong-v5", "ALE/Breakout-v5", "CartPole-v1"),
        figures=("scores", "curves"),
        seeds=2,
        records=12,
    )
    write(made)
    return made


@pytest.fixture
def no_figures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave a report's figures empty, which saves most of its time. Titles, captions, legends and tables stay."""
    empty = '<svg viewBox="0 0 380 256"></svg>'
    monkeypatch.setattr("matplotlib.figure.Figure.savefig", lambda figure, file, **options: file.write(empty))
