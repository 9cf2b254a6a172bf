"""`spec.environment`."""

from __future__ import annotations

from typing import Annotated, Final, Literal, NamedTuple

from pydantic import Field, PrivateAttr, StringConstraints

from gala import names
from gala.formats.conventions import CURRENT, OWN_ORDER, KeyOrder
from gala.formats.limits import Bound
from gala.spec.base import (
    CONTROLLER,
    EMPTY_MEANS_UNSET,
    WRAPPER,
    EnvironmentId,
    FreeObject,
    Integer,
    Number,
    Section,
    Switch,
)
from gala.spec.defaults import DEFAULT_SIMULATORS
from gala.spec.parsing.schema import BY_ALGORITHM

MAX_WRAPPERS: Final = 16
MAX_INFO_KEYS: Final = 16
MAX_DEFAULT_PROCESSES: Final = 64


class Wrapper(Section):
    """A Gymnasium wrapper."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=WRAPPER)] = Field(
        description="package.module:name of a wrapper class, or of a function that takes an environment and returns"
        " one. A name alone, such as TimeLimit, is one of gymnasium.wrappers."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the wrapper, after the environment.")


class Controller(Section):
    """A function or class that maps an observation to an action. Each simulator has its own, in its process."""

    id: Annotated[str, StringConstraints(max_length=253, pattern=CONTROLLER)] = Field(
        description="zero, random, or package.module:name of a function of the observation, or of a class whose"
        " instances are called with it. Either gets the simulator if it has a parameter env. A class is constructed"
        " for each episode, unless it has a method reset. Its method on_applied is told each action that was applied."
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the function or the constructor.")
    correction: Switch = Field(
        default=False,
        description="The policy sees the controller's action, and learns a correction to it. It needs bounded Box"
        " actions. false = the controller is only scored beside the final model.",
    )
    reach: Annotated[Number, Field(gt=0, le=1)] = Field(
        default=0.5, description="The largest correction, as a share of the range of each action."
    )


InfoKey = Annotated[str, StringConstraints(min_length=1, max_length=64)]
InfoKeys = Annotated[Annotated[tuple[InfoKey, ...], Field(max_length=MAX_INFO_KEYS)] | None, EMPTY_MEANS_UNSET]


class LimitWatch(NamedTuple):
    """The bounds that a simulator measures in each step, and its role in a training."""

    bounds: tuple[Bound, ...] = ()
    explores: bool = False
    """Whether a correction is being trained, so that a failure of its controller only ends the episode."""
    gives_peaks: bool = False
    """Whether the learner gets each step's peaks, one for each of the `bounds`."""

    @property
    def keys(self) -> tuple[str, ...]:
        """The limited `info` keys."""
        return tuple(dict.fromkeys(bound.key for bound in self.bounds))

    @property
    def peak_names(self) -> list[str]:
        """The names of the peaks that the learner gets."""
        return [bound.name for bound in self.bounds if self.gives_peaks]


