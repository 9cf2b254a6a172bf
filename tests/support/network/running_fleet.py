"""A connected fleet in virtual time whose learners are already updating."""

from __future__ import annotations

from doubles.fleet import Fleet, small_plan
from gala.spec.mode import ModeFacts, choose_mode

GOSSIP = {"peerTimeoutSeconds": 2}


def running_fleet(learners: int, **kwargs) -> Fleet:
    fleet = Fleet(small_plan(learners=learners, gossip=GOSSIP, **kwargs))
    fleet.connect()
    for rank in fleet.plan.ranks:
        fleet.run(rank, period_seconds=0.02)
    fleet.network.advance(0.5)
    return fleet


def use_window(fleet):
    """Give the learners the mode that GALA-PPO's rolling window has with the fleet's gossip settings."""
    spec = fleet.plan.spec.model_copy(update={"algorithm": "GALA-PPO"})
    for learner in fleet.learners.values():
        learner.peer.mode = choose_mode(spec, ModeFacts()).mode
