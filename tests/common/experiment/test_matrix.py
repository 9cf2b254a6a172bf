"""Expansion of a GalaExperiment into runs: levels, overrides, names and validation errors."""

from __future__ import annotations

import copy
import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml
from hypothesis import given
from hypothesis import strategies as st

import experiment_harness
from gala import names, spec
from gala.errors import SpecError
from gala.experiment import definition, matrix, naming
from gala.experiment.matrix import Expansion
from gala.formats import experiment_index

RFC1035 = re.compile(r"[a-z]([-a-z0-9]*[a-z0-9])?")


def document(**fields: Any) -> dict[str, Any]:
    """A definition with two algorithms and two seeds; `fields` replace those of its spec."""
    return experiment_harness.document(**{"matrix": {"algorithm": ["GALA-A2C", "A2C"], "seed": ["1..2"]}, **fields})


def expand(data: dict[str, Any], scale: definition.Scale = "full") -> Expansion:
    return matrix.expand(definition.parse(data), scale)


def refusal(data: dict[str, Any]) -> str:
    with pytest.raises(SpecError) as caught:
        expand(data)
    return str(caught.value)


def test_a_changed_definition_is_stored_apart_and_an_unchanged_one_in_the_same_place() -> None:
    def list_uris(**base: Any) -> list[str]:
        data = document()
        data["spec"]["base"] = {**data["spec"]["base"], "storage": {"uri": "s3://bucket/runs/"}, **base}
        return [planned.run.spec.storage.uri for planned in expand(data).runs]

    uris = list_uris()
    assert all(uri.startswith(f"s3://bucket/runs/{document()['metadata']['name']}/") for uri in uris)
    assert list_uris(runPolicy={"backoffLimit": 9}) == uris
    assert not set(list_uris(hyperparameters={"learningRate": 0.01})) & set(uris)


