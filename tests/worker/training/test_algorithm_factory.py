"""A rank's algorithm follows from the table's traits."""

from dataclasses import replace

import pytest

from gala.algorithms import ALGORITHMS, GALA_A2C
from gala.errors import UsageError
from gala_worker.training import algorithm_factory
from replay_runs import make_run


def test_an_update_rule_without_a_learner_is_refused(monkeypatch):
    monkeypatch.setattr(algorithm_factory, "ALGORITHMS", {GALA_A2C: replace(ALGORITHMS[GALA_A2C], update="V-trace")})
    run = make_run("Aim", 64, spec={"algorithm": GALA_A2C, "hyperparameters": {}})
    with pytest.raises(UsageError, match=r"spec\.algorithm: GALA-A2C is not implemented"), run:
        pass
