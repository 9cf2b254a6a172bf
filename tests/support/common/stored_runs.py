"""Run folders and leases for the tests of `gala.storage`."""

import contextlib
import hashlib
import json
import time

from gala import names, spec, storage

QUICK = storage.MirrorIntervals(scan=0.02, growing=0.0, backoff=0.1)


def make_spec(**fields):
    fields = {"algorithm": "GALA-A2C", "learners": 4, "environment": {"id": "CartPole-v1"}, "totalSteps": 1000} | fields
    document = {"apiVersion": names.API_VERSION, "kind": names.KIND, "metadata": {"name": "pole"}, "spec": fields}
    return spec.parse(document).spec


def take_lease(uri, writer="first", *, member="learner-0", fields=None, conventions=2, **options):
    store = storage.open_store(uri)
    run = make_spec(**fields or {}).with_conventions(conventions)
    return storage.acquire(store, name="pole", spec=run, uid=writer, writer=writer, member=member, **options)


def write_checkpoint(learner_dir, steps, tensors=b"tensors"):
    """Write a checkpoint as a learner does: under a hidden name, which is then renamed."""
    target = learner_dir / names.CHECKPOINTS_DIRECTORY / names.checkpoint_directory(steps)
    partial = target.with_name(".partial")
    partial.mkdir(parents=True)
    (partial / names.CHECKPOINT_TENSORS_FILE).write_bytes(tensors)
    (partial / names.CHECKPOINT_RECORD_FILE).write_text(
        json.dumps({"steps": steps, "tensors": {"sha256": hashlib.sha256(tensors).hexdigest()}})
    )
    if target.exists():
        target.rename(target.with_name(f".old-{time.monotonic_ns()}"))
    return partial.rename(target)


def mirror_of(lease, folder, **options):
    options = {"prefix": "learner-0", "keep": 2, "intervals": QUICK} | options
    return contextlib.closing(storage.Mirror(lease, folder, **options))


def store_folder(lease, folder, *, finish=False, **options):
    with mirror_of(lease, folder, **options) as mirror:
        assert mirror.flush(with_copies=finish)


def list_run_files(store):
    return sorted(storage.RunFiles(store).files)


def read_run_file(store, path):
    """Return a file as GALA's readers see it; None if there is none."""
    return storage.RunFiles(store).read(path)


def read_run_files(uri):
    stored = storage.RunFiles(storage.open_store(uri))
    return {path: stored.read(path) for path in list(stored.files)}


def wait_for(condition):
    """Poll until `condition` holds; the test's timeout ends a wait in vain."""
    while not condition():
        time.sleep(0.01)
