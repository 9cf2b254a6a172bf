"""Reading of untrusted /status responses: the run's return, the network and the notices."""

import pytest

from gala.display.remarks import list_remarks
from gala.formats import notices, worker_status
from gala.formats.worker_status import recent_returns, run_mean_return


def mean_of(*answers):
    return run_mean_return(map(recent_returns, answers))


def test_the_return_is_that_of_the_last_hundred_episodes_of_all_learners():
    improving = {"recentReturns": [[1000 * i, -20.0 if i < 75 else 14.0] for i in range(100)], "meanReturn": -11.5}
    assert mean_of(*[improving] * 8) == 14.0
    late = {"recentReturns": [[10**6 + steps, value] for steps, value in improving["recentReturns"]]}
    assert mean_of(late) == -11.5


def test_of_few_long_episodes_only_the_last_fifth_counts():
    answer = {"recentReturns": [[192 * i, -10_000.0 if i <= 20 else -i] for i in range(1, 27)], "meanReturn": -7_700}
    assert mean_of(answer) == worker_status.WorkerStatus.read(answer).mean_return == -23.5


def test_the_episodes_of_an_old_response_drop_out():
    old, new = ({"recentReturns": [[start + i, value] for i in range(100)]} for start, value in ((0, 9.0), (500, 1.0)))
    assert mean_of(old, new) == 1.0


def test_episodes_that_ended_together_are_not_chosen_by_their_return():
    assert mean_of(*({"recentReturns": [[7, value]] * 100} for value in (0.0, 10.0))) == 5.0


@pytest.mark.parametrize("found", [None, "x", [], [None, [1], [1, None], ["a", 2], [1, 2, 3], {"a": 1, "b": 2}]])
def test_malformed_returns_are_ignored(found):
    assert mean_of({"recentReturns": found}) is None


def test_lists_are_bounded():
    answer = {"recentReturns": [[1, 1.0]] * 1000, "notices": [None, *["x" * 10_000] * 1000]}
    assert len(recent_returns(answer)) == worker_status.RECENT_EPISODES
    assert notices.read_notices(answer) == (("General", "x" * notices.MAX_MESSAGE_LENGTH),) * (notices.MAX_NOTICES - 1)


@pytest.mark.parametrize("kinds", [None, "Odd", ["Odd"], [7, "not a kind"], ["A" * 65, ""]])
def test_malformed_kinds_of_notices_are_general(kinds):
    assert notices.read_notices({"notices": ["a", "b"], "noticeKinds": kinds}) == (("General", "a"), ("General", "b"))


def test_later_losses_are_shown_too_but_displace_no_other_notice():
    losses = [notices.Notice("ExperienceLost", f"loss {index}") for index in range(3)]
    others = [notices.Notice("General", "advice"), notices.Notice("Odd", "fact")]
    assert notices.select_notices([*losses, *losses, *others]) == [*losses, *others]
    assert notices.select_notices([*losses, *others], 4) == [*losses[:2], *others]


def test_learners_notices_of_one_kind_give_one_line():
    first = {}
    answers = [{"notices": [f"by {rank}", f"of {rank}"], "noticeKinds": ["Odd", "General"]} for rank in range(2)]
    lines = {line for answer in answers for line in list_remarks(answer, first)}
    assert lines == {"notice: by 0", "notice: of 0", "notice: of 1"}


@pytest.mark.parametrize("description", ["mlp", "mlp, 1,200 parameters"])
def test_the_network_has_its_size_once(description):
    assert (
        worker_status.network({"network": {"description": description, "parameters": 1200}}) == "mlp, 1,200 parameters"
    )
    assert worker_status.network({"network": None}) == ""
