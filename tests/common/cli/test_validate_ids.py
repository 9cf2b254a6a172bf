"""`gala validate` refuses the ids that `gala run` refuses by their name, and imports no user's module."""

import pytest

from checked_files import check_files

VALID = ["CartPole", "PongNoFrameskip-v4", "Pong-v4", "ALE/Pong-ram-v5", "unimported:Game"]
REMEDIES = {"CartPol-v1": "CartPole", "ALE/Pongg-v5": "ALE/Pong-v5"}


@pytest.mark.processes
def test_only_unknown_ids_are_refused(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "unimported.py").write_text("raise SystemExit")
    files = {id_: f"{number}.yaml" for number, id_ in enumerate([*VALID, *REMEDIES])}
    for id_, name in files.items():
        head = "apiVersion: gala.dev/v1alpha1\nkind: GalaRun\nmetadata: {name: a}\n"
        (tmp_path / name).write_text(f"{head}spec: {{environment: {{id: '{id_}'}}}}")
    errors = check_files(list(files.values()))
    assert [id_ for id_, name in files.items() if errors[name] is None] == VALID
    for id_, remedy in REMEDIES.items():
        (problem,) = errors[files[id_]].problems
        assert (problem.path, remedy in problem.message) == ("spec.environment.id", True)
