"""Selects the `Algorithm` subclass for a rank from the plan's algorithm and the rank's role."""

from __future__ import annotations

from gala import names
from gala.algorithms import A2C, A3C, ALGORITHMS, IMPALA, PPO
from gala.errors import UsageError
from gala_worker.algorithms.base import Algorithm, PolicySetup, Setup


def make_algorithm(setup: Setup, acting: PolicySetup) -> Algorithm:
    """Build the algorithm for `setup.me`. Only the modules of the selected algorithm are imported.

    Raises:
        UsageError: this version does not implement the algorithm.
    """
    name = setup.plan.spec.algorithm
    if ALGORITHMS[name].gossips:
        from gala_worker.algorithms.gala import Gala

        return Gala(setup, acting)
    if name == A2C:
        from gala_worker.baselines.allreduce.a2c import SynchronousA2C

        return SynchronousA2C(setup, acting)
    if name == PPO:
        from gala_worker.baselines.allreduce.ppo import SynchronousPPO

        return SynchronousPPO(setup, acting)
    if name == A3C:
        from gala_worker.baselines.parameter_server import a3c

        return a3c.A3CServer(setup, acting) if setup.me.role == names.ROLE_SERVER else a3c.ActorLearner(setup, acting)
    if name == IMPALA:
        from gala_worker.baselines.parameter_server import impala

        return (
            impala.ImpalaLearner(setup, acting)
            if setup.me.role == names.ROLE_LEARNER
            else impala.ImpalaActor(setup, acting)
        )
    raise UsageError(f"spec.algorithm: {name} is not implemented in this version")
