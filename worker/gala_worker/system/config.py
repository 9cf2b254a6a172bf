"""The settings that a launcher passes to a worker in `GALA_*` environment variables."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from gala import names
from gala.errors import UsageError
from gala.formats import model_card
from gala.support.cores import available_cores
from gala_worker.system.network.access import NOBODY, Access


@dataclass(frozen=True, kw_only=True, slots=True)
class WorkerConfig:
    """A worker's settings, read once by `__main__`."""

    rank: int
    """0 to the number of learners - 1."""
    plan_file: Path
    """plan.json, watched for new epochs."""
    output_dir: Path
    """The run's folder; this worker writes below `learner-<rank>/`."""
    threads: int
    """Compute threads of this learner; the simulators share them."""
    incarnation: int
    """Increases with every start of this rank; peers prefer the highest."""
    hold_seconds: int = 0
    """If positive, a finished worker serves its files until it is released or /status is not polled for this long.
    The hold lasts at most 30 times this long."""
    tls_dir: Path | None = None
    """The folder of TLS certificates (see `transport.grpc.certificates`); None for unencrypted gossip."""
    tls_name: str = ""
    """The name that the certificates are issued for."""
    access: Access = NOBODY

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> WorkerConfig:
        """Read the `GALA_*` variables.

        Raises:
            UsageError: a variable is missing or invalid.
        """
        tls_dir = environment.get(names.ENV_TLS_DIR)
        config = cls(
            rank=_whole_number(environment, names.ENV_RANK, 0),
            plan_file=Path(_required(environment, names.ENV_PLAN_FILE)),
            output_dir=Path(_required(environment, names.ENV_OUTPUT_DIR)),
            threads=_whole_number(environment, names.ENV_THREADS, 1, default=available_cores),
            incarnation=_whole_number(environment, names.ENV_INCARNATION, 0, default=_milliseconds),
            hold_seconds=_whole_number(environment, names.ENV_HOLD, 0, default=lambda: 0),
            tls_dir=Path(tls_dir) if tls_dir else None,
            tls_name=_required(environment, names.ENV_TLS_NAME) if tls_dir else "",
            access=Access.from_environment(environment),
        )
        if config.is_in_cluster and config.access.token_file is None:  # nobody could collect its model
            raise UsageError(f"{names.ENV_TOKEN_FILE} is not set: upgrade the operator to this image's version")
        return config

    @property
    def is_in_cluster(self) -> bool:
        """Whether the operator has started this worker. Only it sets a hold."""
        return self.hold_seconds > 0

    @property
    def learner_dir(self) -> Path:
        """The folder of this learner's metrics, checkpoints and final model."""
        return self.output_dir / names.learner_directory(self.rank)


@dataclass(frozen=True, kw_only=True, slots=True)
class ResultsConfig:
    """The settings of `python -m gala_worker.results`."""

    plan_file: Path
    output_dir: Path
    """The run folder to fill."""
    incarnation: int | None = None
    """Increases with every results pod of a run; the storage prefers the highest. None counts as the highest."""
    lost_ranks: frozenset[int] = frozenset()
    """Ranks whose nodes are lost. They are asked once, and not waited for."""
    access: Access = NOBODY
    has_ended: bool = False
    """Whether the run has ended with the model in `output_dir`."""

    @classmethod
    def from_environment(cls, environment: Mapping[str, str]) -> ResultsConfig:
        """Read the `GALA_*` variables.

        Raises:
            UsageError: a variable is missing.
        """
        return cls(
            plan_file=Path(_required(environment, names.ENV_PLAN_FILE)),
            output_dir=Path(_required(environment, names.ENV_OUTPUT_DIR)),
            incarnation=_whole_number(environment, names.ENV_INCARNATION, 0, default=_milliseconds),
            lost_ranks=frozenset(map(int, filter(str.isdecimal, environment.get(names.ENV_LOST_RANKS, "").split(",")))),
            has_ended=environment.get(model_card.ENV_RUN_HAS_ENDED) == "1",
            access=Access.from_environment(environment),
        )


def _required(environment: Mapping[str, str], key: str) -> str:
    value = environment.get(key, "")
    if not value:
        raise UsageError(f"{key} is not set: start workers by `gala run` or the operator, not by hand")
    return value


def _whole_number(
    environment: Mapping[str, str], key: str, at_least: int, *, default: Callable[[], int] | None = None
) -> int:
    if default is not None and not environment.get(key):
        return default()
    text = _required(environment, key)
    try:
        number = int(text)
    except ValueError:
        number = at_least - 1
    if number < at_least:
        raise UsageError(f"{key} must be a whole number of at least {at_least}, got {text!r}")
    return number


def _milliseconds() -> int:
    return time.time_ns() // 1_000_000
