"""Remedies for the names of Stable-Baselines3 and of its zoo, with their values converted."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from typing import Any, Final

from gala.algorithms import ALGORITHMS, GALA_PPO, UNKNOWN
from gala.spec.defaults import DEFAULT_SIMULATORS, MIN_DERIVED_ROLLOUT, trains_on_images
from gala.support.arguments import Placeholder, is_python, spell_fields
from gala.support.safe_json import count, mapping, text

_FIELDS: Final = {
    "nsteps": "hyperparameters.rolloutLength",
    "trainbatchsize": "hyperparameters.stepsPerUpdate",  # RLlib's
    "nepochs": "hyperparameters.epochs",
    "gamma": "hyperparameters.discount",
    "gaelambda": "hyperparameters.gaeLambda",
    "entcoef": "hyperparameters.entropyCoefficient",
    "vfcoef": "hyperparameters.valueCoefficient",
    "maxgradnorm": "hyperparameters.maxGradientNorm",
    "lr": "hyperparameters.learningRate",
    "learningrate": "hyperparameters.learningRate",
    "cliprange": "hyperparameters.clipRange",
    "cliprangevf": "hyperparameters.valueClipRange",
    "targetkl": "hyperparameters.targetKl",
    "normalizeadvantage": "hyperparameters.normalizeAdvantages",
    "rmspropeps": "hyperparameters.rmsPropEpsilon",
    "buffersize": "hyperparameters.bufferSteps",
    "nenvs": "environment.simulators",
    "env": "environment.id",
    "envid": "environment.id",
    "envkwargs": "environment.kwargs",
    "ntimesteps": "totalSteps",
    "totaltimesteps": "totalSteps",
    "nevalepisodes": "evaluation.episodes",
    "evalfreq": "evaluation.everySteps",
    "logstdinit": "policy.initialLogStd",
    "featuresextractorclass": "policy.network",
    "featuresextractorkwargs": "policy.kwargs",
    "sdesamplefreq": "policy.stateDependentExploration.sampleEverySteps",
}
"""The fields that take the same value, by the name in lower case without underscores."""
_UNNEEDED: Final = {
    "verbose": "a run shows its progress",
    "progressbar": "a run shows its progress",
    "tensorboardlog": "every run writes TensorBoard's files into its folder",
    "nlstmlayers": "the lstm has one layer; for more, name a module of your own in spec.policy.memory.id",
    "lstmkwargs": "the lstm has only a size; for other options, name a module of your own in spec.policy.memory.id",
    "device": "a run uses a GPU if there is one, unless spec.worker.gpus is 0",
}
_FIXED_IN_SAC: Final = {
    name: f"GALA-SAC {reason}"
    for names, reason in {
        "entcoef": "tunes its temperature itself",
        "targetentropy": "has hyperparameters.targetEntropy, which counts for each dimension of an action",
        "learningstarts": "starts to learn after a few hundred steps",
        "tau targetupdateinterval": "moves its target networks at a fixed rate",
        "usesde sdesamplefreq usesdeatwarmup logstdinit actionnoise": "learns a standard deviation for each state",
        "ncritics sharefeaturesextractor": "has two critics, which share no layers with the actor",
        "nsteps optimizememoryusage replaybufferclass replaybufferkwargs": "has one kind of buffer, of single steps",
    }.items()
    for name in names.split()
}
_OF_HINDSIGHT: Final = ("nsampledgoal", "goalselectionstrategy", "copyinfodict")
_NOTES: Final = {
    "hyperparameters.gradientStepsPerStep": ", which is gradient_steps / (train_freq x n_envs), or 1 for -1",
    "environment.simulators": ", which counts for each learner",
    "hyperparameters.stepsPerUpdate": ", which is n_steps times the environments of all learners (1 if not given)",
    "hyperparameters.minibatches": ", which is the steps of an update, divided by the batch size",
}
_OWN_PLACES: Final = (("spec",), ("spec", "hyperparameters"), ("spec", "policy"), ("spec", "environment"))


def suggest_setting(place: tuple[int | str, ...], name: str, value: Any, spec: Mapping[str, Any]) -> str:
    """Return the remedy for the unknown field `name` below `place` of a run with this raw `spec`; "" if it is none."""
    if place not in _OWN_PLACES:
        return ""
    if _names_hindsight(_fold(name), value):
        field = spell_fields({"hyperparameters.hindsight": True})
        return f"write {field}, with which GALA-SAC draws four goals of an episode's future for each real one"
    if reason := (_UNNEEDED | (_FIXED_IN_SAC if _is_sac(spec) else {})).get(_fold(name)):
        return f"remove it: {reason}"
    is_policy = _fold(name) == "policykwargs"
    given = _read_keywords(value) if is_policy else {name: value}
    if not given:
        return f"write its entries as fields of the policy, such as {spell_fields({'policy.hiddenSizes': [64, 64]})}"
    # An extractor decides the meaning of the other keys, so they are converted as if they stood beside it.
    context = {**spec, "hyperparameters": {**mapping(spec, "hyperparameters"), **given}} if is_policy else spec
    converted = {key: dict(_convert(_fold(key), inner, context)) for key, inner in given.items()}
    settings = {path: inner for fields in converted.values() for path, inner in fields.items()}
    if "policy.critic.hiddenSizes" in settings:
        settings.pop("policy.critic", None)
    remedy = f"write {spell_fields(settings)}" + "".join(_NOTES.get(path, "") for path in settings) if settings else ""
    if is_policy and (lost := [f"{key!s:.40}" for key, fields in converted.items() if not fields]):
        return f"{remedy or 'remove it'}; GALA has no equivalent of {', '.join(lost)} as given"
    return remedy


def _names_hindsight(name: str, value: Any) -> bool:
    """Return whether a setting is `HerReplayBuffer`, or one of its arguments."""
    if name in ("replaybufferclass", "replaybufferkwargs"):
        return any(word in _fold(value) for word in ("herreplaybuffer", *_OF_HINDSIGHT))
    return name in ("her", *_OF_HINDSIGHT)


def _read_keywords(value: Any) -> Mapping[Any, Any]:
    """Return `policy_kwargs`, which the zoo writes as Python in a string, without running it; {} if unreadable."""

    def read(node: Any) -> Any:
        if isinstance(node, ast.Call) and ast.unparse(node.func) == "dict":
            return {each.arg: read(each.value) for each in node.keywords}
        if isinstance(node, ast.Dict):
            return dict(zip(map(read, node.keys), map(read, node.values), strict=True))
        if isinstance(node, ast.List):
            return list(map(read, node.elts))
        return (
            ast.literal_eval(node) if isinstance(node, ast.Constant | ast.UnaryOp) else Placeholder(ast.unparse(node))
        )

    try:
        value = read(ast.parse(value.strip()[:2000], mode="eval").body) if isinstance(value, str) else value
    except SyntaxError, ValueError, TypeError, AttributeError, RecursionError:
        return {}
    return value if isinstance(value, Mapping) else {}


def _convert(name: str, value: Any, spec: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the fields and values that replace one setting."""
    is_sac = _is_sac(spec)
    if is_sac and name in _FIXED_IN_SAC:
        return
    if name in ("lr", "learningrate", "cliprange") and (callable(value) or str(value).startswith("lin_")):
        yield _FIELDS[name], Placeholder("START") if callable(value) else Placeholder(value.removeprefix("lin_")[:20])
        yield f"{_FIELDS[name]}Schedule", "linear"
    elif name in ("ntimesteps", "totaltimesteps", "buffersize") and isinstance(value, float) and value.is_integer():
        yield _FIELDS[name], int(value)
    elif name in ("gradientsteps", "trainfreq"):
        yield "hyperparameters.gradientStepsPerStep", _convert_gradient_steps(spec)
    elif is_sac and name in ("batchsize", "minibatchsize", "trainbatchsize"):
        yield "hyperparameters.minibatchSteps", _show(value)
    elif name == "nsteps" and (steps := _convert_steps(spec)):
        yield "hyperparameters.stepsPerUpdate", steps
    elif name in _FIELDS:
        yield _FIELDS[name], _show(value)
        is_nature = str(getattr(value, "__name__", value)).endswith("NatureCNN")  # the only one without default layers
        if name == "featuresextractorclass" and _gather(spec).get("netarch") is None and not is_nature:
            yield "policy.headSizes", [256, 256] if is_sac else [64, 64]
    elif name in ("batchsize", "minibatchsize", "sgdminibatchsize"):
        length = _find(spec, "nsteps", "rolloutlength") or ALGORITHMS[GALA_PPO].defaults["rollout_length"]
        steps = (
            _convert_steps(spec)
            or _find(spec, "stepsperupdate", "trainbatchsize")
            or length * (_find(spec, "nenvs", "simulators") or DEFAULT_SIMULATORS)
        )
        size = count(value) or 0
        yield "hyperparameters.minibatches", max(1, round(steps / size)) if size > 0 else Placeholder("N")
    elif name == "netarch":
        yield from _convert_layers(value, spec)
    elif name == "sharefeaturesextractor":
        yield "policy.critic", None if value else {}
    elif name == "lstmhiddensize":
        yield "policy.memory.id", "lstm"
        yield "policy.memory.size", _show(value)
    elif name in ("sharedlstm", "enablecriticlstm") or (name == "nlstmlayers" and value == 1):
        yield "policy.memory.id", "lstm"  # the heads share it, unless the critic is to have none
        given = _gather(spec)
        if given.get("enablecriticlstm") is False and not given.get("sharedlstm"):
            yield "policy.critic", {}
    elif name == "optimizerkwargs" and isinstance(value, Mapping) and set(value) == {"eps"}:
        field = "adamEpsilon" if is_sac or _is_ppo(spec) else "rmsPropEpsilon"
        yield f"hyperparameters.{field}", _show(value["eps"])
    elif name == "activationfn":
        activation = str(getattr(value, "__name__", value)).rpartition(".")[2].lower()[:20]
        yield "policy.activation", activation.replace("leakyrelu", "leaky_relu")
    elif name == "orthoinit":
        yield "policy.initialization", "orthogonal" if value else "torch"
    elif name == "usesde":
        yield "policy.stateDependentExploration", {} if value else None
    elif name == "normalize":
        yield "policy.normalizeObservations", bool(value)
        yield "hyperparameters.normalizeRewards", bool(value)
    elif name == "framestack":
        kwargs = {"stack_size": _show(value), "padding_type": "zero"}
        yield "environment.wrappers", [{"id": "FrameStackObservation", "kwargs": kwargs}]


