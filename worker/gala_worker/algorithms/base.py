"""The interface between a worker and the algorithm that its rank runs.

The worker handles startup, monitoring and checkpoints, and knows nothing about the messages of an algorithm. It gets an
`Algorithm` from `make_algorithm` and calls `step` in a loop. Subclasses decide which rank holds the parameters, what is
sent over the network, and what one update is. The calls come in this order:

    open -> fetch_state -> (the worker restores a state) -> begin -> step, step, step ... -> close
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, Final, Literal, Protocol

import gymnasium
import torch
from torch import Tensor

from gala.algorithms import ALGORITHMS
from gala.errors import UsageError
from gala.formats.mode import Mode
from gala.plan import LearnerPlan, RunPlan
from gala.spec import RunSpec
from gala.spec.mode import Marks, ModeFacts, choose_mode
from gala_worker.checkpointing.state import Counters
from gala_worker.environments import Episode
from gala_worker.model import PolicyNetwork
from gala_worker.model.flat import FlatState
from gala_worker.rollout import Collector, Consumer, Stepper
from gala_worker.rollout.rewards import configure_rewards
from gala_worker.system.hardware.backend import Backend
from gala_worker.system.identity.record import CodeRecord
from gala_worker.system.network.loop_thread import LoopThread
from gala_worker.transport.grpc.tls import MutualTls
from gala_worker.transport.stats import GossipStats

WAIT_SECONDS: Final = 1.0
"""The longest that an idle `step` blocks before returning None, so that the worker can attend to its other duties."""


@dataclass(frozen=True, kw_only=True, slots=True)
class Setup:
    """The resources that a worker provides to its algorithm."""

    plan: RunPlan
    me: LearnerPlan
    incarnation: int
    flat: FlatState
    """The trained parameters as flat vectors."""
    device: torch.device
    loop: LoopThread
    """The event loop thread that runs all of the worker's networking."""
    learner_dir: Path
    stopping: Callable[[], bool]
    """Returns whether a stop was requested. Every wait polls it."""
    make_state: Callable[[], bytes]
    """Returns this learner's current state, serialised for a joining learner."""
    traits: ModeFacts = ModeFacts()  # noqa: RUF009 it is frozen
    tls: MutualTls | None = None
    """The TLS credentials for gRPC; None for plaintext."""
    take_state: Callable[[bytes], None] = lambda state: None
    """Restores all of a neighbour's `make_state()` except the parameters, during training."""
    on_superseded: Callable[[str], object] = lambda evidence: None
    """Ends the process because a newer one of its rank exists. Called on any thread."""
    build_tensors: Callable[[int, RunSpec], Mapping[str, Tensor]] = lambda seed, spec: {}
    """Returns the tensors of a new policy with that seed and spec."""
    on_work: Callable[[], None] = lambda: None
    """Records a sign of life during long work. Raises `RolloutInterrupted` if a stop was requested."""


@dataclass(frozen=True, kw_only=True, slots=True)
class PolicySetup:
    """The policy and its settings, for algorithms that act in simulators."""

    policy: PolicyNetwork
    """Its parameters are views into `Setup.flat`."""
    observation_space: gymnasium.Space[Any]
    """The observation space of one simulator, as `policy` receives it."""
    backend: Backend
    num_rows: int
    """B. It is not `spec.environment.simulators` in a game of several agents, where each agent has a row."""
    spec: RunSpec
    """The run's spec, with what the environment's own wrappers have changed in it."""
    reserve_steps: Callable[[int], None] = lambda steps: None
    """Raises UsageError if that many recorded steps cannot fit into the memory."""
    sources: CodeRecord | None = None
    """The code that makes the steps, if the algorithm stores them."""


class UpdateResult(Protocol):
    """The result of one parameter update."""

    @property
    def update_norm(self) -> float | None:
        """Euclidean norm of the parameter change; None unless it was measured."""

    @property
    def is_skipped(self) -> bool:
        """Whether an optimiser step was skipped for a non-finite gradient."""

    def record(self) -> dict[str, Any]:
        """Return the update's fields for metrics.jsonl."""


