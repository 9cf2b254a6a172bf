"""Every field of the spec against each algorithm, a custom network and a custom trainer: it is used, or named."""

import re
import typing
from pathlib import Path

import pytest

from gala import spec
from gala.algorithms import ALGORITHMS
from gala.errors import SpecError
from gala.spec.base import Section
from gala.spec.checks.unused import Findings, describe_unused_fields
from gala.spec.parsing import loader
from run_documents import with_spec

RUNS = {name: [f"algorithm={name}"] for name in ALGORITHMS} | {
    "GALA": ["algorithm=GALA", "trainer.id=a:B"],
    "GALA-SAC": ["algorithm=GALA-SAC", "totalSteps=5000000"],
    "GALA-MB": ["algorithm=GALA-MB", "totalSteps=5000000"],
    "network": ["algorithm=GALA-PPO", "policy.network=a:B"],
}
ALL = set(RUNS)
POLICIES, WINDOW, SERVERS = ALL - {"GALA"}, {"GALA-PPO", "network"}, {"A3C", "IMPALA"}
PPO, GOSSIP = WINDOW | {"PPO"}, WINDOW | {"GALA", "GALA-A2C"}
MB = {"GALA-MB"}
SAC = {"GALA-SAC"} | MB
ON_POLICY = POLICIES - SAC
ALWAYS = (
    "algorithm trainer learners totalSteps seed worker code storage callbacks tracking checkpoint runPolicy gossip.tls"
    " commonMetadata experience environment.controller evaluation.failIfWorse evaluation.limits"
    " evaluation.failIfLimitBroken"
)
"""The fields and sections whose use depends neither on the algorithm nor on the network."""
TABLE = [
    (POLICIES - MB, "", "precision=bfloat16"),
    (ALL, "environment.", 'id=ALE/Boxing-v5 simulators=8 totalSimulators=8 kwargs.a=1 wrappers=[{"id":"A"}]'),
    (POLICIES, "environment.", "preset=modern infoKeys=[a] infoSums=[a] infoMeans=[a] processes=2 threadsPerProcess=2"),
    (WINDOW | SAC, "environment.", "independent=true"),
    (GOSSIP | SAC, "topology.", "type=Complete peers=2"),
    (GOSSIP, "gossip.", "everyUpdates=2 maxStaleness=1"),
    (GOSSIP | SAC, "gossip.", "mixing=push-sum relay=true maxBytesPerSecond=9"),
    (GOSSIP | SAC | SERVERS, "gossip.", "precision=bfloat16"),
    (ALL, "gossip.", "peerTimeoutSeconds=9"),
    (POLICIES, "hyperparameters.", "learningRate=0.1 learningRateSchedule=linear rolloutLength=9 discount=0.5"),
    (ON_POLICY, "hyperparameters.", "gaeLambda=0.5 entropyCoefficient=1 entropyCoefficientSchedule=linear"),
    (ON_POLICY, "hyperparameters.", "valueCoefficient=1 lossReduction=sum"),
    (POLICIES, "hyperparameters.", "maxGradientNorm=1 rewardClipping=true"),
    (POLICIES - MB, "hyperparameters.", "normalizeRewards=false"),
    (POLICIES, "hyperparameters.", "rewardRange.min=-1 rewardRange.max=1"),
    (PPO, "hyperparameters.", "stepsPerUpdate=4096 auxiliaryCoefficient=1 epochs=2 minibatches=2 clipRange=0.5"),
    (PPO, "hyperparameters.", "clipRangeSchedule=linear valueClipRange=1 targetKl=1 recomputeAdvantages=true"),
    (PPO, "hyperparameters.", "normalizeAdvantages=false"),
    (PPO | SAC - MB, "hyperparameters.", "adamEpsilon=0.1"),
    (SAC, "hyperparameters.", "gradientStepsPerStep=2 minibatchSteps=9 bufferSteps=9999 dropStaleSteps=true"),
    (SAC, "hyperparameters.", "hindsight=true"),
    (SAC - MB, "hyperparameters.", "targetEntropy=-2"),
    (ON_POLICY - PPO, "hyperparameters.", "rmsPropDecay=0.5 rmsPropEpsilon=0.5"),
    (GOSSIP, "hyperparameters.", "momentumWeight=1"),
    (WINDOW, "hyperparameters.", "rollingWindow=true"),
    ({"IMPALA"}, "hyperparameters.", "batchRollouts=2 vtraceRhoClip=2 vtraceCClip=2"),
    (POLICIES, "policy.", "network=mlp rawObservations=true headSizes=[8] initialization=torch"),
    (POLICIES, "policy.", "initialLogStd=-1 normalizeImages=true"),
    (POLICIES - MB, "policy.", "valueHeadSizes=[8] normalizeObservations=false"),
    (POLICIES - MB, "policy.", "critic.network=mlp critic.privileged=[a] critic.ignored=[a]"),
    (POLICIES, "policy.", 'encoders=[{"id":"a:b"}]'),
    (ON_POLICY, "policy.", "recurrent=true stateDependentExploration.sampleEverySteps=2"),
    (ON_POLICY, "policy.", "memory.id=lstm memory.size=8 memory.kwargs.a=1 memory.weightsFrom=constructor"),
    (POLICIES - {"network"}, "policy.", "hiddenSizes=[8] activation=relu"),
    (POLICIES - MB - {"network"}, "policy.", "critic.hiddenSizes=[8]"),
    ({"network"}, "policy.", "kwargs.a=1 critic.kwargs.a=1"),
    (ALL, "policy.", "pretrained=a"),
    (POLICIES, "supervision.", "stepTimeoutSeconds=9 maxRestarts=2 failurePenalty=1"),
    (ALL, "supervision.", "startTimeoutSeconds=9 sharedServers=true"),
    (POLICIES, "evaluation.", "episodes=2 parallel=true"),
    (ALL, "evaluation.", "everySteps=9 maxTimeShare=1 minReturn=1 stopAtReturn=1 patience=1 gpu=true servers=1"),
    (ALL, "evaluation.", "kwargs.a=1"),
    (ALL - SERVERS - SAC, "diagnostics.", "everyUpdates=2 maxSnapshots=9"),
]
"""The runs that use some fields, their section, and a value for each."""
USERS = {section + setting: runs for runs, section, settings in TABLE for setting in settings.split()}
NEEDS = {
    "environment.preset": "environment.id=ALE/Pong-v5",
    "environment.threadsPerProcess": "environment.processes=2",
    "supervision.stepTimeoutSeconds": "environment.processes=2",
    "supervision.failurePenalty": "environment.processes=2",
    "supervision.maxRestarts": "environment.processes=2",
    "hyperparameters.entropyCoefficientSchedule": "hyperparameters.entropyCoefficient=1",
    "policy.memory.weightsFrom": "policy.pretrained=a",
    "diagnostics.maxSnapshots": "diagnostics.everyUpdates=2",
}
"""The fields that no run uses without another setting."""
MEMORIES = {"policy.memory.size": "policy.memory.id=gru", "policy.memory.kwargs": "policy.memory.id=a:B"}
"""The fields of one kind of memory."""
REFUSED_BY_SAC = ("policy.recurrent", "policy.memory", "policy.stateDependent")
REFUSED_BY_SAC += ("gossip.everyUpdates", "gossip.maxStale", "diagnostics.")
REFUSED_BY_MB = ("policy.critic.", "policy.normalizeObservations")


