"""The examples' classes take the arguments that they took in any release."""

import runpy
import sys
from pathlib import Path
from unittest import mock

import pytest


@pytest.mark.parametrize(
    ("positional", "named"),
    [
        ((5,), {}),
        ((), {"dense_simulator_index": 5}),
        ((), {"local_simulator_index": 1}),
        ((), {"dense_simulator_index": 5, "local_simulator_index": 0}),  # the first from kwargs, the second from GALA
    ],
)
def test_the_junction_connects_to_the_server_of_its_index(monkeypatch, positional, named):
    monkeypatch.setitem(sys.modules, "traci", traci := mock.Mock())
    junction = runpy.run_path(str(Path(__file__).parents[2] / "examples/traffic.py"))["Junction"]
    junction([10, 11], *positional, **named)
    assert traci.connect.call_args.args == (11,)
    with pytest.raises(TypeError, match="'port'"):
        junction([10], port=1)
