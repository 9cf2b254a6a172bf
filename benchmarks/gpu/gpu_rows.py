"""The rows of `gpu_table`: what each one starts, with which settings, and why it may be absent."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import yaml
from contenders import BENCHMARKS, SAMPLE_FACTORY_PYTHON, Prepare, prepare_run, prepare_script
from throughput import BATCHED_RUN, BATCHED_SETTINGS

PONG_FILE: Final = BENCHMARKS.parent / "examples" / "cluster" / "pong.yaml"
ENDLESS: Final = 10**12
NEEDS_GPU: Final = "needs a GPU"


class Row(NamedTuple):
    """A program to time."""

    name: str
    prepare: Prepare
    absence: str = ""
    """Why it cannot run here, if it cannot."""


class Rows:
    """Builds the rows for one machine. Without a GPU they are small."""

    def __init__(self, device: str, cores: int, fields: Sequence[str] = ()) -> None:
        """`device` is cuda or cpu. `fields` are the arguments of `gala run --set` for GALA's rows."""
        self._device, self._cores, self._fields = device, cores, fields
        self._has_gpu = device == "cuda"
        self._drones = 4096 if self._has_gpu else 256
        example = yaml.safe_load(PONG_FILE.read_text())["spec"]
        self._pong = {key: value for key, value in example.items() if key != "worker"}

    def list_timed(self) -> list[Row]:
        """Return the rows whose speed is measured."""
        pong = self._pong | {"totalSteps": ENDLESS}
        rsl_rl = ("rsl_rl_ppo.py", "--simulators", str(self._drones))
        sample_factory = prepare_script(
            "sample_factory_appo.py", "published", "--device", self._device, python=str(SAMPLE_FACTORY_PYTHON)
        )
        no_sample_factory = "" if SAMPLE_FACTORY_PYTHON.exists() else "not installed: make sample-factory"
        return [
            Row("pong-emulators", prepare_script("bare_loops.py", "emulator", copies=self._cores)),
            *(
                self._run(f"pong-gala-{learners}-{name}", pong | {"learners": learners}, graphs=graphs)
                for learners in (1, 4, 16)
                for name, graphs in (("eager", False), ("graphs", True))
            ),
            self._run("pong-synchronous", pong | {"algorithm": "A2C", "learners": 4 if self._has_gpu else 2}),
            *self._list_rl_games(),
            Row("pong-sample-factory", sample_factory, no_sample_factory),
            self._peer("pong-sb3", "stable_baselines3 cv2", "stable_baselines3_a2c.py", "published"),
            self._run("drones-gala", self._build_drones(), example="drones.py"),
            self._peer("drones-rsl-rl", "rsl_rl", *rsl_rl),
            self._peer("drones-rsl-rl-compiled", "rsl_rl", *rsl_rl, "--compile", needs_gpu=True),
            *self._list_replaying("sac", "GALA-SAC"),
            self._peer("sac-sb3", "stable_baselines3", "stable_baselines3_sac.py"),
            *self._list_replaying("mb", "GALA-MB"),
        ]

    def list_racing(self) -> list[Row]:
        """Return the rows that race to a return on Pong."""
        pong = self._pong if self._has_gpu else self._pong | {"learners": 1}
        return [self._run("pong-gala", pong), *self._list_rl_games()]

    def _list_rl_games(self) -> list[Row]:
        program = "rl_games envpool", "rl_games_ppo.py"
        return [
            self._peer("pong-rl-games", *program),
            self._peer("pong-rl-games-compiled", *program, "--compile", needs_gpu=True),
        ]

    def _list_replaying(self, name: str, algorithm: str) -> list[Row]:
        spec = {"algorithm": algorithm, "environment": {"id": "Pendulum-v1", "simulators": 1}, "totalSteps": 10**6}
        # Unless graphs are asked for, so small a network may stay on the CPU.
        return [self._run(f"{name}-gala", spec, graphs=True), self._run(f"{name}-gala-one-core", spec, gpus=0)]

    def _build_drones(self) -> dict[str, Any]:
        settings = BATCHED_SETTINGS | {"simulators": self._drones}
        spec: dict[str, Any] = yaml.safe_load(BATCHED_RUN.format(learners=1, window="null", **settings))["spec"]
        spec["environment"]["kwargs"]["device"] = self._device
        spec["hyperparameters"] |= {"entropyCoefficient": 0.01, "maxGradientNorm": 1.0}  # rsl_rl's defaults
        return spec | {"totalSteps": ENDLESS}

    def _run(
        self, name: str, spec: dict[str, Any], *, graphs: bool | None = None, gpus: int = 1, example: str | None = None
    ) -> Row:
        """Return a real `gala run`. Like its peers, it neither evaluates nor saves."""
        spec = spec | {
            "worker": {"gpus": gpus if self._has_gpu else 0, "cudaGraphs": graphs if self._has_gpu else None},
            "evaluation": {"everySteps": 0},
            "checkpoint": {"everySteps": ENDLESS},
        }
        document = {"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "throughput"}}
        learners = spec.get("learners", 1)
        for path, _, value in (each.partition("=") for each in self._fields):
            learners = int(value) if path == "spec.learners" and value.isdecimal() else learners
        text = yaml.safe_dump(document | {"spec": spec}, sort_keys=False)
        prepare = prepare_run(text, learners=learners, example=example, fields=self._fields)
        is_too_large = graphs or learners > max(2, self._cores)
        return Row(name, prepare, NEEDS_GPU if is_too_large and not self._has_gpu else "")

    def _peer(self, name: str, modules: str, *command: str, needs_gpu: bool = False) -> Row:
        prepare = prepare_script(*command, "--device", self._device)
        if missing := [each for each in modules.split() if importlib.util.find_spec(each) is None]:
            return Row(name, prepare, f"{missing[0]} is not installed: see benchmarks/README.md")
        return Row(name, prepare, NEEDS_GPU if needs_gpu and not self._has_gpu else "")