def parse(*settings):
    return spec.parse(
        loader.override(
            with_spec(environment={"id": "A-v0"}, algorithm="GALA-A2C", learners=4),
            [f"spec.{each}" for each in settings],
        )
    )


def get_path(setting):
    return setting.partition("=")[0].removesuffix(".a")


def list_named(warnings):
    subjects = (each.partition(":")[0] for each in warnings if re.search("no effect|step together", each))
    return [path for subject in subjects for path in subject.removeprefix("spec.").split(", ")]


def list_fields(section, prefix=""):
    for field in section.model_fields.values():
        kinds = (field.annotation, *typing.get_args(field.annotation))
        inner = [kind for kind in kinds if isinstance(kind, type) and issubclass(kind, Section)]
        if (path := prefix + field.alias) not in ALWAYS.split():
            yield from list_fields(inner[0], f"{path}.") if inner else [path]


def test_the_table_has_every_field():
    assert set(list_fields(spec.RunSpec)) == set(map(get_path, USERS))


@pytest.mark.parametrize("setting", USERS)
def test_a_field_is_used_or_named_once(setting):
    path = get_path(setting)
    given = [setting, *["policy.memory.id=gru"] * path.endswith("weightsFrom")]
    given += ["hyperparameters.rewardRange={min: -1, max: 1}"] * ("rewardRange" in path)
    for name, base in RUNS.items():
        try:
            run = parse(*base, *given, (NEEDS | MEMORIES).get(path, setting))
        except SpecError:
            assert name not in USERS[setting]
            is_refused = name in SAC and path.startswith(REFUSED_BY_SAC)
            is_refused |= name in MB and path.startswith(REFUSED_BY_MB)
            assert is_refused or path in ("hyperparameters.targetKl", "hyperparameters.auxiliaryCoefficient")
            continue
        for each in (run, spec.parse(run.document())):
            assert list_named(spec.list_warnings(each)).count(path) == (name not in USERS[setting]), name
    if path in NEEDS:
        assert list_named(spec.list_warnings(parse(*RUNS["PPO"], *given))) == [path]
    if path in MEMORIES:
        (other,) = set(MEMORIES.values()) - {MEMORIES[path]}
        assert list_named(spec.list_warnings(parse(*RUNS["PPO"], setting, other))) == [path]