class TestExpansion:
    def test_every_combination_is_a_valid_run_with_its_levels(self) -> None:
        made = expand(document())
        assert [(run.name, dict(run.entry.factors)) for run in made.runs] == [
            ("poles-gala-a2c-s1", {"algorithm": "GALA-A2C", "seed": 1}),
            ("poles-a2c-s1", {"algorithm": "A2C", "seed": 1}),
            ("poles-gala-a2c-s2", {"algorithm": "GALA-A2C", "seed": 2}),
            ("poles-a2c-s2", {"algorithm": "A2C", "seed": 2}),
        ]
        for run in made.runs:
            assert spec.parse(run.document) == run.run
            assert (run.run.spec.algorithm, run.run.spec.seed) == (
                run.entry.factors["algorithm"],
                run.entry.factors["seed"],
            )
            assert run.run.metadata.labels["gala.dev/experiment"] == "poles"

    def test_plain_levels_have_short_forms_and_any_field_may_be_a_factor(self) -> None:
        factors = {
            "environment": ["Acrobot-v1"],
            "simulators": [3],
            "topology": ["Complete"],
            "mixing": ["push-sum"],
            "hyperparameters.learningRate": [0.5],
            "learners": [3],
        }
        of = expand(document(matrix=factors)).runs[0].run.spec
        assert (of.environment.id, of.environment.simulators, of.topology.type) == ("Acrobot-v1", 3, "Complete")
        assert (of.gossip.mixing, of.hyperparameters.learning_rate, of.learners) == ("push-sum", 0.5, 3)

    def test_a_level_can_set_any_fields(self) -> None:
        levels = [
            {"label": "few", "set": {"learners": 2, "environment.simulators": 4}},
            {"label": "many", "set": {"learners": 4, "environment": {"simulators": 8}}},
        ]
        runs = expand(document(matrix={"size": levels})).runs
        assert [
            (run.entry.factors["size"], run.run.spec.learners, run.run.spec.environment.simulators) for run in runs
        ] == [
            ("few", 2, 4),
            ("many", 4, 8),
        ]

    def test_later_overrides_win_and_reach_only_those_they_name(self) -> None:
        per = [
            {"when": {"algorithm": ["A2C", "GALA-A2C"]}, "set": {"totalSteps": 5}},
            {"when": {"algorithm": "A2C", "seed": 2}, "set": {"totalSteps": 7}},
        ]
        runs = expand(document(per=per)).runs
        assert {run.name: run.run.spec.total_steps for run in runs} == {
            "poles-gala-a2c-s1": 5,
            "poles-a2c-s1": 5,
            "poles-gala-a2c-s2": 5,
            "poles-a2c-s2": 7,
        }

    def test_excluded_combinations_are_left_out(self) -> None:
        runs = expand(document(exclude=[{"when": {"algorithm": "A2C", "seed": 1}}])).runs
        assert "poles-a2c-s1" not in [run.name for run in runs]
        assert len(runs) == 3
        assert len(expand(document(exclude=[{"when": {"algorithm": "A2C", "seed": "1..2"}}])).runs) == 2

    def test_total_simulators_are_split_among_acting_ranks(self) -> None:
        data = document(
            base={"environment": {"id": "CartPole-v1"}, "learners": 4, "totalSimulators": 64},
            matrix={"algorithm": ["GALA-A2C", "IMPALA"]},
            per=[{"when": {"algorithm": "IMPALA"}, "set": {"learners": 5}}],
        )
        entries = [run.entry for run in expand(data).runs]
        assert [(it.learners, it.simulators, it.total_simulators) for it in entries] == [(4, 16, 64), (5, 16, 64)]

    def test_null_fields_use_their_defaults_when_simulators_are_split(self) -> None:
        base = {"environment": {"id": "CartPole-v1"}, "learners": None, "algorithm": None, "totalSimulators": 8}
        assert [run.entry.simulators for run in expand(document(base=base, matrix={"seed": [1]})).runs] == [8]

    def test_a_smaller_scale_replaces_factors_and_adds_the_rest(self) -> None:
        data = document(
            matrix={"environment": ["ALE/Pong-v5"], "algorithm": ["A2C", "A3C"], "seed": ["1..10"]},
            per=[{"when": {"environment": "ALE/Pong-v5"}, "set": {"hyperparameters.learningRate": 1e-3}}],
            small={
                "figures": ["scores"],
                "base": {"totalSteps": 10},
                "matrix": {"environment": ["CartPole-v1", "Acrobot-v1"], "seed": [1], "algorithm": []},
                "per": [{"when": {"environment": "Acrobot-v1"}, "set": {"totalSteps": 20}}],
            },
        )
        assert len(expand(data).runs) == 20
        small = expand(data, "small")
        assert (small.index.name, list(small.index.figures)) == ("poles-small", ["scores"])
        assert {run.name: run.run.spec.total_steps for run in small.runs} == {
            "poles-small-cartpole-s1": 10,
            "poles-small-acrobot-s1": 20,
        }

    def test_a_smaller_scale_adds_exclusions_and_overrides_description_and_thresholds(self) -> None:
        high, low = ({"CartPole-v1": {"return": value, "measure": "greedy"}} for value in (475, 100))
        small = {"description": "short", "thresholds": low, "exclude": [{"when": {"algorithm": "A2C"}}]}
        data = document(description="long", thresholds=high, exclude=[{"when": {"seed": 2}}], small=small)
        assert [run.name for run in expand(data).runs] == ["poles-gala-a2c-s1", "poles-a2c-s1"]
        made = expand(data, "small")
        assert [run.name for run in made.runs] == ["poles-small-gala-a2c-s1"]
        assert made.runs[0].run.metadata.labels["gala.dev/experiment"] == "poles-small"
        assert (made.index.description, made.index.thresholds) == ("short", low)

    def test_a_long_level_is_cut_to_the_length_of_a_label(self) -> None:
        levels = [{"label": f"{'x' * 62} {'y' * 30}", "set": {}}]
        [run] = expand(document(matrix={"size": levels})).runs
        assert run.run.metadata.labels["experiment.gala.dev/size"] == "x" * 62

    def test_a_label_that_resembles_a_range_is_one_level(self) -> None:
        levels = [{"label": "1..3", "set": {"learners": 3}}]
        assert [run.entry.factors for run in expand(document(matrix={"size": levels})).runs] == [{"size": "1..3"}]

    def test_an_undefined_scale_is_refused(self) -> None:
        with pytest.raises(SpecError, match=r"spec.small: is not defined"):
            expand(document(), "small")

    def test_overrides_do_not_mutate_the_base(self) -> None:
        data = document(matrix={"hyperparameters.discount": [0.5, 0.25]}, base=document()["spec"]["base"])
        before = copy.deepcopy(data)
        assert [run.run.spec.hyperparameters.discount for run in expand(data).runs] == [0.5, 0.25]
        assert data == before


