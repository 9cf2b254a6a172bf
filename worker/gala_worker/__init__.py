"""One actor-learner: simulators, policy, local updates, and gossip with its neighbours."""

import sys

from gala_worker.pickled_modules import MovedModules

sys.meta_path.append(MovedModules())
