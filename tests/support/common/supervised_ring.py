"""A `Supervisor` with fake processes and a clock that the test controls."""

from __future__ import annotations

from gala.local.supervisor import Supervisor
from gala.plan import LearnerPlan, plan
from gala.processes.supervisor import SupervisorTimeouts
from local_run import a_run


class FakeProcess:
    """A process that exits when the test sets its `code`."""

    def __init__(self, learner: LearnerPlan) -> None:
        self.rank, self.pid = learner.rank, 1000 + learner.rank
        self.code: int | None = None
        self.terminated = self.killed = False

    def exit_code(self) -> int | None:
        return self.code

    def terminate(self) -> None:
        self.terminated = True

    def kill(self) -> None:
        self.killed = True

    def last_line(self) -> str:
        return "the last line"

    def log_tail(self) -> str:
        return "the log"


class Ring:
    """A supervisor, the fake processes that it has spawned per rank, and its messages."""

    def __init__(self, num_learners: int = 3, algorithm: str = "GALA-A2C", **run_policy: int) -> None:
        self.algorithm = algorithm
        self.run_policy = {"backoffLimit": 2, **run_policy}
        self.processes: dict[int, list[FakeProcess]] = {}
        self.messages: list[str] = []
        self.starting: set[int] = set()
        """Ranks whose workers have not joined the others yet."""
        self.spawn_error: OSError | None = None
        """If set, spawning raises this error."""
        self.reported_totals: dict[int, int] = {}
        """The total steps that each rank's worker last reported."""
        timeouts = SupervisorTimeouts(backoff_base=1, backoff_max=6, healthy=600, stop=60, leave=30, stragglers=120)
        self.supervisor = Supervisor(
            spawn=self._spawn,
            report=self.messages.append,
            has_joined=lambda learner: learner.plan.rank not in self.starting,
            reported_total_steps=lambda learner: self.reported_totals.get(learner.plan.rank, 1000),
            timeouts=timeouts,
        )
        self.apply_plan(num_learners, at=0)

    def _spawn(self, learner: LearnerPlan) -> FakeProcess:
        if self.spawn_error is not None:
            raise self.spawn_error
        self.processes.setdefault(learner.rank, []).append(FakeProcess(learner))
        return self.processes[learner.rank][-1]

    def apply_plan(self, num_learners: int, at: float, total_steps: int = 1000, ends_at: int | None = None) -> None:
        run = a_run(learners=num_learners, totalSteps=total_steps, algorithm=self.algorithm, runPolicy=self.run_policy)
        self.supervisor.apply_plan(plan(run, ends_at=ends_at), at)

    def process(self, rank: int) -> FakeProcess:
        return self.processes[rank][-1]

    def exit(self, rank: int, code: int, at: float) -> None:
        self.process(rank).code = code
        self.supervisor.poll(at)

    def phases(self) -> dict[int, str]:
        return {rank: learner.phase for rank, learner in self.supervisor.learners.items()}
