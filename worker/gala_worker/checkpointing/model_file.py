"""Model files: a trained model's named tensors as safetensors, with its origin as metadata.

    learner-<rank>/final/model.safetensors   one learner's last parameters, written by `CheckpointManager`
    final/model.safetensors                  their average, written by `finalize`

`best_model` uses the same format. Observation statistics are buffers of the policy and are included, because the policy
would see different inputs without them.

The metadata has `format` and `schema`, and as JSON:

    spec, record, conventions, network
    actionBounds            null, or `low` and `high` as lists in which null stands for an infinite bound
    observations, actions   null, or their layouts (`environments.spaces.layout`)
    spaces                  optional: the environment's (`environments.spaces.stored`)
    frozenWeights           optional: the `Reference` to the tensors that the file leaves out
"""

from __future__ import annotations

import hashlib
import io
import json
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import safetensors
import safetensors.torch
import torch
from torch import Tensor

from gala import names
from gala.algorithms import ALGORITHMS, UNKNOWN
from gala.errors import CheckpointError, UsageError
from gala.formats import conventions, model_card
from gala.plan import RunPlan
from gala.spec import Policy, RunSpec
from gala.spec.credentials import hide_credentials
from gala.support import atomic, safe_json
from gala_worker.checkpointing import original_bounds
from gala_worker.checkpointing.checkpoint import VECTOR, LearnerCheckpoint
from gala_worker.checkpointing.frozen_weights import Reference, Source
from gala_worker.checkpointing.related_models import record_history
from gala_worker.checkpointing.state import Counters
from gala_worker.environments.creation.control.correction import ACTION_KEY
from gala_worker.environments.spaces.layout import check_vocabularies
from gala_worker.model.flat import FlatState, ModelDescription, Schema
from gala_worker.model.weights import load_weights
from gala_worker.system import files

VERSION: Final = 8
"""A key that a reader may ignore needs no new version."""
FORMAT: Final = f"gala-model/{VERSION}"
FALLBACK: Final = "fallback"
"""The key of a record for the reason why the model is its controller itself. The tensors are still the correction's."""
JUDGEMENT: Final = "judgement"
"""That for a final correction's verdict and limits, with the keys of a card. Up to 0.9.0, only the card has them."""
NEWEST_FORMAT: Final = "gala-model/9"
"""For such a model and for one of GALA-MB, which a reader of `FORMAT` must refuse."""
MAX_SHOWN_BOUNDS: Final = 6
MAX_WEIGHT: Final = float(names.MAX_LEARNERS)
"""Push-sum's weights add up to the number of learners."""
CHECKPOINT_RECORD: Final = "model"
"""The key of a checkpoint's counters for the result of `make_record`. Checkpoints up to 0.6.0 lack it."""
CHECKPOINT_ORDER: Final = "tensorNames"
"""Likewise for the names of the tensors in its vector."""
_KEPT: Final = "keptFrozen"
_PICKLE_SUFFIXES: Final = (".pt", ".pth", ".bin", ".ckpt", ".pkl", ".zip")


@dataclass(frozen=True, kw_only=True, slots=True)
class StoredModel:
    """The content of a model file."""

    tensors: dict[str, Tensor]
    schema_hash: str
    """`FlatState.schema.hash` of the policy."""
    spec: dict[str, Any]
    """The run's spec as JSON, without secrets."""
    record: dict[str, Any]
    """JSON: `run`, `globalSteps` and other fields that depend on the writer."""
    conventions: int = conventions.CURRENT
    """Those that it was trained with."""
    description: ModelDescription | None = None
    """None if its file does not record one."""
    omitted: Reference | None = None
    """The tensors that its file leaves out."""
    frozen: Reference | None = None
    """The tensors that its learner has kept frozen, in the file or not."""

    @classmethod
    def create(
        cls, schema: Schema, tensors: Mapping[str, Tensor], record: Mapping[str, Any], omitted: Reference | None = None
    ) -> StoredModel:
        """Return the tensors of a policy with this schema, to be saved."""
        return cls(
            tensors=dict(tensors),
            schema_hash=schema.hash,
            spec={},
            record=dict(record),
            description=schema.description,
            omitted=omitted,
        )

    def complete(self, path: Path, built: Source = dict) -> StoredModel:
        """Return the model of `path` with its frozen weights; see `Reference.find`. Raises: CheckpointError."""
        try:
            return replace(self, tensors=self.tensors | self.omitted.find(path, built)) if self.omitted else self
        except CheckpointError as error:
            raise CheckpointError(f"{path} {error}") from error


