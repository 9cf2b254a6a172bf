"""Synchronous A2C: all ranks average their gradients at every update."""
