"""Object storage for runs: `<uri>/<name>/` has the layout of a local run folder.

A writer calls `acquire`, which checks the storage and the run's identity and returns the `Lease`; then `restore`; and
then keeps a `Mirror` running. A reader calls `download_run` or `download_model` and needs no lease.

All calls block and are thread-safe. obstore is imported by the first request.
"""

from gala.storage.claims import Claim, read_claim
from gala.storage.download import download_model, download_run, restore
from gala.storage.errors import DeleteDeniedError, LeaseLostError, StorageError, StorageRefusedError, retry
from gala.storage.lease import Lease, LeaseTimes, acquire
from gala.storage.mirror import Mirror, MirrorIntervals, MirrorStatus
from gala.storage.reading import copy_for_evaluation, copy_for_loading, copy_for_report
from gala.storage.store import Store, StoredFile, open_store
from gala.storage.uri import is_uri, run_uri

__all__ = [
    "Claim",
    "DeleteDeniedError",
    "Lease",
    "LeaseLostError",
    "LeaseTimes",
    "Mirror",
    "MirrorIntervals",
    "MirrorStatus",
    "StorageError",
    "StorageRefusedError",
    "Store",
    "StoredFile",
    "acquire",
    "copy_for_evaluation",
    "copy_for_loading",
    "copy_for_report",
    "download_model",
    "download_run",
    "is_uri",
    "open_store",
    "read_claim",
    "restore",
    "retry",
    "run_uri",
]
