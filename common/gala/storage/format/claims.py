"""Claims: the record of which run a location belongs to, and of which writer may write to it.

    <run>/.gala/claims/000001.json, 000002.json, ...

A new writer creates the next claim with a conditional write, and the highest is in force. A claim never changes, except
that its writer raises its format.

Two runs are the same if their names and their immutable fields are, as when `gala run` resumes a folder. The uid cannot
decide that, because Kubernetes gives a new one to a run that comes from a laptop.
"""

from __future__ import annotations

import json
import re
from dataclasses import dataclass
from typing import Any, Final

from gala import early_end, names
from gala.errors import SpecError
from gala.formats import conventions
from gala.spec import GalaRun, RunSpec, add_name_suffix, immutable_fields, parse
from gala.spec.checks.changes import changed_immutable_fields, suggest_pretrained
from gala.storage.backend.errors import StorageRefusedError
from gala.storage.backend.store import Store
from gala.storage.format import layout
from gala.storage.format.listing import RunFiles
from gala.support import safe_json

FORMAT: Final = 2
"""Format version of a claim and of the run's layout. In 1, every file is at its own path; 2 adds `sessions` and
`versions`. A release refuses to write to a run of a later format."""
CLAIMS: Final = ".gala/claims"
DEPLOYMENT_FIELDS: Final = ("spec.gossip.tls", "spec.worker.learnersPerPod", "spec.storage.uri")
"""Fields that cannot change in a GalaRun, but may when a stored run moves to another launcher."""

_PATH: Final = re.compile(rf"{re.escape(CLAIMS)}/(\d{{6,9}})\.json")


@dataclass(frozen=True, kw_only=True, slots=True)
class Claim:
    """One writer's turn at a stored run."""

    generation: int
    """1, 2, 3, ..."""
    writer: str
    """A GalaRun's uid, or an identifier of a local run folder."""
    uids: tuple[str, ...]
    """The uids that the run has had, the present one last."""
    conventions: int
    """The conventions that the run started with; see `gala.formats.conventions`."""
    spec: RunSpec
    """The immutable fields are the run's; others may be defaults."""
    format: int = FORMAT

    def to_json(self) -> bytes:
        sections = {path.partition(".")[0] for path in immutable_fields()}
        spec = _wrap_spec(self.spec).document()["spec"]
        document = {
            "format": self.format,
            "writer": self.writer,
            "uids": self.uids,
            "conventions": self.conventions,
            "spec": {key: value for key, value in spec.items() if key in sections | {"learners", "totalSteps"}},
        }
        return (json.dumps(document, indent=2) + "\n").encode()


def claim_path(generation: int) -> str:
    return f"{CLAIMS}/{generation:06d}.json"


def read_claim(store: Store) -> Claim | None:
    """Return the claim in force; None if no run has written here.

    Raises: StorageError; StorageRefusedError, also if the claim is damaged or from a newer version of GALA.
    """
    generation = max((int(match[1]) for path in store.list(CLAIMS) if (match := _PATH.fullmatch(path))), default=0)
    if not generation:
        return None
    where = f"{store.uri}/{claim_path(generation)}"
    document = read_json(store, claim_path(generation))
    version, started = (safe_json.count(document, key) or 0 for key in ("format", "conventions"))
    if version > FORMAT or started > conventions.LATEST:
        raise StorageRefusedError(f"{where} was written by a newer version of GALA; upgrade GALA")
    uids = tuple(map(str, document["uids"])) if isinstance(document.get("uids"), list) else ()
    spec = _parse_spec(document.get("spec"))
    if not (version and started and uids) or spec is None:
        raise StorageRefusedError(f"{where} is damaged; restore it, or use another name for the run")
    return Claim(
        generation=generation,
        writer=safe_json.text(document, "writer"),
        uids=uids,
        conventions=started,
        spec=spec,
        format=version,
    )


def list_differences(claim: Claim, spec: RunSpec) -> list[str]:
    """Return the fields that make `spec` a different run from the claim's."""
    changed = changed_immutable_fields(_wrap_spec(claim.spec), _wrap_spec(spec))
    return [path for path in changed if path not in DEPLOYMENT_FIELDS]


def check_takeover(store: Store, claim: Claim | None, name: str, spec: RunSpec) -> bool:
    """Return whether a new writer resumes the stored run. If not, there is nothing here that it could overwrite.

    Raises: StorageRefusedError if the location holds a different run, a finished one, or files that are no run's.
    """
    paths = [path for path in RunFiles(store).files if not layout.is_bundle(path)]
    if claim is None and paths:
        raise StorageRefusedError(f"{store.uri} has files that no run has stored there; {suggest_other_name(name)}")
    if claim is None or not layout.has_results(paths):
        return False
    if differences := list_differences(claim, spec):
        raise StorageRefusedError(
            f"{store.uri} holds a different run (it differs in {', '.join(differences)}); {suggest_other_name(name)}; "
            f"{suggest_pretrained(store.uri)}"
        )
    _refuse_finished(store, name, spec)
    return True


def suggest_other_name(name: str) -> str:
    """Return the remedy for a location that is taken."""
    return (
        f"use another name, such as {add_name_suffix(name, '2')}, or delete the stored files and checkpoints yourself"
    )


def _refuse_finished(store: Store, name: str, spec: RunSpec) -> None:
    if read_json(store, names.RUN_FILE).get("state") != "finished":
        return
    plan = read_json(store, names.PLAN_FILE)
    steps = safe_json.count(plan, "spec", "totalSteps") or 0
    before, after = safe_json.mapping(plan, "spec"), spec.model_dump(mode="json", by_alias=True)
    limits = early_end.list_limits(before) if plan.get("endsAtSteps") is not None else []
    if spec.total_steps > steps or (limits and early_end.lifts_a_limit(before, after)):
        return
    raise StorageRefusedError(
        f"{store.uri} holds a finished run; to continue its training, raise "
        f"{'or remove ' + ' or '.join(limits) if limits else f'spec.totalSteps above {steps}'}; "
        f"for a new run, {suggest_other_name(name)}"
    )


def read_json(store: Store | RunFiles, path: str) -> dict[str, Any]:
    """Return a stored JSON object; empty if it is missing or damaged. Raises: StorageError."""
    return safe_json.json_object(store.read(path) or b"") or {}


def _parse_spec(spec: object) -> RunSpec | None:
    """Parse a stored spec, so that fields added by a later version of GALA get their defaults."""
    try:
        return parse(names.wrap_spec("stored", spec), unknown="ignore").spec
    except SpecError:
        return None


def _wrap_spec(spec: RunSpec) -> GalaRun:
    minimal = {"environment": {"id": "CartPole-v1"}, "totalSteps": 1}
    return parse(names.wrap_spec("stored", minimal)).model_copy(update={"spec": spec})
