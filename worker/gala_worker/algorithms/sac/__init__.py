"""Soft actor-critic as an `UpdateRule`: `rule` prepares the minibatches, and `step` follows their `gradient`."""
