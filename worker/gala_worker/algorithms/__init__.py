"""GALA, and the losses, targets and optimisers that it shares with `gala_worker.baselines`.

`base.Algorithm` is the interface that a worker drives.
"""
