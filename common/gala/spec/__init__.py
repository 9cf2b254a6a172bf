"""The GalaRun spec: models, defaults, bounds and validation. The top-level models are in `gala.spec.run`."""

from gala.spec.checks.admission import check_new_document, find_cluster_problems, find_local_references, validate
from gala.spec.checks.advice import list_warnings
from gala.spec.checks.changes import changed_common_fields, changed_immutable_fields, cluster_immutable_fields
from gala.spec.code import Bundle, Code
from gala.spec.environment import Controller, Environment
from gala.spec.evaluation import Evaluation, Limit
from gala.spec.gossip import Gossip, Topology
from gala.spec.hooks import Tracking
from gala.spec.learning import Hyperparameters
from gala.spec.policy import Policy, Trainer
from gala.spec.run import (
    OTHER_METADATA,
    GalaRun,
    Metadata,
    RunPolicy,
    RunSpec,
    add_name_suffix,
    immutable_fields,
    load,
    parse,
    with_generated_name,
)
from gala.spec.storage import Storage
from gala.spec.supervision import Supervision

__all__ = [
    "OTHER_METADATA",
    "Bundle",
    "Code",
    "Controller",
    "Environment",
    "Evaluation",
    "GalaRun",
    "Gossip",
    "Hyperparameters",
    "Limit",
    "Metadata",
    "Policy",
    "RunPolicy",
    "RunSpec",
    "Storage",
    "Supervision",
    "Topology",
    "Tracking",
    "Trainer",
    "add_name_suffix",
    "changed_common_fields",
    "changed_immutable_fields",
    "check_new_document",
    "cluster_immutable_fields",
    "find_cluster_problems",
    "find_local_references",
    "immutable_fields",
    "list_warnings",
    "load",
    "parse",
    "validate",
    "with_generated_name",
]
