"""Checks of a network and its episodes while it plays."""
