"""The marks for autoscalers follow what the loss of a pod would cost."""

import pytest

from action_names import release
from api_objects import pod_raw, run_raw
from controller_harness import STATUS, ControllerHarness
from gala.plan import plan
from gala_operator import manifests
from gala_operator.actions import Actions, AnnotatePod
from gala_operator.kube.client import ApiError
from gala_operator.kube.parse import parse_pod
from gala_operator.observed import ResultsProgress
from pod_manifests import OWNER, SETTINGS, learner_of, results_of, run_with

AUTOSCALER, KARPENTER = "cluster-autoscaler.kubernetes.io/safe-to-evict", "karpenter.sh/do-not-disrupt"
FREE, KEPT = {AUTOSCALER: "true"}, {AUTOSCALER: "false", KARPENTER: "true"}
VOLUME, STORAGE = {"checkpoint": {"volume": {"size": "1Gi"}}}, {"storage": {"uri": "s3://runs"}}


def marks_of(manifest):
    return parse_pod(manifest | {"metadata": manifest["metadata"] | {"uid": "u"}}).eviction_marks


def patches(actions):
    return {note.name: note.annotations for note in actions.annotate if AUTOSCALER in note.annotations}


def start(scene, marks, **spec):
    run = scene(**spec).start()
    for rank in run.progress:
        run.pod(rank, eviction_marks=marks, temporary_output="checkpoint" not in spec)
    assert not patches(run.step())
    return run


@pytest.mark.parametrize(
    ("spec", "rank", "expected"),
    [
        ({"learners": 1}, 0, KEPT),
        ({"learners": 1, **VOLUME}, 0, FREE),
        ({"learners": 1, **STORAGE}, 0, FREE),
        ({"learners": 2}, 0, FREE),
        ({"learners": 2, "algorithm": "A2C"}, 0, FREE),
        ({"learners": 4, "worker": {"learnersPerPod": 4}}, 0, KEPT),
        ({"learners": 5, "worker": {"learnersPerPod": 4}}, 0, FREE),
        ({"learners": 3, "algorithm": "IMPALA"}, 0, KEPT),
        ({"learners": 3, "algorithm": "IMPALA"}, 1, FREE),
        ({"learners": 3, "algorithm": "A3C"}, 0, KEPT),
    ],
)
def test_a_learner_is_kept_only_with_the_only_copy_of_the_training(spec, rank, expected):
    assert marks_of(learner_of(run_with(**spec), rank)) == expected


def test_pods_after_the_end_are_kept_only_with_the_only_copy_of_the_result():
    run = run_with(**VOLUME)
    assert [marks_of(results_of(run_with(**spec))) for spec in ({}, VOLUME, STORAGE)] == [KEPT, FREE, FREE]
    assert marks_of(results_of(run, copy_from="pong-0:7071")) == KEPT
    assert marks_of(manifests.build_files_pod(run, OWNER, plan(run), 1, settings=SETTINGS)) == FREE


def test_a_run_may_keep_its_pods_but_not_give_up_the_only_copy():
    def annotated(marks, learners):
        return learner_of(run_with(learners=learners, worker={"podTemplate": {"metadata": {"annotations": marks}}}), 0)

    assert marks_of(annotated(KEPT, 2)) == marks_of(annotated(FREE, 1)) == KEPT


def test_scaling_moves_the_marks(scene):
    run = start(scene, FREE)
    run.edit(learners=1)
    assert patches(run.step()) == {"pong-0": KEPT}
    run.pod(0, eviction_marks=KEPT)
    assert not patches(run.step())
    run.edit(learners=3)
    assert patches(run.step()) == {"pong-0": FREE | {KARPENTER: None}}


@pytest.mark.parametrize(("marks", "spec"), [(FREE, VOLUME), (FREE, STORAGE), ({}, {})])
def test_pods_with_checkpoints_elsewhere_and_those_of_an_earlier_operator_stay_as_they_are(scene, marks, spec):
    run = start(scene, marks, **spec)
    run.edit(learners=1)
    assert not patches(run.step())


def test_the_last_learner_that_has_not_failed_is_kept(scene):
    run = start(scene, FREE, learners=2, runPolicy={"backoffLimit": 0, "minLearners": 1})
    run.fail(0)
    assert patches(run.step()) == {"pong-1": KEPT}


def test_a_learner_that_makes_the_final_model_is_kept(scene):
    run = start(scene, FREE)
    for rank in range(3):
        run.answer(rank, state="finished", results=ResultsProgress(pod_uid=f"uid-pong-{rank}", state="idle"))
    run.step()
    run.pod(None, phase="Pending", ready=False, scheduling_problem="0/1 nodes are available")
    run.step()
    assert patches(run.step(after=11)) == {"pong-0": KEPT}
    assert run.status["results"]["host"] == "pong-0"


def test_a_refused_mark_does_not_hold_up_the_run(monkeypatch, caplog):
    async def refuse(*arguments):
        raise ApiError(403, "Forbidden", "the annotation is immutable")

    note = AnnotatePod(name="pong-0", uid="pod-pong-0", annotations=KEPT, is_optional=True)
    world = ControllerHarness(
        lambda run, observed: Actions(annotate=(note,), requests=(release("10.0.0.9"),), status=STATUS)
    )
    monkeypatch.setattr(world.cluster, "annotate_pod", refuse)
    world.see(run_raw())
    world.see(pod_raw(0))
    world.reconcile()
    assert "the annotation is immutable" in caplog.text
    assert world.workers.released == ["10.0.0.9"]
