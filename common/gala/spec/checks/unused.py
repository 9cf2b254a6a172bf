"""The table of the fields that have no effect in some runs. `gala.spec.mode` reports those that select the mode."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from gala.algorithms import ALGORITHMS
from gala.spec.base import Section
from gala.spec.defaults import names_atari_game
from gala.spec.policy import Critic
from gala.spec.run import RunSpec

_OF_MODE: Final = ("hyperparameters.stepsPerUpdate", "hyperparameters.rollingWindow")
_SOURCE: Final = "policy.encoders.weightsFrom"
_OF_TRAINERS: Final = (
    "hyperparameters.momentumWeight",
    "policy.pretrained",
    "supervision.startTimeoutSeconds",
    "supervision.sharedServers",
)


class Findings(NamedTuple):
    """The facts that only a learner knows. With the defaults, a field counts as used."""

    network: str = "auto"
    has_box_actions: bool = True
    evaluates_scene: bool = False


def describe_unused_fields(spec: RunSpec, findings: Findings | None = None) -> list[str]:
    """Return a warning for each reason for which fields that are set have no effect."""
    # A plan, and a run from an API server, have every constant default written out.
    written = spec.model_fields_set | {"algorithm", "total_steps"}
    is_filled = all(name in written for name, value in spec if value is not None)
    used = _OF_MODE + (_OF_TRAINERS if spec.trainer else ())
    left, warnings = [path for path in _list_set_fields(spec, is_filled) if path not in used], []
    left += {_SOURCE for each in spec.policy.encoders or () if each.weights_from}
    for applies, fields, reason in _make_table(spec, findings or Findings()):
        prefixes = tuple(f"{field}." for field in fields.split())
        if applies and (found := [path for path in left if f"{path}.".startswith(prefixes)]):
            left = [path for path in left if path not in found]
            verb, pronoun = ("have", "them") if found[1:] else ("has", "it")
            warnings.append(
                f"spec.{', '.join(found)}: {verb} no effect {reason.replace('remove it', f'remove {pronoun}')}"
            )
    return warnings


def _list_set_fields(section: Section, is_filled: bool, prefix: str = "") -> Iterator[str]:
    for name, field in type(section).model_fields.items():
        value, path = getattr(section, name), f"{prefix}{field.alias}"
        if isinstance(value, Section):
            yield from [*_list_set_fields(value, is_filled, f"{path}.")] or [path] * (not value.model_dump())
        elif (
            name in section.model_fields_set and value not in (None, {}) and not (is_filled and value == field.default)
        ):
            yield path


def _make_table(spec: RunSpec, findings: Findings) -> list[tuple[object, str, str]]:
    """Return rows of a condition, the fields or sections that it leaves unused, and the reason with a remedy."""
    traits, policy, environment = ALGORITHMS[spec.algorithm], spec.policy, spec.environment
    critic = policy.critic or Critic()
    of_actor, of_critic = (
        findings.network if policy.network == "auto" else policy.network,
        critic.network or policy.network,
    )
    if of_critic == policy.network and not (critic.privileged or critic.ignored):
        of_critic = of_actor
    actor_is_mlp, critic_is_mlp = (network in ("auto", "mlp") for network in (of_actor, of_critic))
    has_value_layers = critic_is_mlp or policy.value_head_sizes
    # SAC's critics have hidden layers behind any network, always with ReLU.
    own_head = policy.head_sizes if policy.value_head_sizes is None else policy.value_head_sizes
    sizes_critic = not critic.hidden_sizes if critic_is_mlp else traits.soft_policy and not own_head
    is_custom_memory = policy.memory is not None and policy.memory.is_custom
    by_algorithm = f"with algorithm {spec.algorithm}; remove it"
    return [
        (
            spec.trainer,
            "hyperparameters policy precision supervision evaluation.episodes evaluation.parallel",
            "with a custom trainer; remove it, and give the trainer its settings in spec.trainer.kwargs",
        ),
        (
            spec.trainer,
            "environment.processes environment.threadsPerProcess environment.preset environment.infoKeys"
            " environment.infoSums environment.infoMeans",
            "on task.make_environment(); remove it, unless your trainer reads task.environment",
        ),
        (
            traits.update != "PPO",
            "hyperparameters.epochs hyperparameters.minibatches hyperparameters.clipRange"
            " hyperparameters.clipRangeSchedule hyperparameters.valueClipRange hyperparameters.recomputeAdvantages"
            " hyperparameters.normalizeAdvantages" + " hyperparameters.adamEpsilon" * (not traits.replays),
            f"{by_algorithm}, or use GALA-PPO or PPO",
        ),
        (
            not traits.replays,
            "hyperparameters.gradientStepsPerStep hyperparameters.minibatchSteps hyperparameters.bufferSteps"
            " hyperparameters.targetEntropy hyperparameters.dropStaleSteps"
            + (" hyperparameters.hindsight" if spec.hyperparameters.hindsight else ""),  # false hides a hint
            f"{by_algorithm}, or use GALA-SAC",
        ),
        (
            traits.replays,
            "hyperparameters.entropyCoefficient hyperparameters.entropyCoefficientSchedule hyperparameters.gaeLambda"
            " hyperparameters.valueCoefficient hyperparameters.lossReduction hyperparameters.rmsPropDecay"
            " hyperparameters.rmsPropEpsilon hyperparameters.momentumWeight diagnostics",
            by_algorithm,
        ),
        (
            traits.learns_model,
            "hyperparameters.targetEntropy hyperparameters.normalizeRewards hyperparameters.adamEpsilon"
            " policy.valueHeadSizes precision",
            by_algorithm,
        ),
        (traits.update == "PPO", "hyperparameters.rmsPropDecay hyperparameters.rmsPropEpsilon", by_algorithm),
        (
            traits.update != "V-trace",
            "hyperparameters.batchRollouts hyperparameters.vtraceRhoClip hyperparameters.vtraceCClip",
            f"{by_algorithm}, or use IMPALA",
        ),
        (
            not traits.gossips,
            "topology gossip.everyUpdates gossip.maxStaleness gossip.mixing gossip.maxBytesPerSecond"
            " hyperparameters.momentumWeight",
            f"{by_algorithm}, or use GALA-PPO or GALA-A2C",
        ),
        (not traits.gossips, "diagnostics" if traits.server_role else "gossip.precision", by_algorithm),
        (
            not (actor_is_mlp or sizes_critic),
            "policy.hiddenSizes",
            f"on the network {of_actor}; remove it, and for layers behind that network set spec.policy.headSizes",
        ),
        (
            not critic_is_mlp,
            "policy.critic.hiddenSizes",
            f"on the network {of_critic}; remove it, and for layers behind that network set spec.policy.valueHeadSizes",
        ),
        (
            not (actor_is_mlp or policy.head_sizes or (has_value_layers and not traits.soft_policy)),
            "policy.activation",
            f"on the network {of_actor}; remove it, or add layers with spec.policy.headSizes",
        ),
        (":" not in of_actor, "policy.kwargs", "on a built-in network; remove it, or name your own network"),
        (":" not in of_critic, "policy.critic.kwargs", "on a built-in network; remove it, or name your own network"),
        (is_custom_memory, "policy.memory.size", "on a custom memory; give it its sizes in spec.policy.memory.kwargs"),
        (not is_custom_memory, "policy.memory.kwargs", "on a gru or lstm; remove it, or set spec.policy.memory.size"),
        (not policy.pretrained, f"{_SOURCE} policy.memory.weightsFrom", "without pretrained; remove it"),
        (not findings.has_box_actions, "policy.initialLogStd", "without Box actions; remove it"),
        (
            policy.pretrained and not policy.initial_log_std,
            "policy.initialLogStd",
            "at its default with policy.pretrained; remove it, or set another value, such as 0.001",
        ),
        (
            findings.evaluates_scene,
            "evaluation.parallel",
            "on a batched environment, which plays as a whole; remove it",
        ),
        (
            environment.wrappers or not names_atari_game(environment.id),
            "environment.preset",
            "except on Atari games without wrappers; remove it",
        ),
        (
            spec.trainer and not environment.corrected,
            "environment.controller",
            "with a custom trainer, whose scores have no episodes to compare; remove it",
        ),
        (not environment.corrected, "environment.controller.reach", "without correction: true; remove it, or set that"),
        (
            environment.controller and ":" not in environment.controller.id,
            "environment.controller.kwargs",
            "on a built-in controller; remove it",
        ),
        (
            not environment.num_processes,
            "environment.threadsPerProcess supervision.stepTimeoutSeconds supervision.failurePenalty"
            + " supervision.maxRestarts" * bool(spec.supervision and spec.supervision.max_restarts),
            "on training steps, because the simulators are in the learner's process; set spec.environment.processes",
        ),
        (
            spec.gossip.max_staleness is not None,
            "gossip.maxBytesPerSecond",
            "with gossip.maxStaleness, because the learners wait for each other's messages; remove one of the two",
        ),
        (
            not spec.hyperparameters.entropy_coefficient,
            "hyperparameters.entropyCoefficientSchedule",
            "while entropyCoefficient is 0; remove it, or set that",
        ),
        (not spec.diagnostics.every_updates, "diagnostics", "without diagnostics.everyUpdates; remove it, or set that"),
        (
            spec.evaluation.every_steps is None or spec.evaluation.servers == 0,
            "evaluation.maxTimeShare",
            "without periodic evaluations; remove it",
        ),
    ]
