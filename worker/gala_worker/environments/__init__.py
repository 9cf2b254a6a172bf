"""A learner's simulators behind one interface: Atari natively, and all other environments through Gymnasium.

Read `base.py` (the interface) first, then `factory.py`, `atari/simulators.py` and `vector.py`.
"""

from gala_worker.environments.atari.atari_ids import is_atari
from gala_worker.environments.base import Episode, Simulators, Transition
from gala_worker.environments.factory import make_simulators

__all__ = ["Episode", "Simulators", "Transition", "is_atari", "make_simulators"]