LEVELS = st.one_of(st.integers(-5, 10**6), st.booleans(), st.text("aAbB/-_. é:1", min_size=1, max_size=60))


class TestNames:
    @pytest.mark.slow
    @given(
        st.text("abcdefghijklmnopqrstuvwxyz", min_size=1, max_size=40),
        st.lists(st.fixed_dictionaries({"seed": LEVELS, "x": LEVELS}), min_size=1, max_size=20),
    )
    def test_names_are_unique_deterministic_and_fit_into_a_cluster(
        self, folder: str, combinations: list[dict[str, Any]]
    ) -> None:
        seen: list[dict[str, Any]] = []
        for levels in combinations:
            if not any(all(definition.is_same_level(levels[key], other[key]) for key in levels) for other in seen):
                seen.append(levels)
        found = naming.run_names(folder, seen)
        assert len(set(found)) == len(seen)
        assert found == naming.run_names(folder, copy.deepcopy(seen))
        for name in found:
            assert len(name) <= names.MAX_RUN_NAME
            assert RFC1035.fullmatch(name)

    def test_more_seeds_leave_the_names_of_the_others_as_they_were(self) -> None:
        more = expand(document(matrix={"algorithm": ["GALA-A2C", "A2C"], "seed": ["1..20"]}))
        assert {run.name for run in expand(document()).runs} < {run.name for run in more.runs}

    def test_a_colliding_level_does_not_rename_existing_runs(self) -> None:
        def names(*environments: str) -> list[str]:
            return naming.run_names("x", [{"environment": it, "seed": 1} for it in environments])

        assert names("CartPole-v1") == ["x-cartpole-s1"]
        assert names("CartPole-v1", "CartPole-v0") == ["x-cartpole-s1", "x-cartpole-v0-s1"]
        plain, other, last = names("ALE/Pong-v5", "mine/Pong-v5", "yours/Pong-v5")
        assert (plain, other) == ("x-pong-s1", "x-pong-v5-s1")
        assert re.fullmatch(r"x-pong-s1-[0-9a-f]{8}", last)

    def test_a_sign_is_part_of_a_name(self) -> None:
        assert naming.run_names("x", [{"offset": 1}, {"offset": -1}, {"offset": -0.5}]) == ["x-1", "x-m1", "x-m0-5"]

    @pytest.mark.parametrize(
        ("level", "text"),
        [
            ("ALE/SpaceInvaders-v5", "spaceinvaders"),
            ("CartPole-v1", "cartpole"),
            ("games.maze:Maze-v0", "maze"),
            ("GALA-A2C", "gala-a2c"),
            (7e-4, "0-0007"),
            (True, "true"),
        ],
    )
    def test_a_level_becomes_a_readable_part_of_a_name(self, level: experiment_index.Level, text: str) -> None:
        assert naming.slug(level) == text