def make_record(plan: RunPlan, rank: int, counters: Counters, weight: float) -> dict[str, Any]:
    """Return the record of a learner's present parameters. See `export_model` for `weight`."""
    return {
        "run": plan.run_name,
        "uid": plan.run_uid,
        "rank": rank,
        "globalSteps": counters.global_steps,
        "missedSteps": counters.missed,
        "steps": counters.steps,
        "updates": counters.updates,
        "episodes": counters.episodes,
        "wallSeconds": counters.wall_seconds,
        "weight": weight,
        **record_history(counters),
    }


def extract_model(
    found: LearnerCheckpoint, schema: Schema, order: Sequence[str], record: dict[str, Any]
) -> StoredModel:
    """Return the parameters of a checkpoint of this schema. `order` has the names of the tensors in its vector."""
    shapes = dict(zip(schema.names, map(torch.Size, schema.shapes), strict=True))
    parts = torch.split(found.tensors[VECTOR], [shapes[name].numel() for name in order])
    tensors = {name: part.view(shapes[name]) for name, part in zip(order, parts, strict=True)}
    return StoredModel(tensors=tensors, schema_hash=found.schema_hash, spec={}, record=record)


def export_model(
    learner_dir: Path,
    flat: FlatState,
    plan: RunPlan,
    rank: int,
    counters: Counters,
    *,
    weight: float = 1.0,
    frozen: Reference | None = None,
    kept: Reference | None = None,
) -> Path:
    """Write a learner's `final/model.safetensors` and `final/model.json`, each atomically.

    Args:
        weight: the learner's weight in the average of all models; differs from 1 only with push-sum.
        frozen: the tensors to leave out.
        kept: the frozen tensors that are as they were at the learner's start.

    Raises:
        OSError: the write failed.
    """
    record = make_record(plan, rank, counters, weight) | ({_KEPT: kept.to_json()} if kept and kept != frozen else {})
    model = StoredModel.create(flat.schema, flat.tensors(), record, frozen)
    return save_with_record(learner_dir / names.FINAL_DIRECTORY, model, plan.spec)


def save_with_record(directory: Path, model: StoredModel, spec: RunSpec) -> Path:
    """Write `model.safetensors` and the human-readable `model.json` into `directory`, each atomically."""
    path = save_model(directory / names.MODEL_FILE, model, spec)
    text = json.dumps({"schema": model.schema_hash, **model.record}, indent=2) + "\n"
    atomic.replace(directory / names.MODEL_RECORD_FILE, text.encode())
    return path


def save_model(path: Path, model: StoredModel, spec: RunSpec) -> Path:
    """Write a model file atomically, creating its folder. It gets `spec`, and leaves out the `omitted` tensors."""
    path.parent.mkdir(parents=True, exist_ok=True)
    atomic.replace(path, _serialise(model, spec))
    return path


def read_whole(path: Path, spec: RunSpec) -> bytes:
    """Return the content of a run's model file, with its frozen weights. Raises: OSError, CheckpointError."""
    if model_card.FROZEN_WEIGHTS not in (model_card.read_metadata(path) or {}):
        return path.read_bytes()
    return _serialise(replace(load_model(path), omitted=None), spec)


def _serialise(model: StoredModel, spec: RunSpec) -> bytes:
    tensors, description = model.tensors, model.description or ModelDescription()
    is_newest = model.record.get(FALLBACK) or ALGORITHMS[spec.algorithm].learns_model
    metadata = {
        "format": NEWEST_FORMAT if is_newest else FORMAT,
        "schema": model.schema_hash,
        "spec": json.dumps(without_secrets(spec)),
        "record": json.dumps(model.record),
        "conventions": json.dumps(spec.environment.conventions),
        "network": json.dumps(dict(description.network)),
        "actionBounds": json.dumps(_serialise_bounds(description)),
        "observations": json.dumps(description.observations),
        "actions": json.dumps(description.actions),
        "spaces": json.dumps(description.spaces),
    }
    if (frozen := model.omitted) is not None:
        metadata[model_card.FROZEN_WEIGHTS] = frozen.to_json()
        tensors = {name: tensor for name, tensor in tensors.items() if name not in frozen.spans}
    return safetensors.torch.save(files.to_serialisable(tensors), metadata=metadata)


