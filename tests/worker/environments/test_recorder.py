"""The series of a recorded episode."""

import numpy as np
from gymnasium import spaces

from gala.spec import Environment
from gala_worker.environments.creation.control.recorder import Recorder


def test_images_and_text_are_left_out_and_an_unreadable_entry_is_a_gap():
    parts = {"camera": spaces.Box(0, 255, (8, 8), np.uint8), "gone": spaces.Discrete(2), "label": spaces.Text(5)}
    space = spaces.Dict(parts | {"many": spaces.Box(0, 99, (40,))})
    recorder = Recorder(space, spaces.Tuple([spaces.Discrete(3)]), Environment(id="X-v0"), 1, 10)
    recorder.begin_step({"camera": np.zeros((8, 8)), "label": "text", "many": list(range(40))}, (2,))
    recorder.end_step([None], np.ones(1, np.bool_))
    trace = recorder.pop(0)
    assert [name for _, name in trace.names] == ["gone", *(f"many[{i}]" for i in range(15)), "0"]
    np.testing.assert_equal(trace.values, [[np.nan, *range(15), 2]])
