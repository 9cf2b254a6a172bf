"""The storage format: the keys of a run, its claims, and the versions of its files."""
