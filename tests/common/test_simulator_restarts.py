"""The share of episodes that simulator failures cut off."""

import json

import numpy as np
import pytest

from gala.formats.simulator_restarts import RestartTally, describe_rise
from gala.run_folder.rundir import RunDirectory
from gala.run_folder.summaries import check_min_return


@pytest.mark.parametrize(("first", "last", "least", "most"), [(0.2, 0.2, 0, 10), (0.3, 0.1, 0, 0), (0.1, 0.3, 95, 100)])
def test_a_rise_is_told_from_chance(first, last, least, most):
    rng = np.random.default_rng(0)

    def simulate():
        cut = rng.binomial(10, np.linspace(first, last, 50)).cumsum().tolist()
        return [RestartTally(each, each, 10 * record - each) for record, each in enumerate(cut, 1)]

    assert least <= sum(bool(describe_rise([simulate(), simulate()], 2.0)) for _ in range(100)) <= most


def test_min_return_applies_to_the_episodes_that_ended_however_many_were_cut_off(tmp_path):
    greedy = {"meanReturn": 40, "episodes": 5, "interruptedEpisodes": 4, "interruptedReturn": 12}
    card = {"evaluation": {"greedy": greedy}, "simulatorFailures": {"lateCutShare": 0.5}}
    (directory := RunDirectory(tmp_path)).card_file.parent.mkdir()
    directory.card_file.write_text(json.dumps(card | {"notices": ["it rose"], "noticeKinds": ["CutEpisodesRise"]}))
    assert check_min_return(directory, 40, "") is None
    assert "is 40, below 41" in check_min_return(directory, 41, "")
