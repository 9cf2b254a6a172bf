"""The rule for what follows a failed attempt in an evaluation."""

import pytest

from gala_worker.evaluation.scheduling.retries import Failure, Streak, choose_retry

START = {"has_reset": False, "is_start": True}
TASKS = {"has_tasks": True}


@pytest.mark.parametrize(
    ("cause", "facts", "expected"),
    [
        ("error", {}, ["reseed"] * 10 + ["drop"]),
        ("outage", {"may_wait": True}, ["reseed"] * 10 + ["drop"]),
        ("timeout", {}, ["reseed"] * 2 + ["drop"]),
        ("death", {}, ["reseed"] * 3 + ["drop"]),
        ("error", {"has_penalty": True}, ["penalise"] * 12),
        ("outage", START, ["reseed"] * 10 + ["drop"]),
        ("outage", START | {"may_wait": True}, ["wait"] * 12),
        ("outage", START | {"is_extra_slot": True, "may_wait": True}, ["repeat", "drop"]),
        ("error", START | TASKS | {"is_extra_slot": True}, ["repeat", "drop"]),
        ("outage", START | TASKS | {"is_extra_slot": True}, ["wait"] * 12),
        ("error", START | TASKS, ["reseed"] * 9 + ["skip"] * 3),
        ("error", START | TASKS | {"has_worked": True}, ["reseed"] * 3 + ["wait"] * 9),
        ("timeout", TASKS, ["reseed", "skip", "skip", "drop"]),
        ("timeout", START | TASKS | {"has_worked": True}, ["skip"] * 3 + ["drop"]),
    ],
)
def test_the_actions_after_up_to_twelve_equal_failures(cause, facts, expected):
    actions, streak, drops_slot = [], Streak(), False
    while len(actions) < 12 and not drops_slot:
        action, streak, drops_slot = choose_retry(Failure(cause, **facts), streak)
        actions.append(action)
    assert actions + ["drop"] * drops_slot == expected
