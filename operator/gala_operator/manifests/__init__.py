"""Pure functions that build the manifests of a run's Kubernetes objects."""

from gala_operator.manifests.children import build_children
from gala_operator.manifests.metadata import hash_common_fields, hash_immutable_fields, hash_plan
from gala_operator.manifests.pods import build_files_pod, build_learner_pod, build_results_pod, files_pod_name

__all__ = [
    "build_children",
    "build_files_pod",
    "build_learner_pod",
    "build_results_pod",
    "files_pod_name",
    "hash_common_fields",
    "hash_immutable_fields",
    "hash_plan",
]