class Environment(Section):
    """The Gymnasium environment."""

    id: EnvironmentId = Field(
        description="A Gymnasium id, such as ALE/Pong-v5, PongNoFrameskip-v4 or CartPole-v1; without its version, the"
        " latest. package.module:Name-v0 imports the module first. package.module:name is an environment class, or a"
        " function that returns an environment, and needs no registration. It may also be a batched environment or"
        " PettingZoo's ParallelEnv."
    )
    simulators: Annotated[Integer, Field(ge=1, le=names.MAX_SIMULATORS)] = Field(
        default=DEFAULT_SIMULATORS,
        description="Copies of the environment that each learner has. Unset = its part of totalSimulators, if the run"
        f" has that; otherwise {DEFAULT_SIMULATORS}, and 1 with GALA-MB.",
        json_schema_extra={BY_ALGORITHM: True},
    )
    total_simulators: Annotated[Integer, Field(ge=1, le=names.MAX_SIMULATORS)] | None = Field(
        default=None,
        description="Copies of the environment that the learners divide among them when the run starts, rounded up."
        f" PPO's batch is made for this number. Unset = {DEFAULT_SIMULATORS} with GALA-PPO and PPO, unless simulators"
        " is set, or the task is an Atari game without stepsPerUpdate.",
    )
    independent: Switch | None = Field(
        default=None,
        description="GALA-PPO, GALA-SAC, GALA-MB: the simulators step in worker processes, each as soon as it has its"
        " action, and the learner learns meanwhile. false = all step together. PPO needs the rolling window for it."
        " Unset = true for a new run of several learners with kwargs.vectorization_mode async, and for GALA-SAC and"
        " GALA-MB with processes.",
    )
    processes: Annotated[Integer, Field(ge=1, le=names.MAX_SIMULATORS)] | None = Field(
        default=None,
        description="Worker processes over which each learner's simulators are spread, at most one for each. Unset ="
        f" one for each simulator with kwargs.vectorization_mode async; the same, but at most {MAX_DEFAULT_PROCESSES}"
        " and 1 for a batched environment, if independent is true; and otherwise none.",
    )
    threads_per_process: Annotated[Integer, Field(ge=1, le=1024)] | None = Field(
        default=None,
        description="Compute threads of torch, BLAS and OpenMP in each worker process. Unset = as OMP_NUM_THREADS or a"
        " BLAS library's variable says, if you have set one, and otherwise 1.",
    )
    preset: Literal["paper", "modern"] = Field(
        default="paper",
        description="Atari protocol. paper: up to 30 no-ops, losing a life ends an episode for the learner, no sticky"
        " actions, minimal action set. modern: sticky actions with probability 0.25, no life-loss signal, full action"
        " set (Machado et al. 2018). Ignored by other environments.",
    )
    kwargs: FreeObject = Field(default={}, description="Keyword arguments for the environment's constructor.")
    wrappers: Annotated[Annotated[tuple[Wrapper, ...], Field(max_length=MAX_WRAPPERS)] | None, EMPTY_MEANS_UNSET] = (
        Field(default=None, description="Wrappers around each simulator, innermost first.")
    )
    controller: Controller | None = Field(
        default=None,
        description="Your existing controller, outside all wrappers. The final model is compared with it on the same"
        " episodes, and may learn a correction on top of it.",
    )
    info_keys: InfoKeys = Field(
        default=None,
        description="Names of numbers in the `info` of an episode's last step. Their means appear in the metrics,"
        " TensorBoard, evaluations and the report. is_success is always recorded. a/b is the entry b of the"
        " dictionary a, and the name of a dictionary stands for all numbers in it.",
    )
    info_sums: InfoKeys = Field(
        default=None,
        description="Like infoKeys, but each number is summed over an episode's steps and reported as NAME/sum.",
    )
    info_means: InfoKeys = Field(
        default=None,
        description="Like infoKeys, but each number is averaged over the steps that have it and reported as NAME/mean.",
    )

    _conventions: int = PrivateAttr(default=CURRENT)
    _key_order: KeyOrder = PrivateAttr(default=OWN_ORDER)
    _watch: LimitWatch = PrivateAttr(default=LimitWatch())

    @property
    def conventions(self) -> int:
        """The run's `gala.formats.conventions`. They are not in the document: a worker sets them with the plan."""
        return self._conventions

    @property
    def key_order(self) -> KeyOrder:
        """The order of Dict keys that a trained model expects, which a worker sets likewise."""
        return self._key_order

    @property
    def watch(self) -> LimitWatch:
        """Set by `RunSpec.training_environment` and `evaluation_environment`."""
        return self._watch

    @property
    def batch_simulators(self) -> int:
        """The simulators that the run would have with one learner."""
        return self.total_simulators or self.simulators

    @property
    def corrected(self) -> Controller | None:
        """The controller, if the policy learns a correction to it."""
        return self.controller if self.controller is not None and self.controller.correction else None

    @property
    def is_async(self) -> bool:
        """Whether `kwargs` ask for a process for each simulator, as in Gymnasium's `make_vec`."""
        return self.kwargs.get("vectorization_mode") == "async"

    @property
    def num_processes(self) -> int:
        """The worker processes of a learner's simulators, unless they turn out to be batched; 0 if it has none."""
        default = self.simulators if self.is_async else MAX_DEFAULT_PROCESSES if self.independent else 0
        return min(self.processes or default, self.simulators)

    @property
    def info_fields(self) -> dict[str, tuple[str, ...]]:
        """The lists of `info` keys that are set, by their names in the document."""
        lists = {"infoKeys": self.info_keys, "infoSums": self.info_sums, "infoMeans": self.info_means}
        return {name: keys for name, keys in lists.items() if keys}

    def with_kwargs(self, /, **kwargs: object) -> Environment:
        """Return a copy with these `kwargs` laid over its own."""
        return self.model_copy(update={"kwargs": self.kwargs | kwargs})

    def in_sync_mode(self) -> Environment:
        """Return the environment for a process that is to hold its simulators itself, although it `is_async`."""
        return self.with_kwargs(vectorization_mode="sync") if self.is_async else self

    def with_conventions(self, version: int) -> Environment:
        """Return a copy with other conventions."""
        copy = self.model_copy()
        copy._conventions = version
        return copy

    def with_key_order(self, order: KeyOrder) -> Environment:
        """Return a copy with another `key_order`."""
        copy = self.model_copy()
        copy._key_order = order
        return copy

    def with_watch(self, watch: LimitWatch) -> Environment:
        """Return a copy with another `watch`."""
        copy = self.model_copy()
        copy._watch = watch
        return copy
