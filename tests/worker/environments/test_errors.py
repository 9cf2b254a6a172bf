"""Errors of environments that cannot be created or that misbehave, and custom modules."""

from __future__ import annotations

import code
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import gymnasium
import pytest

from gala.errors import SimulatorError
from gala.spec import Environment
from gala_worker.environments import make_simulators
from gala_worker.environments.creation import registry
from toy_environments import Count, Counting, CountingVector, Failing, Make, Unclosable, UnclosableVector, step

pytestmark = pytest.mark.usefixtures("registered_environments")


@pytest.mark.parametrize(
    ("environment_id", "kwargs", "expected"),
    [
        ("CartPol-v1", {}, "Did you mean: `CartPole`.*use an id that"),
        ("CartPole-v9", {}, "`v9` for environment `CartPole` doesn't exist"),
        ("NoSuchNamespace/Thing-v0", {}, "use an id that"),
        ("GalaCount-v0", {"colour": "red"}, "cannot be made with kwargs .*unexpected keyword argument 'colour'"),
        ("GalaExiting-v0", {"at": "made"}, r"cannot be made with kwargs .*: SystemExit: "),
        ("GalaCount-v0", {"vectorization_mode": "magic"}, "vectorization_mode: must be sync, .* got 'magic'"),
    ],
)
def test_an_id_or_kwargs_that_gymnasium_rejects_are_refused(
    make: Make, environment_id: str, kwargs: dict[str, Any], expected: str
) -> None:
    with pytest.raises(SimulatorError, match=f"^spec.environment.*{expected}"):
        make(environment_id, **kwargs)


@pytest.mark.parametrize("mode", ["sync", "async", "vector_entry_point"])
def test_each_environment_gets_a_copy_of_the_kwargs(mode: str) -> None:
    gymnasium.register("GalaCounting-v0", entry_point=Counting, vector_entry_point=CountingVector)
    kwargs = {"config": {"made": 0}, "vectorization_mode": mode}
    environment = Environment.model_validate({"id": "GalaCounting-v0", "kwargs": kwargs})
    simulators = make_simulators(environment, 3)
    simulators.reset(0)
    assert step(simulators).rewards.tolist() == ([1.0] * 3 if mode != "vector_entry_point" else [1.0, 2.0, 3.0])
    simulators.close()
    assert environment.kwargs == kwargs


def test_a_refusal_names_the_kwargs_as_they_were_given(make: Make) -> None:
    gymnasium.register("GalaCounting-v0", entry_point=Counting)
    with pytest.raises(SimulatorError, match=r"with kwargs \{'config': \{'made': 0, 'fail': True\}\}: RuntimeError"):
        make("GalaCounting-v0", config={"made": 0, "fail": True})


