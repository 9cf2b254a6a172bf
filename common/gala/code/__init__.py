"""The user's files and pip requirements (`spec.code`), on their way from a folder to the learners.

`packing` chooses the files, with `selection`, `ignore_rules` and `modules`, and `bundle` packs them. `activation` makes
a bundle and its `requirements` usable: in a pod, in `gala run`, and when a stored run is evaluated. `pip_log` tells
an outage of the package index from a mistake.
"""

from gala.code.activation import ENV_DIRECTORY, ENV_PACKAGES, LocalCode, list_own_import_path, prepare_local, select
from gala.code.bundle import Bundle
from gala.code.packing import pack_run

__all__ = [
    "ENV_DIRECTORY",
    "ENV_PACKAGES",
    "Bundle",
    "LocalCode",
    "list_own_import_path",
    "pack_run",
    "prepare_local",
    "select",
]
