"""The steps of a replay buffer: their arrays, their spaces, and how the simulators' transitions become them."""
