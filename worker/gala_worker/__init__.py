"""One actor-learner: simulators, policy, local updates, and gossip with its neighbours."""

import sys

from gala_worker.old_pickles import MovedModules

sys.meta_path.append(MovedModules())
