"""Counts with their nouns, for terminal output and reports."""


def format_plural(count: int, word: str) -> str:
    """Format a count with its noun: 1 learner, 2 learners."""
    return f"{count} {word}" if count == 1 else f"{count} {word}s"