def _serialise_bounds(description: ModelDescription) -> dict[str, list[float | None]] | None:
    if description.action_low is None or description.action_high is None:
        return None
    sides = {"low": description.action_low, "high": description.action_high}
    return {side: [float(bound) if math.isfinite(bound) else None for bound in sides[side]] for side in sides}


def without_secrets(spec: RunSpec) -> dict[str, Any]:
    """Return the spec as JSON without `worker.env`, init containers and credentials, since models get shared."""
    worker: Any = {"env": True, "pod_template": {"spec": {"init_containers"}}}
    return dict(hide_credentials(spec.model_dump(mode="json", by_alias=True, exclude={"worker": worker})))


def load_model(path: Path, schema: Schema | None = None, built: Source = dict) -> StoredModel:
    """Read a model with its frozen weights, and check its tensors against `schema` if that is given.

    Raises:
        CheckpointError: as `read_model` and `StoredModel.complete`, or it has another schema.
    """
    model = read_model(path).complete(path, built)
    if schema is not None and (difference := schema.describe_mismatch(model.tensors)):
        raise CheckpointError(f"{path} is of another network: {difference}")
    if schema is not None and (description := model.description) is not None:
        check_vocabularies(path, description.observations, schema.description.observations)
    return model


def read_model(path: Path) -> StoredModel:
    """Read a model file alone, without the frozen weights that it may leave out.

    Raises:
        CheckpointError: it is missing or damaged, is not the model of the card.json beside it, or holds non-finite
            values.
    """
    try:
        content = path.read_bytes()  # safetensors cannot open paths that are not UTF-8
        tensors = safetensors.torch.load(content)
        metadata = migrate(safe_json.mapping(model_card.read_header(io.BytesIO(content)), model_card.METADATA), path)
        description = _parse_description(metadata)
        spec, record = (json.loads(metadata.get(key, "{}")) for key in ("spec", "record"))
        omitted = Reference.from_json(text) if (text := metadata.get(model_card.FROZEN_WEIGHTS)) else None
        frozen = Reference.from_json(text) if (text := safe_json.text(record, _KEPT)) else omitted
    except OSError as error:
        raise CheckpointError(f"cannot read the model {path}: {error.strerror or error}") from error
    except (safetensors.SafetensorError, KeyError, TypeError, ValueError, OverflowError, RuntimeError) as error:
        raise CheckpointError(f"{path} is truncated or not a model file: {error}") from error
    if (card := model_card.read_card_of(path)) and (
        mismatch := model_card.describe_mismatch(card, hashlib.sha256(content).hexdigest())
    ):
        raise CheckpointError(
            f"{path} {mismatch}; restore it, or remove {names.CARD_FILE} if you changed it on purpose"
        )
    if (name := files.find_non_finite(tensors)) is not None:
        raise CheckpointError(f"{path} holds values that are not finite numbers, in {name} ({tensors[name].dtype})")
    spec, record = (part if isinstance(part, dict) else {} for part in (spec, record))
    return StoredModel(
        tensors=tensors,
        schema_hash=metadata.get("schema", ""),
        spec=spec,
        record=record,
        conventions=int(metadata["conventions"]),
        description=description,
        omitted=omitted,
        frozen=frozen,
    )


def migrate(metadata: Mapping[str, str], path: Path) -> dict[str, str]:
    """Return the metadata of any release's model with today's keys.

    Raises: CheckpointError if it is no model, or a newer release's; KeyError or ValueError if it is damaged.
    """
    name = metadata.get("format", "")
    if not name.startswith("gala-model/"):
        raise CheckpointError(f"{path} is not a model that GALA wrote; a run can start from it with policy.pretrained")
    if name not in (*(f"gala-model/{version}" for version in range(1, VERSION + 1)), NEWEST_FORMAT):
        raise CheckpointError(f"{path} is of format {name}, this GALA reads up to {NEWEST_FORMAT}; upgrade it")
    added = {"observations": "null", "actions": "null"}
    if name == "gala-model/1":
        added |= {"conventions": str(conventions.ORIGINAL), "network": "null"}
    found = added | dict(metadata)
    if not conventions.ORIGINAL <= (version := int(found["conventions"])) <= conventions.LATEST:
        known = f"{conventions.ORIGINAL} to {conventions.LATEST}"
        raise CheckpointError(f"{path} has conventions {version}, this GALA knows {known}; upgrade it")
    return found


