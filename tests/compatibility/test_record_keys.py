"""A default run's records and its model card have every key that any release gave them."""

import json
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

import gala

RELEASES = yaml.safe_load((Path(__file__).parent / "record-keys.yaml").read_text())


def list_keys(value, prefix=""):
    """Yield the paths of all keys in a JSON value, such as `gossip.edges.peer`."""
    for entry in value if isinstance(value, list) else [value]:
        for key, inner in entry.items() if isinstance(entry, dict) else ():
            yield prefix + key
            yield from list_keys(inner, f"{prefix}{key}.")


def read_records(run):
    lines = (line for file in run.path.glob("learner-*/metrics.jsonl") for line in file.read_text().splitlines(True))
    return [json.loads(line) for line in lines if line.endswith("\n")]


@pytest.mark.processes
@pytest.mark.parametrize("algorithm", ["GALA-A2C", "GALA-PPO"])
def test_no_key_is_lost(tmp_path, algorithm):
    def finish_once_both_have_evaluated(run):
        if {record["rank"] for record in read_records(run) if record["kind"] == "evaluation"} == {0, 1}:
            run.finish()

    run = gala.train(
        algorithm=algorithm,
        environment="CartPole-v1",
        learners=2,
        evaluation={"every_steps": 4000, "episodes": 1},
        output=tmp_path,
        progress=False,
        callback=finish_once_both_have_evaluated,
    )

    found = defaultdict(set, card=set(list_keys(json.loads((run.path / "final/card.json").read_text()))))
    for record in read_records(run):
        found[record.get("event", record["kind"])].update(list_keys(record))
    lost = [
        (release, kind, key)
        for release, algorithms in RELEASES.items()
        for kind, keys in algorithms[algorithm].items()
        for key in keys
        if key not in found[kind]
    ]
    assert lost == []
