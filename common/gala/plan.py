"""The run plan: the ranks, roles, peers, seeds and addresses that the local launcher and the operator both compute.

`plan` is pure and deterministic: the same run, epoch and uid give the same plan, byte for byte. The launchers differ
only in where they start a worker, and in the `address` function.

Workers read the plan from plan.json, both locally and in a cluster. A new epoch in it means that the ring has changed.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Final, Literal

from pydantic import ConfigDict, Field, TypeAdapter, with_config
from pydantic.alias_generators import to_camel

from gala import names, topology
from gala.algorithms import ALGORITHMS
from gala.errors import MAX_SHOWN_VALUE, Problem, SpecError, UsageError
from gala.placement import pods
from gala.spec import GalaRun, RunSpec, Topology, parse
from gala.spec.parsing.problems import has_field
from gala.support.safe_json import at, count

log = logging.getLogger(__name__)

FORMAT: Final = 5
"""Format version of plan.json. A worker refuses a plan whose `features` name a spec field that it does not have, so a
new field needs no new version."""
OLDEST_WORKER: Final = "0.8.0"
BASE_FEATURE: Final = "environment.controller"
"""A field that `OLDEST_WORKER` has introduced. Every plan lists it, so that older workers refuse to start."""
FEATURES: Final = (
    "evaluation.limits",
    "code.bundle.secretName",
    "environment.totalSimulators",
    "worker.cudaGraphs",
)
"""The later fields that a worker must not ignore. A plan lists those that its spec sets."""

SEEDS_PER_LEARNER: Final = 8192
"""Width of a learner's seed range. Its simulators take consecutive seeds from the first half. All evaluations take
theirs from the second half of the first learner's range."""
_WIDE_SEED_RANGE: Final = 2 * names.MAX_SIMULATORS
"""The width for more simulators than that half holds. Their seeds follow the first `SEEDS_PER_LEARNER`."""
EVALUATION_INDICES: Final = 10
"""The number of simulator indices that a process has for its evaluations."""
_Seed = Annotated[int, Field(ge=0, le=names.MAX_SEED)]


@dataclass(frozen=True, kw_only=True, slots=True)
class Address:
    """The addresses that a learner listens on."""

    gossip: str
    """`host:port` of the gRPC server."""
    http: str
    """`host:port` of /healthz /readyz /metrics /status."""


NO_ADDRESS: Final = Address(gossip="127.0.0.1:0", http="127.0.0.1:0")
"""That of a rank for which no host has joined. A connection to it fails at once."""


@with_config(ConfigDict(alias_generator=to_camel))
@dataclass(frozen=True, kw_only=True, slots=True)
class LearnerPlan:
    """One worker's part of the plan."""

    rank: Annotated[int, Field(ge=0, lt=names.MAX_LEARNERS)]
    name: str
    """`<run>-<rank>`."""
    role: str
    """One of `names.ROLE_*`."""
    seed: _Seed
    """The start of this learner's range of simulator seeds; no two learners of a run share one."""
    in_peers: tuple[int, ...]
    """Ranks that send to this one when all are alive, in any round of a time-varying topology; ascending."""
    out_peers: tuple[int, ...]
    """Ranks that this one sends to, likewise. `gala_worker.transport.ring` chooses substitutes for dead ones."""
    address: Address


_LEARNERS: Final = TypeAdapter(tuple[LearnerPlan, ...])


