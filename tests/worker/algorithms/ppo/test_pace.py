"""The optimiser steps and the exchanges that a rolling window's rows earn."""

import pytest

from gala_worker.algorithms.ppo.pace import WindowPace


def load(pace, steps, rows):
    pace.load(steps)
    pace.begin_segment(rows)


@pytest.mark.parametrize(
    ("arrivals", "due"), [([4, 4, 4], [2, 2, 2]), ([1, 1, 1, 9], [1, 0, 1, 4]), ([10, 5], [5, 1])], ids=str
)
def test_a_segments_steps_are_spread_over_its_rows_and_further_rows_earn_none(arrivals, due):
    load(pace := WindowPace(48, 4), 6, 12)
    assert [pace.add_rows(rows) for rows in arrivals] == due
    assert (pace.earn(), pace.made, pace.rows) == (0, 6, sum(arrivals))


def test_a_segment_that_ends_early_gets_the_rest_of_its_steps():
    load(pace := WindowPace(48, 4), 6, 12)
    assert (pace.add_rows(4), pace.earn(), pace.earn()) == (2, 4, 0)


def test_fractions_of_steps_add_up_within_an_update():
    pace, due = WindowPace(40, 4), []
    for _ in range(10):
        load(pace, 0.3, 4)
        due.append(pace.add_rows(4))
    assert due == [1, 0, 0, 1, 0, 0, 1, 0, 0, 0]


@pytest.mark.parametrize(("rows", "surplus"), [(5, 0), (8, 0), (11, 3)])
def test_surplus_rows_count_for_the_next_update(rows, surplus):
    load(pace := WindowPace(8, 4), 2, 8)
    pace.add_rows(rows)
    pace.begin_update()
    assert (pace.rows, pace.made) == (surplus, 0)


def test_a_step_of_all_simulators_has_two_exchanges_and_the_first_of_each_quarter_of_an_update_is_due():
    pace = WindowPace(16, 4)
    for _ in range(2):
        pace.begin_update()
        load(pace, 0, 16)
        found = []
        for _ in range(16):
            pace.add_rows(1)
            found.append(pace.take_exchange())
        assert found == [None, True, None, False] * 4