def _convert_layers(value: Any, spec: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the fields for `net_arch`: the mlp itself, or the layers behind another network."""
    if isinstance(value, list | tuple) and len(value) == 1 and isinstance(value[0], Mapping):
        (value,) = value
    keys = "pi", "qf" if _is_sac(spec) else "vf"
    actor, critic = (value.get(key, []) for key in keys) if isinstance(value, Mapping) else (value, value)
    has_extractor = "featuresextractorclass" in _gather(spec) or ":" in text(spec, "policy", "network")
    is_behind = has_extractor or trains_on_images(spec) or text(spec, "policy").startswith("Cnn")
    if value is not None and (is_behind or (actor and critic)):
        yield "policy.headSizes" if is_behind else "policy.hiddenSizes", _show(actor)
        if critic != actor:
            yield "policy.valueHeadSizes" if is_behind else "policy.critic.hiddenSizes", _show(critic)


def _convert_steps(spec: Mapping[str, Any]) -> int | None:
    """Return the `stepsPerUpdate` for `n_steps`, or None if only `rolloutLength` can stand for it."""
    length = _find(spec, "nsteps") or 0
    if not _is_ppo(spec) or length < MIN_DERIVED_ROLLOUT or _find(spec, "rolloutlength"):
        return None
    return length * (_find(spec, "nenvs") or (_find(spec, "simulators") or 0) * (count(spec, "learners") or 1) or 1)


def _convert_gradient_steps(spec: Mapping[str, Any]) -> float | Placeholder:
    """Return the `gradientStepsPerStep` for `gradient_steps`, `train_freq` and `n_envs`, whose defaults are 1."""
    given = [_gather(spec).get(name, 1) for name in ("gradientsteps", "trainfreq", "nenvs")]
    if given[0] == -1:
        return 1
    steps, interval, simulators = (count(each) or 0 for each in given)
    return float(f"{steps / (interval * simulators):.3g}") if steps and interval and simulators else Placeholder("N")


def _is_ppo(spec: Mapping[str, Any]) -> bool:
    return ALGORITHMS.get(text(spec, "algorithm"), UNKNOWN).update == "PPO"


def _is_sac(spec: Mapping[str, Any]) -> bool:
    """Return whether the algorithm is GALA-SAC, or is refused with that remedy."""
    return any(name in text(spec, "algorithm").upper() for name in ("SAC", "TD3", "DDPG", "TQC"))


def _show(value: Any) -> Any:
    """Return a short value of JSON as it is, and a placeholder for anything else."""
    if isinstance(value, type) or (is_python() and hasattr(value, "observation_space")):
        return Placeholder(getattr(value, "__name__", type(getattr(value, "unwrapped", value)).__name__))
    parts = value.values() if isinstance(value, Mapping) else value if isinstance(value, list | tuple) else [value]
    is_plain = all(isinstance(part, str | int | float | None) for part in parts)
    return value if is_plain and len(repr(value)) <= 80 else Placeholder("...")


def _find(spec: Mapping[str, Any], *names: str) -> int | None:
    """Return the first count that one of the sections gives under one of these names."""
    return next(filter(None, (count(_gather(spec), name) for name in names)), None)


def _gather(spec: Mapping[str, Any]) -> dict[str, Any]:
    return {_fold(key): value for place in _OWN_PLACES for key, value in mapping(spec, *place[1:]).items()}


def _fold(name: object) -> str:
    return str(name).replace("_", "").lower()
