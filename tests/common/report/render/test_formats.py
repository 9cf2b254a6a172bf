"""Formatting of numbers, intervals, durations and timestamps."""

from __future__ import annotations

import math

import pytest

from gala.report.render.formats import (
    THIN,
    format_compact,
    format_deviation,
    format_duration,
    format_interval,
    format_percent,
    format_score,
    format_size,
    format_threshold,
    format_timestamp,
)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (0, "0"), (7, "7"), (12_345_678, "12.3 M"), (999_960, "1 M"), (1500, "1.5 k"), (0.0712, "0.0712"), (0.5, "0.5"),
        (-21.0, "−21"), (7e-4, "7e−4"), (1.3e-5, "1.3e−5"), (-2500, "−2.5 k"), (math.nan, "–"), (math.inf, "–"),
        (3.5e12, "3.5 T"), (100, "100"), (2.0, "2"),
    ],
)  # fmt: skip
def test_numbers_are_shortened_with_a_unit(value: float, expected: str) -> None:
    assert format_compact(value).replace(THIN, " ") == expected


@pytest.mark.parametrize(
    ("seconds", "expected"),
    [
        (0, "0 s"), (119, "119 s"), (600, "10 min"), (7450, "2 h 4 min"), (7200, "2 h"), (201_600, "2 d 8 h"),
        (172_800, "2 d"), (-1, "–"), (math.nan, "–"),
    ],
)  # fmt: skip
def test_durations_have_at_most_two_units(seconds: float, expected: str) -> None:
    assert format_duration(seconds).replace(THIN, " ") == expected


def test_an_interval_of_returns_is_as_exact_as_its_larger_end() -> None:
    assert format_interval(0.912, 0.9449) == "0.912 to 0.945"
    assert format_interval(-0.5, 18.04) == "−0.5 to 18.0"
    assert format_interval(0.5, 1.0, 2) == "0.50 to 1.00"
    assert format_interval(math.nan, 1.0) == "–"


@pytest.mark.parametrize(
    ("value", "expected"), [(475.0, "475"), (0.9525, "0.9525"), (-110.5, "−110.5"), (12000.0, "12\u202f000")]
)
def test_a_threshold_is_written_as_it_was_given(value: float, expected: str) -> None:
    assert format_threshold(value) == expected


def test_sizes_percentages_scores_and_moments() -> None:
    def spaced(text: str) -> str:
        return text.replace(THIN, " ")

    assert [spaced(format_size(value)) for value in (0, 512, 3_500_000_000, math.nan)] == [
        "0 Bytes",
        "512 Bytes",
        "3.5 GB",
        "–",
    ]
    assert [spaced(format_percent(value)) for value in (0.256, 12.0, math.nan)] == ["26 %", "1 200 %", "–"]
    assert [spaced(format_score(value)) for value in (18.44, -20.0, 12345.6, math.nan)] == [
        "18.4",
        "−20.0",
        "12 345.6",
        "–",
    ]
    assert [spaced(format_score(value)) for value in (0.951, 0.04, -0.0312, 0.0, -1e-9, 5.256)] == [
        "0.951",
        "0.0400",
        "−0.0312",
        "0.0",
        "0.0",
        "5.26",
    ]
    assert format_timestamp(1_750_000_000) == "2025-06-15 15:06 UTC"
    assert format_timestamp(1e300) == "–"


def test_a_deviation_has_no_more_decimals_than_its_mean() -> None:
    assert format_deviation(0.3, mean=-20.1) == "± 0.3"
    assert format_deviation(0.0123, mean=0.955) == "± 0.012"
