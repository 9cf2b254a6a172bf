"""Selects the `Algorithm` subclass for a rank from the algorithm's traits and the rank's role."""

from __future__ import annotations

from gala.algorithms import ALGORITHMS
from gala.errors import UsageError
from gala_worker.algorithms.base import Algorithm, PolicySetup, Setup


def make_algorithm(setup: Setup, acting: PolicySetup) -> Algorithm:
    """Build the algorithm for `setup.me`. Only the modules of the selected algorithm are imported.

    Raises:
        UsageError: this version does not implement the algorithm.
    """
    traits = ALGORITHMS[setup.plan.spec.algorithm]
    is_server = setup.me.role == traits.server_role
    match traits.update, "gossip" if traits.gossips else "server" if traits.server_role else "all-reduce":
        case "A2C", "gossip":
            from gala_worker.algorithms.a2c.learner import GalaA2C

            return GalaA2C(setup, acting)
        case "PPO", "gossip":
            from gala_worker.algorithms.ppo.learner import GalaPPO

            return GalaPPO(setup, acting)
        case "SAC", "gossip":
            from gala_worker.algorithms.replay.learner import ReplayLearner
            from gala_worker.algorithms.sac.rule import SacRule

            return ReplayLearner(setup, acting, SacRule(setup, acting))
        case "model", "gossip":
            from gala_worker.algorithms.model_based.rule import ModelBasedRule
            from gala_worker.algorithms.replay.learner import ReplayLearner

            return ReplayLearner(setup, acting, ModelBasedRule(acting))
        case "A2C", "all-reduce":
            from gala_worker.baselines.allreduce.a2c import SynchronousA2C

            return SynchronousA2C(setup, acting)
        case "PPO", "all-reduce":
            from gala_worker.baselines.allreduce.ppo import SynchronousPPO

            return SynchronousPPO(setup, acting)
        case "A2C", "server":
            from gala_worker.baselines.parameter_server import a3c

            return (a3c.A3CServer if is_server else a3c.ActorLearner)(setup, acting)
        case "V-trace", "server":
            from gala_worker.baselines.parameter_server import impala

            return (impala.ImpalaLearner if is_server else impala.ImpalaActor)(setup, acting)
    raise UsageError(f"spec.algorithm: {setup.plan.spec.algorithm} is not implemented in this version")
