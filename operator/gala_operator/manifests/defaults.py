"""The administrator's defaults (the chart's `runDefaults`) and `spec.commonMetadata`, merged with a run's own values.

They are applied when an object is built, and are not part of the plan, so a change leaves existing pods alone.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from gala import names
from gala.spec.pod.worker import CheckpointVolume, PodTemplate, WorkerSettings
from gala.support.safe_json import mapping
from gala_operator.observed import RunObject
from gala_operator.settings import OperatorSettings

VOLUME_CHOICES: Final = (
    "name a class that works in spec.checkpoint.volume.storageClassName, create the run again with object storage"
    " in spec.storage.uri, or set spec.checkpoint.volume.ephemeral to true if its training may be lost with its pods"
)
"""The remedies for a run that gets no claims."""


def with_metadata(run: RunObject, settings: OperatorSettings) -> RunObject:
    """Return the run with all labels and annotations that its objects get."""
    common = mapping(run.document, "spec", "commonMetadata")
    if not (common or settings.run_defaults):
        return run
    default = ((settings.run_defaults and settings.run_defaults.pod_template) or PodTemplate()).metadata
    overrides = {key: value for key, value in run.own_labels.items() if key in default.labels}
    labels = {**default.labels, **overrides, **run.labels, **run.shared_labels, **mapping(common, "labels")}
    queue: dict[str, str] = {key: labels.pop(key) for key in names.INHERITED_LABELS if key in labels}
    annotations = {**default.annotations, **mapping(common, "annotations")}
    return replace(run, labels=queue, shared_labels=labels, shared_annotations=annotations)


def resolve_worker(worker: WorkerSettings, owner: RunObject, settings: OperatorSettings) -> WorkerSettings:
    """Return `spec.worker` with the defaults for the keys that it lacks, and with the run's shared annotations."""
    if not (owner.shared_annotations or settings.run_defaults):
        return worker
    default, own = settings.run_defaults or WorkerSettings(), worker.pod_template or PodTemplate()
    secrets = (*own.spec.image_pull_secrets, *(default.pod_template or own).spec.image_pull_secrets)
    pod = own.spec.model_copy(update={"image_pull_secrets": tuple(dict.fromkeys(secrets))})
    metadata = own.metadata.model_copy(update={"annotations": {**owner.shared_annotations, **own.metadata.annotations}})
    tolerated = {(each.key, each.effect) for each in worker.tolerations}
    added = (each for each in default.tolerations if not tolerated & {(each.key, each.effect), (each.key, None)})
    fields = {
        "node_selector": default.node_selector | worker.node_selector,
        "tolerations": (*worker.tolerations, *added),
        "priority_class_name": worker.priority_class_name or default.priority_class_name,
        "pod_template": own.model_copy(update={"metadata": metadata, "spec": pod}),
    }
    return worker.model_copy(update=fields)


def choose_storage_class(volume: CheckpointVolume, settings: OperatorSettings) -> str | None:
    """Return the class of a run's new claims; None for the cluster's default."""
    return (settings.default_storage_class or None) if volume.storage_class_name is None else volume.storage_class_name


def add_remedy(refusal: str) -> str:
    """Return the API server's message, with the remedy if a policy demands metadata, or a claim is refused."""
    if found := re.match(r'persistentvolumeclaims "\S+-\d+" is forbidden: (exceeded quota)?', refusal):
        free = "free quota (ended runs keep their claims until they are deleted), " if found[1] else ""
        resize = "set spec.checkpoint.volume.size, " if re.search(r"storage(=| usage)", refusal) else ""
        return f"{refusal}; {free}{resize}{VOLUME_CHOICES}"
    is_about_metadata = re.search(r"denied.*\b(label|annotation)", refusal, re.DOTALL)
    return f"{refusal}; spec.commonMetadata labels and annotates all objects of a run" if is_about_metadata else refusal
