"""Gossip learners with a replay buffer. `learner` has the loop over a `pace`, an `experience` and an `update_rule`."""
