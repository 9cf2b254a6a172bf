"""Atari games: their ids, their emulators, and the simulators that preprocess their frames."""