@pytest.mark.parametrize("mode", ["sync", "async", "vector_entry_point"])
def test_an_environment_that_cannot_be_closed_is_a_warning(
    make: Make, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    gymnasium.register("GalaUnclosable-v0", entry_point=Unclosable, vector_entry_point=UnclosableVector)
    simulators = make("GalaUnclosable-v0", vectorization_mode=mode)
    simulators.reset(0)
    simulators.close()
    simulators.close()
    assert "GalaUnclosable-v0 cannot be closed: RuntimeError: it sticks (" in caplog.text


def test_an_environment_whose_close_hangs_times_out(
    make: Make, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(registry, "TOTAL_CLOSE_SECONDS", 0.05)
    monkeypatch.setattr(Count, "close", lambda env: threading.Event().wait(50))
    make("GalaCount-v0", num=2).close()
    assert caplog.text.count("GalaCount-v0 cannot be closed: TimeoutError: close() timed out (") == 2


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sync", "async"])
def test_an_environment_that_ends_its_process_is_an_error_that_names_it(
    make: Make, mode: str, caplog: pytest.LogCaptureFixture
) -> None:
    """sys.exit() would look like a finished learner."""
    expected = r"GalaExiting-v0 called sys\.exit\(None\)"
    with pytest.raises(RuntimeError, match=expected):
        make("GalaExiting-v0", vectorization_mode=mode, at="reset").reset(0)
    stepping = make("GalaExiting-v0", vectorization_mode=mode, at="stepped")
    stepping.reset(0)
    with pytest.raises(RuntimeError, match=expected):
        step(stepping)
    make("GalaExiting-v0", vectorization_mode=mode, at="closed").close()
    assert "GalaExiting-v0 cannot be closed: SystemExit: " in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("how", "expected"),
    [("raise", r"Failure: no such level at 50 % \(.*toy_environments.py:"), ("die", "[12] was killed by SIGKILL")],
)
def test_a_simulator_that_fails_in_a_subprocess_reports_the_cause_and_does_not_hang(
    make: Make, how: str, expected: str
) -> None:
    gymnasium.register("GalaFailing-v0", entry_point=Failing)
    simulators = make("GalaFailing-v0", num=3, vectorization_mode="async", how=how)
    simulators.reset(0)
    with pytest.raises(RuntimeError, match=expected):
        step(simulators)
    simulators.close()


@pytest.mark.filterwarnings("ignore::UserWarning")  # Gymnasium's check of the first observation
@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize(
    ("how", "expected"),
    [
        (
            "observation",
            r"GalaFailing-v0 .*observation of shape \[3\].*observation_space.*\[2\]",
        ),
    ],
)
def test_a_wrong_observation_shape_is_a_simulator_error(make: Make, mode: str, how: str, expected: str) -> None:
    gymnasium.register("GalaFailing-v0", entry_point=Failing)
    simulators = make("GalaFailing-v0", vectorization_mode=mode, how=how)
    simulators.reset(0)
    with pytest.raises(SimulatorError, match=expected):
        step(simulators)


@pytest.fixture
def custom_module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str], None]]:
    """Return a function that writes `mine/games.py` in a new current directory. Its import is undone afterwards."""
    (tmp_path / "mine").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])

    def write(text: str) -> None:
        (tmp_path / "mine" / "games.py").write_text(text)

    yield write
    for name in [name for name in sys.modules if name == "mine" or name.startswith("mine.")]:
        del sys.modules[name]


CUSTOM_ENVIRONMENT = """
import gymnasium
from gymnasium.envs.classic_control import CartPoleEnv
class Game(CartPoleEnv):
    pass
gymnasium.register("Mine-v0", entry_point=Game, max_episode_steps=7)
"""


def test_a_custom_environment_is_found_in_the_current_directory(
    make: Make, custom_module: Callable[[str], None]
) -> None:
    custom_module(CUSTOM_ENVIRONMENT)
    simulators = make("mine.games:Mine-v0")
    assert simulators.reset(0).shape == (2, 4)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            CUSTOM_ENVIRONMENT.replace("import gymnasium\n", "import nothing_of_the_kind\n"),
            "No module named 'nothing_of_the_kind'",
        ),
        ("import sys; sys.exit(3)", r"SystemExit: 3 \(.*games.py:1\)"),
        ("1 / 0", r"ZeroDivisionError: division by zero \(.*games.py:1\)"),
        ("", "Mine.*doesn't exist"),
    ],
)
def test_a_fault_in_a_custom_module_is_reported(
    make: Make, custom_module: Callable[[str], None], text: str, expected: str
) -> None:
    custom_module(text)
    with pytest.raises(SimulatorError, match=f"^spec.environment.id: .*{expected}"):
        make("mine.games:Mine-v0")


def test_a_missing_module_is_reported_with_the_places_searched(
    make: Make, custom_module: Callable[[str], None], tmp_path: Path
) -> None:
    with pytest.raises(SimulatorError, match=r"no module 'mine\.plays'") as caught:
        make("mine.plays:Mine-v0")
    assert str(tmp_path) in str(caught.value)
    assert "PYTHONPATH" in str(caught.value)


@pytest.mark.parametrize("environment_id", ["code:Mine-v0", "code.games:Mine-v0"])
def test_a_library_that_shadows_a_custom_module_is_named(
    make: Make, custom_module: Callable[[str], None], tmp_path: Path, environment_id: str
) -> None:
    custom_module(CUSTOM_ENVIRONMENT)
    (tmp_path / "mine").rename(tmp_path / "code")
    with pytest.raises(SimulatorError, match=f"{code.__file__}.* rename yours"):
        make(environment_id)
