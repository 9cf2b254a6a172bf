"""Object storage for runs: `<uri>/<name>/` holds the files of a run's folder.

A writer calls `acquire`, which checks the storage and the run's identity and returns the `Lease`; then `restore`; and
then keeps a `Mirror` running. A reader calls `download_run` or `download_model`, or lists `RunFiles`, without a
lease. Only the files of `layout.is_public` are always at their own paths; for the others, see `copying`.

All calls block and are thread-safe. obstore is imported by the first request.
"""

from gala.storage.backend.errors import DeleteDeniedError, StorageError, StorageRefusedError, retry
from gala.storage.backend.store import Store, open_store
from gala.storage.backend.uri import is_uri, run_uri
from gala.storage.format.claims import Claim, read_claim, read_json
from gala.storage.format.listing import RunFiles
from gala.storage.reader.download import download_model, download_run
from gala.storage.reader.reading import copy_for_evaluation, copy_for_loading, copy_for_report
from gala.storage.writer.copying import copy_to_own_paths
from gala.storage.writer.lease import Lease, LeaseTimes, acquire
from gala.storage.writer.mirror import Mirror, MirrorIntervals
from gala.storage.writer.restoring import restore

__all__ = [
    "Claim",
    "DeleteDeniedError",
    "Lease",
    "LeaseTimes",
    "Mirror",
    "MirrorIntervals",
    "RunFiles",
    "StorageError",
    "StorageRefusedError",
    "Store",
    "acquire",
    "copy_for_evaluation",
    "copy_for_loading",
    "copy_for_report",
    "copy_to_own_paths",
    "download_model",
    "download_run",
    "is_uri",
    "open_store",
    "read_claim",
    "read_json",
    "restore",
    "retry",
    "run_uri",
]