@dataclass(frozen=True, kw_only=True, slots=True)
class RunPlan:
    """The description of a run that all of its workers share."""

    run_name: str
    run_uid: str
    """Distinguishes runs of the same name. Peers refuse connections with another uid."""
    epoch: int
    """0, 1, 2, ...: grows when the set of learners changes."""
    seed: int
    """Seed of the initial parameters. It is the same for all ranks, so that all start from one point."""
    spec: RunSpec
    learners: tuple[LearnerPlan, ...]
    """Ordered by rank."""
    ends_at: int | None = None
    """Steps after which the run ends early; see `gala.early_end`."""
    given_up: tuple[int, ...] = ()
    """GALA-SAC: the ranks that have failed for good, whose stored steps the others take; ascending."""

    @property
    def total_steps(self) -> int:
        """Steps, summed over all learners, after which the run ends."""
        return self.spec.total_steps if self.ends_at is None else min(self.ends_at, self.spec.total_steps)

    @property
    def ranks(self) -> tuple[int, ...]:
        """The ranks of the plan, ascending."""
        return tuple(learner.rank for learner in self.learners)

    @property
    def num_acting(self) -> int:
        """The number of ranks that have simulators."""
        return ALGORITHMS[self.spec.algorithm].count_acting_ranks(len(self.learners))

    @property
    def stateful_ranks(self) -> tuple[int, ...]:
        """Ranks that keep state: they save checkpoints, evaluate, and leave a final model."""
        return ALGORITHMS[self.spec.algorithm].stateful_ranks(len(self.learners))

    @property
    def essential_ranks(self) -> tuple[int, ...]:
        """Ranks that the others wait for. The run fails when one of them has used up its restarts."""
        return ALGORITHMS[self.spec.algorithm].essential_ranks(len(self.learners))

    def describe_shortage(self, left: int) -> str:
        """Return the reason why the run fails with only `left` learners remaining, or "" if it can continue."""
        minimum = self.spec.run_policy.min_learners
        if left < minimum:
            return f"fewer than spec.runPolicy.minLearners {minimum}"
        return "and none has simulators" if left <= len(self.learners) - self.num_acting else ""

    @property
    def opens_ports(self) -> bool:
        """Whether ranks also listen on dynamically chosen ports."""
        return ALGORITHMS[self.spec.algorithm].opens_ports

    def learner(self, rank: int) -> LearnerPlan:
        """Return the plan of one rank.

        Raises: KeyError when the rank is not, or no longer, in the plan.
        """
        for learner in self.learners:
            if learner.rank == rank:
                return learner
        raise KeyError(rank)

    def with_gossip_precision(self, precision: Literal["float32", "bfloat16"]) -> RunPlan:
        """Return a copy of the plan with another number format on the wire."""
        gossip = self.spec.gossip.model_copy(update={"precision": precision})
        return replace(self, spec=self.spec.model_copy(update={"gossip": gossip}))

    def with_conventions(self, version: int) -> RunPlan:
        """Return a copy of the plan with other conventions; see `gala.formats.conventions`."""
        return replace(self, spec=self.spec.with_conventions(version))

    def to_json(self) -> str:
        document = {
            "format": FORMAT,
            "features": _list_features(self.spec),
            "runName": self.run_name,
            "runUid": self.run_uid,
            "epoch": self.epoch,
            "seed": self.seed,
            "learners": _LEARNERS.dump_python(self.learners, by_alias=True),
            "spec": self.spec.model_dump(mode="json", by_alias=True),
            "endsAtSteps": self.ends_at,
            **({"givenUp": self.given_up} if self.given_up else {}),
        }
        return json.dumps(document, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str) -> RunPlan:
        """Parse plan.json. Unknown spec fields from another version of GALA are logged and ignored.

        The text does not hold the run's conventions. To build a policy, open the plan with `gala_worker.plan_file`.

        Raises: SpecError for a text that is not a plan of a known format, or whose spec is not acceptable.
        """
        try:
            document = migrate(json.loads(text))
            if not document["learners"]:
                raise _plan_error("has no learners")
            run = _parse_run(document["runName"], document["spec"])
            return cls(
                run_name=run.metadata.name,
                run_uid=str(document["runUid"]),
                epoch=int(document["epoch"]),
                seed=TypeAdapter(_Seed).validate_python(document["seed"]),
                spec=run.spec,
                learners=_LEARNERS.validate_python(document["learners"]),
                ends_at=count(document, "endsAtSteps"),
                given_up=tuple(map(int, document["givenUp"])),
            )
        except (ValueError, KeyError, TypeError, OverflowError, RecursionError) as error:
            cause = " ".join(str(error).splitlines()[:3])  # of pydantic's, the first problem
            raise _plan_error(f"cannot be read ({type(error).__name__}: {cause})") from error


def plan(
    run: GalaRun,
    *,
    epoch: int = 0,
    uid: str = "",
    address: Callable[[int], Address] | None = None,
    ends_at: int | None = None,
    given_up: Collection[int] = (),
) -> RunPlan:
    """Compute the ranks of a run with their roles, peers, seeds and addresses.

    Args:
        run: the validated document.
        epoch: 0 at the start; the caller adds one with every change of the number of learners.
        uid: the run's identity, given by the launcher.
        address: returns a rank's address; by default its DNS name under the run's headless Service in a cluster.
        ends_at: the steps of an early end; see `gala.early_end`.
        given_up: the ranks that have failed for good.
    """
    spec = run.spec
    traits = ALGORITHMS[spec.algorithm]
    resolve = address or cluster_addresses(run)
    return RunPlan(
        run_name=run.metadata.name,
        run_uid=uid,
        epoch=epoch,
        seed=spec.seed,
        spec=spec,
        learners=tuple(
            LearnerPlan(
                rank=rank,
                name=names.learner_name(run.metadata.name, rank),
                role=traits.role(rank),
                seed=simulator_seed(spec.seed, rank, spec.environment.simulators),
                in_peers=_find_peers(spec, rank, topology.all_in_peers),
                out_peers=_find_peers(spec, rank, topology.all_out_peers),
                address=resolve(rank),
            )
            for rank in range(spec.learners)
        ),
        ends_at=ends_at,
        given_up=tuple(rank for rank in range(spec.learners) if rank in given_up and traits.replays),
    )