class Algorithm(ABC):
    """One rank's role in an algorithm.

    Owned by the learner thread; only `is_waiting` may be read from other threads.
    """

    acts: ClassVar[bool] = True
    """Whether this rank has simulators."""
    observes: ClassVar[bool] = True
    """Whether acting updates the observation statistics; False if they arrive with another rank's parameters."""
    must_learn: ClassVar[bool] = False
    """Whether steps count only once an update has used them. If so, a run whose updates are all skipped never ends."""
    max_reward: ClassVar[float] = math.inf
    """The rank that learns from this rank's rollouts rejects those with a reward of larger magnitude."""

    def __init__(self, setup: Setup) -> None:
        """Build everything that needs neither the network nor simulators."""
        self.setup = setup
        self.plan = setup.plan
        self.consumer: Consumer | None = None
        """The collector or step reader of the transitions. None before `begin`, and on ranks that do not act."""
        self.facts = setup.traits
        """Those that the mode follows. After a change, call `decide_mode`."""
        self.began: Marks | None = None
        """The marks with which a resumed run began. Likewise."""
        self.decide_mode()

    def decide_mode(self) -> None:
        """Decide the mode for the present plan."""
        self.decision = choose_mode(self.plan.spec, self.facts, self.began)

    @property
    def mode(self) -> Mode:
        """The way in which this rank trains at present."""
        return self.decision.mode

    @property
    def records(self) -> bool:
        """Whether rollouts must keep their observations: `Stepper(record=True)`. A2C may reuse activations."""
        return ALGORITHMS[self.plan.spec.algorithm].update != "A2C"

    @property
    def is_waiting(self) -> bool:
        """Whether this rank is blocked on other ranks, as the algorithm requires."""
        return False

    def is_run_complete(self, counters: Counters) -> bool:
        """Return whether the run has reached its total steps, as far as this rank knows."""
        return counters.global_steps >= self.plan.total_steps

    @property
    def optimizer_state(self) -> Mapping[str, Tensor]:
        """The optimiser's tensors by checkpoint name. Restoring a checkpoint overwrites them in place."""
        return {}

    def checkpoint_tensors(self) -> Mapping[str, Tensor]:
        """Return all tensors other than the parameters that a checkpoint stores, by name."""
        return self.optimizer_state

    def resume(self, tensors: Mapping[str, Tensor]) -> None:  # noqa: B027 most algorithms have no further state
        """Restore any further state from the initial `tensors`. `optimizer_state` has already been restored."""

    @abstractmethod
    def open(self, *, resumes: bool = False) -> None:
        """Start serving the other ranks. `resumes` is true if this rank has a checkpoint to resume from.

        Raises:
            GalaError: the address cannot be bound.
        """

    def fetch_state(self, seconds: float, *, is_behind: bool = False) -> bytes | None:
        """Fetch the state of a more advanced peer, in the format of `checkpoint.dumps`, or return None on timeout.

        `is_behind` is true if this rank's checkpoint is far out of date.
        """
        return None

    def on_state_lost(self, lost: UsageError) -> None:
        """Handle a rank whose earlier state is unusable, when no other state was found.

        Raises:
            UsageError: `lost`, unless the other ranks may still turn out to have the same state.
        """
        raise lost

    @abstractmethod
    def begin(self, stepper: Stepper | None, counters: Counters) -> None:
        """Join the other ranks at the position in `counters`. `stepper` is None if this rank does not act."""

    @abstractmethod
    def step(self, counters: Counters, *, measure: bool) -> UpdateResult | None:
        """Make one parameter update, or one rollout on an actor, and advance `counters`.

        With nothing to do, it returns after `WAIT_SECONDS` without changing `counters.updates`.

        Args:
            measure: compute the norm of the update, which costs a pass over the parameters.

        Returns:
            The result of the update, or None if this rank made none.
        """

    def pop_episodes(self) -> Sequence[Episode]:
        """Return the episodes that ended since the last call, for algorithms without a `Stepper`."""
        return ()

    def set_plan(self, plan: RunPlan) -> None:
        """Switch to a plan of a newer epoch that still includes this rank."""
        self.plan = plan
        self.decide_mode()

    def refresh_progress(self) -> None:  # noqa: B027 only gossip learners hear of progress between their updates
        """Bring the counters up to date with the other ranks' steps, also during a rollout."""

    def on_saved(self) -> None:  # noqa: B027 an optional hook
        """React to the last checkpoint and, at the end of the run, the final model being on disk.

        A parameter server may then release its workers, and a gossip learner answers pending state requests.
        """

    def answer_state_requests(self) -> None:  # noqa: B027 only gossip learners receive state requests
        """Send this learner's state to the peers that requested it. Cheap if there are no requests."""

    @abstractmethod
    def stats(self) -> GossipStats:
        """Return the traffic statistics. `in_peers` and `out_peers` are the currently connected ranks."""

    def events(self) -> list[dict[str, Any]]:
        """Return the events for metrics.jsonl since the last call, each with the key `event` and its details."""
        return []

    @abstractmethod
    def close(self) -> None:
        """Close the connections gracefully. Fast and idempotent."""

    def fraction_done(self, counters: Counters) -> float:
        """Return the fraction of the run's total steps that is done, in [0, 1]. It drives the schedules."""
        return min(1.0, counters.global_steps / self.plan.spec.total_steps)


class StepKeeper(ABC):
    """An algorithm whose steps outlast its updates and its process. The first two calls may come before `begin`."""

    @abstractmethod
    def note_callback(self, callback: str, changes: Literal["simulators", "rewards"]) -> None:
        """Note that the steps depend on a callback's code and kwargs."""

    @abstractmethod
    def set_task(self, task: str) -> None:
        """Name the simulators' task."""

    @abstractmethod
    def before_checkpoint(self) -> None:
        """Store the steps, which a checkpoint does not hold. Raises: CheckpointError if that fails."""


def make_collector(algorithm: Algorithm, stepper: Stepper | None, spec: RunSpec, counters: Counters) -> Collector:
    """Make a collector the `consumer` of an algorithm that learns from rollouts."""
    assert stepper is not None
    hyper, (clips, normalisation) = spec.hyperparameters, configure_rewards(spec, counters.return_statistics)
    collector = algorithm.consumer = Collector(
        stepper,
        clip_rewards=clips,
        discount=hyper.discount,
        normalise_rewards=normalisation,
        reward_range=None if hyper.reward_range is None else hyper.reward_bounds,
        max_reward=algorithm.max_reward,
        trace=None if ALGORITHMS[spec.algorithm].update == "V-trace" else hyper.trace,
    )
    return collector