class TestRefusals:
    def test_all_schema_violations_are_reported_together(self) -> None:
        data = document(
            figures=["curvs"], matrix={"seed": [[1]]}, bases={}, thresholds={"CartPole-v1": {"return": "475"}}
        )
        data["metadata"]["name"] = "Poles"
        text = refusal(data)
        assert "metadata.name: must consist of lower-case letters" in text
        assert "spec.figures[0]: must be one of convergence, curves" in text
        assert "did you mean curves?" in text
        assert "spec.figures: must have at least" not in text, "it has an entry, though a wrong one"
        assert "spec.matrix.seed[0]: must be a number, true, false or a short text" in text
        assert "spec.bases: is not a field of GalaExperiment, got {}; did you mean base?" in text
        assert "spec.thresholds.CartPole-v1.return: must be a number, got '475'; remove the quotes" in text
        assert "spec.thresholds.CartPole-v1.measure: is required" in text

    def test_the_scaling_figure_needs_a_threshold(self) -> None:
        text = refusal(document(figures=["scaling"]))
        assert text.startswith("spec.thresholds.CartPole-v1:")
        assert "scaling" in text

    def test_a_problem_of_many_runs_is_reported_once_at_its_origin(self) -> None:
        data = document(
            base={"environment": {"id": "CartPole-v1", "simulator": 3}, "hyperparameters.discount": 2},
            matrix={"algorithm": ["GALA-A2C", "A2D"], "seed": ["1..3"]},
            per=[{"when": {"seed": 2}, "set": {"learners": 0}}],
        )
        lines = refusal(data).splitlines()
        assert len(lines) == 4
        text = "\n".join(lines)
        assert "spec.base.environment.simulator: is not a field of GalaRun" in text
        assert "spec.base.hyperparameters.discount: must be at most 1, got 2" in text
        assert "(in 6 of 6 runs, such as poles-gala-a2c-s1)" in text
        assert "spec.matrix.algorithm: must be one of GALA-A2C" in text
        assert "spec.per[0].set.learners: must be at least 1, got 0" in text
        assert "(in 2 of 6 runs, such as poles-gala-a2c-s2)" in text

    def test_a_missing_field_is_reported_in_the_base(self) -> None:
        assert refusal(document(base={})).startswith("spec.base.environment: must be set, unless")

    def test_a_smaller_scale_is_checked_with_the_full_one(self) -> None:
        text = refusal(document(small={"base": {"totalSteps": 0}, "matrix": {"seed": [1]}}))
        assert text.startswith("spec.small.base.totalSteps: must be at least 1, got 0")
        assert "such as poles-small-" in text

    @pytest.mark.parametrize("algorithm", [["GALA-A2C", "A2C"], {}, 3])
    def test_an_algorithm_of_the_wrong_type_gives_one_error(self, algorithm: object) -> None:
        base = {"algorithm": algorithm, "totalSimulators": 8, "environment": {"id": "CartPole-v1"}, "learners": 2}
        text = refusal(document(base=base, matrix={"seed": [1]}))
        assert text.startswith("spec.base.algorithm: must be one of GALA-A2C")
        assert len(text.splitlines()) == 1

    @pytest.mark.parametrize(
        ("fields", "expected"),
        [
            pytest.param(
                {"per": [{"when": {"algoritm": "A2C"}, "set": {}}]},
                "spec.per[0].when.algoritm: is not a factor of the matrix; did you mean algorithm?",
                id="factor",
            ),
            pytest.param(
                {"small": {"matrix": {"algoritm": []}}},
                "spec.small.matrix.algoritm: is not a factor of the matrix; did you mean algorithm?",
                id="removed factor",
            ),
            pytest.param(
                {"exclude": [{"when": {"algorithm": "A2D"}}]},
                "spec.exclude[0].when.algorithm: is not one of the factor's levels, got 'A2D'; did you mean A2C?",
                id="level",
            ),
            pytest.param(
                {"exclude": [{"when": {"seed": True}}]},
                "spec.exclude[0].when.seed: is not one of the factor's levels, got True",
                id="true is not 1",
            ),
            pytest.param({"matrix": {"seed": [1, "1..3"]}}, "spec.matrix.seed: names a level twice, got 1", id="twice"),
            pytest.param({"matrix": {"1st": [1]}}, "spec.matrix.1st: must be a name of letters, digits", id="name"),
            pytest.param(
                {"matrix": {"seed": [1]}, "thresholds": {"a b": {"return": 1, "measure": "greedy"}}},
                "spec.thresholds.a b: must be a Gymnasium id",
                id="environment",
            ),
            pytest.param({"matrix": {"seed": []}}, "spec.matrix.seed: has no levels", id="none"),
            pytest.param({"matrix": {"seed": ["3..1"]}}, "must be a range such as 1..10, upwards", id="downwards"),
            pytest.param({"matrix": {"seed": ["1..1001"]}}, "upwards, of at most 1000 numbers", id="long range"),
            pytest.param({"matrix": {"x": ["y" * 101]}}, "spec.matrix.x[0]: must be a number, true", id="long level"),
            pytest.param({"matrix": {"x" * 64: [1]}}, "letter, of at most 63 characters", id="long name"),
            pytest.param(
                {"matrix": {"x": [{"label": [1], "set": {}}]}}, "spec.matrix.x[0].label: must be a number", id="label"
            ),
            pytest.param({"small": {"matrix": {"x": [[1]]}}}, "spec.small.matrix.x[0]: must be a number", id="small"),
            pytest.param({"exclude": [{"when": {"seed": [1, 2]}}]}, "spec.exclude: leaves no run", id="nothing left"),
            pytest.param(
                {"matrix": {f"f{factor}": ["1..100"] for factor in range(4)}},
                "spec.matrix: makes more than 10,000 runs",
                id="too many",
            ),
            pytest.param(
                {"base": {"totalSimulators": 63, "learners": 2, "environment.id": "CartPole-v1"}},
                "spec.base.totalSimulators: must be a multiple of the 2 ranks that have simulators, got 63",
                id="shares",
            ),
            pytest.param(
                {
                    "base": {"totalSimulators": 16, "environment.id": "CartPole-v1"},
                    "matrix": {"environment.simulators": [2, 8]},
                },
                "spec.matrix.environment.simulators: cannot be set together with spec.base.totalSimulators; omit one",
                id="simulators twice",
            ),
            pytest.param(
                {"base": {"learners": 2, "learners.x": 1, "environment.id": "CartPole-v1"}},
                "spec.base.learners.x: cannot be set: learners is not a mapping",
                id="through a number",
            ),
            pytest.param(
                {"figures": ["convergence"]},
                "spec.thresholds.CartPole-v1: is required by the figure convergence",
                id="threshold",
            ),
            pytest.param(
                {"figures": ["curves", "epsilon-ball", "gradient-correlation"]},
                "spec.base.diagnostics.everyUpdates: is required by epsilon-ball and gradient-correlation;"
                " add diagnostics: {everyUpdates: 100} to spec.base",
                id="diagnostics",
            ),
        ],
    )
    def test_an_invalid_definition_is_refused_with_the_field_path(self, fields: dict[str, Any], expected: str) -> None:
        assert expected in refusal(document(**fields))

    def test_diagnostic_figures_need_only_one_run_with_diagnostics(self) -> None:
        sweep = {"diagnostics.everyUpdates": [100, 1000], "seed": [1]}
        assert expand(document(figures=["gradient-correlation"], matrix=sweep)).runs
        some = [{"when": {"seed": 2}, "set": {"diagnostics": {"everyUpdates": 100}}}]
        assert expand(document(figures=["epsilon-ball"], per=some)).runs
        some[0]["set"]["learners"] = 0
        assert len(refusal(document(figures=["epsilon-ball"], per=some)).splitlines()) == 1, "it does record them"