def read_conventions(path: Path) -> int | None:
    """Return a model's conventions from its header alone; None if it is unusable, which `load_model` explains."""
    with suppress(CheckpointError, AttributeError, KeyError, ValueError):
        return int(migrate(model_card.read_metadata(path) or {}, path)["conventions"])
    return None


def read_key_order(path: Path) -> conventions.KeyOrder | None:
    """Likewise return the order of a model's Dict keys."""
    with suppress(CheckpointError, AttributeError, KeyError, TypeError, ValueError, OverflowError):
        if description := _parse_description(migrate(model_card.read_metadata(path) or {}, path)):
            return description.key_order
    return None


def _parse_description(metadata: Mapping[str, str]) -> ModelDescription | None:
    if (network := safe_json.json_object(metadata["network"])) is None:
        return None
    observations, actions = (safe_json.items(json.loads(metadata[key])) or None for key in ("observations", "actions"))
    spaces = json.loads(metadata.get("spaces", "null"))
    description = ModelDescription(network=network, observations=observations, actions=actions, spaces=spaces)
    if (bounds := json.loads(metadata["actionBounds"])) is None:
        return description
    return replace(
        description,
        action_low=tuple(-math.inf if bound is None else float(bound) for bound in bounds["low"]),
        action_high=tuple(math.inf if bound is None else float(bound) for bound in bounds["high"]),
    )


def load_pretrained(
    path: str,
    flat: FlatState,
    spec: RunSpec,
    build: Callable[[int], Mapping[str, Tensor]] = lambda seed: {},
) -> None:
    """Load the parameters and observation statistics of a trained model, or a user's own weights, into `flat`.

    Args:
        spec: that of the new run.
        build: returns a new policy's tensors for a seed. The model's seed may give frozen weights that it leaves out.

    Raises:
        UsageError: the model is unreadable or belongs to a different network, or has other action bounds.
    """
    try:
        metadata = model_card.read_metadata(Path(path))
        if metadata is None and path.endswith(_PICKLE_SUFFIXES):
            raise CheckpointError(
                f"{path} is not a readable safetensors file; write the weights with "
                'safetensors.torch.save_file(network.state_dict(), "weights.safetensors")'
            )
        if metadata is not None and not str(metadata.get("format")).startswith("gala-model/"):
            _load_own_weights(path, flat, spec.policy)
            return
        try:
            model = load_model(Path(path), flat.schema, flat.tensors)
        except CheckpointError:
            trained = read_model(Path(path)).spec
            seed, algorithm = safe_json.count(trained, "seed") or 0, safe_json.text(trained, "algorithm")
            was, now = ALGORITHMS.get(algorithm, UNKNOWN), ALGORITHMS[spec.algorithm]
            if (was.soft_policy, was.learns_model) != (now.soft_policy, now.learns_model):
                raise CheckpointError(
                    f"{path} was trained by {algorithm}, whose network is not that of {spec.algorithm}; use the same "
                    "algorithm, or train without pretrained"
                ) from None
            was_normalised = safe_json.at(trained, "policy", "normalizeImages")
            if was_normalised is (not spec.policy.normalize_images):
                raise CheckpointError(
                    f"{path} was trained {'with' if was_normalised else 'without'} normalised images; set "
                    f"spec.policy.normalizeImages: {json.dumps(was_normalised)}"
                ) from None
            model = load_model(Path(path), flat.schema, lambda: build(seed))
        # The tensors do not reveal the activation. Models whose spec does not name one use tanh.
        activation = spec.policy.activation
        if (other := safe_json.text(model.spec, "policy", "activation") or "tanh") != activation:
            raise CheckpointError(f"{path} is of another network: activation is {other} there and {activation} here")
        there, here = model.description, flat.schema.description
        if there is None and here.action_low is not None:
            there = original_bounds.find_bounds(safe_json.mapping(model.spec, "environment"), spec.environment)
        check_correction(path, model, here)
        if there is not None:
            check_action_bounds(path, there, here)
        flat.load(model.tensors)
    except CheckpointError as error:
        raise UsageError(f"spec.policy.pretrained: {error}") from error


