"""The files that keep a replay buffer beside the checkpoints, and the accounts of its steps."""
