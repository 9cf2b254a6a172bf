"""Durations that fit a table's column. humanize spells its units out, as in "3 hours and 5 minutes"."""

from __future__ import annotations


def format_duration(seconds: float, space: str = " ") -> str:
    """Round to at most two units, with `space` before each: 45 s, 12 min, 3 h 5 min, 2 d 4 h or 2 d."""
    if round(seconds) < 120:
        return f"{round(seconds)}{space}s"
    if (minutes := round(seconds / 60)) < 120:
        return f"{minutes}{space}min"
    hours, minutes = divmod(minutes, 60)
    parts = {"h": hours, "min": minutes} if hours < 48 else {"d": hours // 24, "h": hours % 24}
    return " ".join(f"{number}{space}{unit}" for unit, number in parts.items() if number)