def test_a_controllers_fields_need_a_correction_and_a_custom_controller():
    settings = "environment.controller.reach=0.1", "environment.controller.kwargs.a=1"
    named = list_named(spec.list_warnings(parse("environment.controller.id=zero", *settings)))
    assert named == list(map(get_path, settings))
    used = parse("environment.controller={id: 'a:b', correction: true}", *settings)
    assert not list_named(spec.list_warnings(used))


def test_an_encoders_source_of_weights_needs_a_pretrained_model():
    setting = 'policy.encoders=[{"id":"a:b","weightsFrom":"pretrained"}]'
    assert list_named(spec.list_warnings(parse(*RUNS["PPO"], setting))) == ["policy.encoders.weightsFrom"]
    assert list_named(spec.list_warnings(parse(*RUNS["PPO"], setting, "policy.pretrained=a"))) == []


@pytest.mark.parametrize("name", RUNS)
def test_defaults_that_were_filled_in_are_not_named(name):
    run = parse(*RUNS[name], "supervision={}")
    assert spec.list_warnings(run) == spec.list_warnings(spec.parse(run.document())) == []


def test_a_default_that_the_user_wrote_is_named():
    (warning,) = spec.list_warnings(parse(*RUNS["network"], "policy.hiddenSizes=[64,64]"))
    assert re.match("spec.policy.hiddenSizes: has no effect .*a:B.*spec.policy.headSizes", warning)


@pytest.mark.parametrize(("value", "named"), [(0, ["policy.initialLogStd"]), (-2, [])])
def test_the_default_log_std_does_not_replace_that_of_a_pretrained_model(value, named):
    assert list_named(spec.list_warnings(parse("policy.pretrained=a", f"policy.initialLogStd={value}"))) == named


@pytest.mark.parametrize(
    ("setting", "findings"),
    [
        ("policy.hiddenSizes=[8]", Findings(network="small-cnn")),
        ("policy.initialLogStd=-1", Findings(has_box_actions=False)),
        ("evaluation.parallel=false", Findings(evaluates_scene=True)),
    ],
)
def test_a_learner_names_what_its_environment_leaves_unused(setting, findings):
    assert list_named(describe_unused_fields(parse(setting).spec, findings)) == [get_path(setting)]


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ("hiddenSizes=[256]", []),
        ("hiddenSizes=[256] valueHeadSizes=[8]", ["policy.hiddenSizes"]),
        ("hiddenSizes=[256] headSizes=[8] activation=elu", ["policy.hiddenSizes"]),
        ("valueHeadSizes=[8] activation=elu", ["policy.activation"]),
    ],
)
def test_the_critics_of_sac_have_layers_with_relu_behind_any_network(settings, named):
    run = parse(*RUNS["GALA-SAC"], "policy.network=a:B", *(f"policy.{each}" for each in settings.split()))
    assert list_named(spec.list_warnings(run)) == named


def test_the_examples_set_no_unused_field():
    files = [
        each for each in Path(__file__).parents[3].glob("examples/**/*.yaml") if "\nkind: GalaRun" in each.read_text()
    ]
    assert files
    assert {each.name: found for each in files if (found := describe_unused_fields(spec.load(each).spec))} == {}
