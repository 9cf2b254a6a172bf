"""The start and the end of a process: imports, errors, signals and replacement."""
