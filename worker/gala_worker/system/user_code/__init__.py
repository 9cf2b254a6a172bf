"""The process setup for a user's code: imports, seeds, breakpoints and exit handlers."""