class TestIndex:
    def test_the_index_matches_the_definition(self) -> None:
        data = document(thresholds={"CartPole-v1": {"return": 475, "measure": "greedy"}})
        made = expand(data)
        written = json.loads(made.index.to_json())
        assert written["thresholds"] == {"CartPole-v1": {"return": 475.0, "measure": "greedy"}}
        assert written["runs"][0]["factors"] == {"algorithm": "GALA-A2C", "seed": 1}


PAPER = sorted((Path(__file__).parents[3] / "benchmarks" / "paper").glob("*.yaml"))


@pytest.mark.slow
@pytest.mark.parametrize("path", PAPER, ids=lambda path: path.stem)
def test_the_papers_experiments_are_valid_at_every_scale(path: Path) -> None:
    data = yaml.safe_load(path.read_text())
    if data["kind"] != definition.KIND:
        pytest.skip("not an experiment")
    for scale in ("full", "small", "toy"):
        assert matrix.expand(definition.parse(data), scale).runs


def test_the_six_games_are_played_with_the_settings_of_the_example() -> None:
    root = Path(__file__).parents[3]
    runs = expand(yaml.safe_load((root / "benchmarks" / "paper" / "atari.yaml").read_text())).runs
    assert len(runs) == 6
    for played in (planned.run.spec for planned in runs):
        example = spec.load(root / "examples" / "atari.yaml", [f"spec.environment.id={played.environment.id}"]).spec
        assert played.model_copy(update={"evaluation": example.evaluation}) == example


def test_the_documented_example_gives_the_documented_runs_and_error() -> None:
    text = (Path(__file__).parents[3] / "docs/reference/experiments.md").read_text()
    example = text.partition("```yaml\n")[2].partition("```")[0]
    data = yaml.safe_load(example)
    assert len(expand(data).runs) == 30, "two algorithms, two rates, ten seeds, without A2C's high rate"
    assert len(expand(data, "small").runs) == 9
    data["spec"]["per"][0]["set"]["learners"] = 0
    documented = text.partition("error: ")[2].partition("\n")[0]
    assert refusal(data) == documented, "as the handbook shows it, and once for all scales"


def test_many_runs_of_a_large_document_are_refused_as_a_whole() -> None:
    data = document(matrix={"seed": ["1..1000"]})
    data["spec"]["base"]["environment"]["kwargs"] = {"table": list(range(2000))}
    [line] = refusal(data).splitlines()
    assert line.startswith("spec.matrix: makes 1,000 runs")
    assert "fewer levels" in line