def _load_own_weights(path: str, flat: FlatState, policy: Policy) -> None:
    try:
        tensors = safetensors.torch.load(Path(path).read_bytes())
    except (OSError, safetensors.SafetensorError, KeyError, ValueError, RuntimeError) as error:
        raise CheckpointError(f"{path} is truncated or not a model file: {error}") from error
    try:
        load_weights(dict(sorted(tensors.items())), flat, policy)
    except ValueError as error:
        raise CheckpointError(f"{path} {error}") from error


def check_correction(path: str, model: StoredModel, here: ModelDescription) -> None:
    """Refuse a correction of a controller for other action bounds or another reach. Raises: CheckpointError."""
    there = model.description
    if there is None or safe_json.at(model.spec, "environment", "controller", "correction") is not True:
        return
    # The environment's action bounds are those of the controller's action, and the policy's own are the reach.
    bounds = [
        it.get("bounds") for each in (there, here) for it in each.observations or () if it.get("key") == ACTION_KEY
    ]
    if len(set(bounds)) > 1:
        raise CheckpointError(
            f"{path} corrects a controller within other action bounds than this environment has, so it would act "
            "differently; give the environment the bounds and wrappers of the training"
        )
    trained, given = (f"{max(each.action_high or [0]):.6g}" for each in (there, here))
    if len(bounds) == 2 and trained != given:
        raise CheckpointError(
            f"{path} was trained with spec.environment.controller.reach {trained}, and would act differently with "
            f"{given}; set it to {trained}, or train without pretrained"
        )


def check_action_bounds(path: str, there: ModelDescription, here: ModelDescription) -> None:
    """Refuse a model that was trained with other action bounds: its outputs are on the scale of those bounds.

    Raises:
        CheckpointError: the bounds differ.
    """
    if there.action_low is None or here.action_low is None:
        return
    old, new = (torch.tensor([each.action_low, each.action_high], dtype=torch.float32) for each in (there, here))
    if old.shape == new.shape and torch.equal(old, new):
        return
    first = int((old != new).any(dim=0).nonzero()[0]) if old.shape == new.shape else 0
    start = first if first >= MAX_SHOWN_BOUNDS else 0
    raise CheckpointError(
        f"{path} was trained with the action bounds {_format_bounds(old, start)}, and this environment has"
        f" {_format_bounds(new, start)}, so the model would act differently; give the environment the model's bounds,"
        " or train without pretrained"
    )


def _format_bounds(bounds: Tensor, start: int) -> str:
    """Format `[2, N]` bounds as `[-1, -1] to [1, 1]`, showing a few dimensions from `start`."""
    stop = start + MAX_SHOWN_BOUNDS
    before, after = "..., " if start else "", ", ..." if stop < bounds.shape[1] else ""
    sides = (", ".join(f"{bound:.7g}" for bound in side[start:stop]) for side in bounds.tolist())
    return " to ".join(f"[{before}{side}{after}]" for side in sides)


def averaging_weight(record: Mapping[str, Any]) -> float:
    """Return the push-sum weight in a learner's record; 1.0 if it is missing or invalid."""
    weight = record.get("weight", 1.0)
    return float(weight) if isinstance(weight, int | float) and 0 < weight < MAX_WEIGHT else 1.0


def average(models: Sequence[Mapping[str, Tensor]], weights: Sequence[float] | None = None) -> dict[str, Tensor]:
    """Return the mean of every tensor, computed in float64 so that the order of the models does not matter.

    Integer tensors (counts) are taken from the first model. `weights` has one positive number for each model; this
    weighted mean is the one that push-sum preserves (Kempe et al. 2003, protocol Push-Sum).

    Raises:
        CheckpointError: the models' names or shapes differ.
    """
    first = models[0]
    for model in models[1:]:
        if {n: t.shape for n, t in model.items()} != {n: t.shape for n, t in first.items()}:
            raise CheckpointError("models of different shapes cannot be averaged")
    each = torch.tensor(weights or [1.0] * len(models), dtype=torch.float64)
    mean = {}
    for name, tensor in first.items():
        if tensor.is_floating_point() and not all(torch.equal(tensor, model[name]) for model in models[1:]):
            stacked = torch.stack([model[name].double() for model in models])
            mean[name] = (torch.tensordot(each, stacked, dims=1) / each.sum()).to(tensor.dtype)
        else:
            mean[name] = tensor.clone()
    return mean