def _find_peers(
    spec: RunSpec, rank: int, of_topology: Callable[[Topology, int, int], tuple[int, ...]]
) -> tuple[int, ...]:
    """Return a rank's peers: the topology's for gossip, a star around a central rank 0, or else all other ranks."""
    traits = ALGORITHMS[spec.algorithm]
    if traits.gossips:
        return of_topology(spec.topology, rank, spec.learners)
    if traits.server_role is not None and rank != 0:
        return (0,)
    return tuple(other for other in range(spec.learners) if other != rank)


def cluster_addresses(run: GalaRun) -> Callable[[int], Address]:
    """Return the function that gives a rank's cluster address: `<pod>.<run>.<namespace>.svc` on fixed ports."""
    spec = run.spec

    def address(rank: int) -> Address:
        host = names.learner_host(run.metadata.name, run.metadata.namespace, pods.first_rank(spec, rank))
        return Address(gossip=f"{host}:{pods.gossip_port(spec, rank)}", http=f"{host}:{pods.http_port(spec, rank)}")

    return address


def simulator_seed(run_seed: int, rank: int, simulators: int = 1) -> int:
    """Return the start of a rank's range of simulator seeds. It ends below 2**31, the Atari emulator's limit.

    Ranges of different ranks of a run are disjoint. So are those of run seeds 0 to 255; seeds that differ by a multiple
    of 256 share simulator seeds, but neither initial parameters nor actions. With over 4,096 simulators, 16 replaces
    256.
    """
    width = _WIDE_SEED_RANGE if simulators > SEEDS_PER_LEARNER // 2 else SEEDS_PER_LEARNER
    return (run_seed * names.MAX_LEARNERS + rank) % (2**31 // width) * width


def training_seed(learner: LearnerPlan, simulators: int, offset: int = 0) -> int:
    """Return the first of the consecutive seeds of a learner's simulators. Another `offset` gives other episodes."""
    is_wide = simulators > SEEDS_PER_LEARNER // 2
    start, end = (SEEDS_PER_LEARNER, _WIDE_SEED_RANGE) if is_wide else (0, SEEDS_PER_LEARNER // 2)
    return learner.seed + start + offset % (end - start - simulators + 1)


def training_index(simulators: int, rank: int) -> int:
    """Return the first of the consecutive indices of a rank's simulators. It does not depend on the number of ranks."""
    return EVALUATION_INDICES + rank * (simulators + EVALUATION_INDICES)


def evaluation_index(simulators: int, rank: int | None) -> int:
    """Return the first simulator index for the evaluations and checks of a rank, or of a process outside the ranks."""
    return 0 if rank is None else training_index(simulators, rank) + simulators


def _list_features(spec: RunSpec) -> list[str]:
    fields = spec.model_dump(mode="json", by_alias=True)
    if spec.environment.total_simulators == spec.environment.simulators:
        del fields["environment"]["totalSimulators"]
    return [BASE_FEATURE, *(path for path in FEATURES if at(fields, *path.split(".")) is not None)]


def read_plan_text(path: Path) -> str:
    """Return the text of a plan.json. Raises: UsageError."""
    try:
        return path.read_text(encoding="utf-8")
    except OSError as error:
        raise UsageError(f"cannot read the plan {path}: {error.strerror}") from error
    except UnicodeDecodeError as error:
        raise UsageError(f"cannot read the plan {path}: it is not UTF-8 text") from error


def migrate(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the plan.json of any release with today's keys. Raises: SpecError if it needs a newer release."""
    if document["format"] not in range(1, FORMAT + 1):
        raise _plan_error(f"is of format {document['format']!r}, this GALA reads 1 to {FORMAT}")
    found = {"features": (), "givenUp": (), **document}
    if unknown := [path for path in map(str, found["features"]) if not has_field(RunSpec, path)]:
        listed = ", ".join(unknown)[:MAX_SHOWN_VALUE]
        raise _plan_error(f"uses {listed}, which this GALA does not know; upgrade it, or the workers' image")
    return found


def explain_refusal(message: str) -> str:
    """Return a worker's last words, or their true cause if they are those of one before `OLDEST_WORKER`."""
    if names.PLAN_FILE in message and (f"uses {BASE_FEATURE}" in message or f"is of format {FORMAT}," in message):
        return f"the worker image is older than {OLDEST_WORKER}; set spec.worker.image to a newer one, or remove it"
    return message


def _parse_run(name: Any, spec: Any) -> GalaRun:
    """Validate a plan's spec like a user's file, because another version of GALA may have written it.

    Every version writes all of its fields, defaults included, so an unknown field must not stop a worker.
    """
    document = names.wrap_spec(name, spec)
    try:
        return parse(document)
    except SpecError as error:
        run = parse(document, unknown="ignore")
        fields = ", ".join(problem.path for problem in error.problems)
        log.warning("another version of GALA wrote the plan; ignoring unknown fields: %s", fields)
        return run


def _plan_error(message: str) -> SpecError:
    return SpecError([Problem(path=names.PLAN_FILE, message=message)])
