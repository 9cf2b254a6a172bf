"""What a user's code needs of a process: imports, seeds, breakpoints and exit handlers."""
