"""Checks of a parsed run: for a cluster, for likely mistakes, and against an earlier version of it."""
