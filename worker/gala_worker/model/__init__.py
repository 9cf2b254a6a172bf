"""The policy and value networks of a learner.

`make_policy` builds a `PolicyNetwork` for an environment's spaces. Its `actions` attribute is the action distribution.
"""

from gala_worker.model.policy import PolicyNetwork, make_policy

__all__ = ["PolicyNetwork", "make_policy"]
