"""Formats numbers, durations and timestamps. Unknown values are NaN and are shown as a dash."""

from __future__ import annotations

import math
from datetime import UTC, datetime

from humanize import naturalsize

from gala import scores
from gala.support import durations

DASH = "–"
THIN = "\u202f"
"""A narrow no-break space between a number and its unit."""


def format_compact(value: float) -> str:
    """Format with three significant digits and an SI prefix: 12345678 -> 12.3 M."""
    if not math.isfinite(value):
        return DASH
    magnitude = abs(value)
    for size, unit in ((1e15, "P"), (1e12, "T"), (1e9, "G"), (1e6, "M"), (1e3, "k")):
        # 999,960 would round to "1000 k".
        if magnitude >= size * 0.9995:
            return _typeset(f"{value / size:z.3g}{THIN}{unit}")
    if magnitude != 0 and magnitude < 1e-3:
        mantissa, exponent = f"{value:.1e}".split("e")
        return _typeset(f"{mantissa.removesuffix('.0')}e{int(exponent)}")
    return _typeset(f"{value:z.3g}")


def _typeset(shown: str) -> str:
    """Use a typographic minus, and thin spaces between thousands."""
    return shown.replace("-", "−").replace(",", THIN)


def format_score(value: float) -> str:
    """Format a return with three significant digits and at least one decimal: 18.4, 0.951, 475.0."""
    if not math.isfinite(value):
        return DASH
    return _typeset(f"{value:z,.{scores.decimal_places(value)}f}")


def format_deviation(value: float, mean: float) -> str:
    """Format a standard deviation with the precision of the larger of it and `mean`: ± 0.3 for a mean of 20.1."""
    return _typeset(f"± {value:,.{scores.decimal_places(max(value, abs(mean)))}f}")


def format_interval(low: float, high: float, decimals: int | None = None) -> str:
    """Format an interval as "11.2 to 13.4", with the precision of a return unless `decimals` is given."""
    if not math.isfinite(low + high):
        return DASH
    if decimals is None:
        decimals = scores.decimal_places(max(abs(low), abs(high)))
    return _typeset(f"{low:z,.{decimals}f} to {high:z,.{decimals}f}")


def format_threshold(value: float) -> str:
    """Format a configured threshold with exactly its own digits: 475, 0.9525."""
    return _typeset(f"{value:,}".removesuffix(".0"))


def format_count(value: float) -> str:
    """Format a whole number with thousands separators."""
    if not math.isfinite(value):
        return DASH
    return _typeset(f"{value:,.0f}")


def format_size(value: float) -> str:
    """Format a number of bytes: 3.5 GB."""
    return naturalsize(value).replace(" ", THIN) if math.isfinite(value) else DASH


def format_percent(value: float, decimals: int = 0) -> str:
    """Format a fraction as a percentage: 0.05 -> 5 %."""
    if not math.isfinite(value):
        return DASH
    return _typeset(f"{100 * value:,.{decimals}f}{THIN}%")


def format_duration(seconds: float) -> str:
    """Format seconds with at most two units: 7505 -> 2 h 5 min; 7200 -> 2 h."""
    return durations.format_duration(seconds, THIN) if 0 <= seconds < math.inf else DASH


def format_timestamp(unix_seconds: float) -> str:
    """Format Unix seconds as a UTC timestamp, to the minute."""
    if not math.isfinite(unix_seconds):
        return DASH
    try:
        return datetime.fromtimestamp(unix_seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")
    except OverflowError, ValueError, OSError:
        return DASH
