"""The identity of a stored run, and its single writer."""

import json
import os
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from gala import storage
from gala.errors import SupersededError
from gala.storage.backend.conditional import ConditionalStore
from stored_runs import take_lease, wait_for

NEVER_RENEWED = storage.LeaseTimes(renew=3600)
QUICK = storage.LeaseTimes(renew=0.02, poll=0.02)


@pytest.fixture
def uri(tmp_path):
    return f"file://{tmp_path}/pole"


def store_run(uri, state="stopped", plan=None, **options):
    with take_lease(uri, **options) as lease:
        lease.store.write("learner-0/metrics.jsonl", b"{}\n")
        lease.store.write("run.json", json.dumps({"state": state}).encode())
        lease.store.write("plan.json", json.dumps(plan or {"spec": {"totalSteps": 1000}}).encode())


def age_heartbeats(tmp_path, seconds):
    for heartbeat in (tmp_path / "pole/.gala").glob("*s/**/[01]*"):
        os.utime(heartbeat, (0, heartbeat.stat().st_mtime - seconds))


def test_the_pods_of_a_run_start_together_and_keep_a_second_writer_out(bucket_uri):
    def start(rank):
        times = storage.LeaseTimes(renew=0.5)
        lease = storage.retry(lambda: take_lease(bucket_uri, member=f"learner-{rank}", times=times))
        lease.store.write(f"learner-{rank}/metrics.jsonl", b"{}\n")
        return lease

    with ThreadPoolExecutor(3) as pool:
        leases = list(pool.map(start, range(3)))
    assert {lease.claim.generation for lease in leases} == {1}
    for lease in leases[1:]:
        lease.release()
    with pytest.raises(storage.StorageRefusedError, match=r"another live run.*pole-2"):
        take_lease(bucket_uri, "second", times=QUICK)
    leases[0].renew()

    leases[0].release()
    waits = []
    with take_lease(bucket_uri, "second", report=waits.append) as lease:
        assert (lease.uids, waits) == (("first", "second"), [])


def test_a_replacement_joins_its_killed_predecessor_at_once(uri):
    waits = []
    with take_lease(uri, times=NEVER_RENEWED), take_lease(uri, report=waits.append) as replacement:
        assert (replacement.claim.generation, waits) == (1, [])


def test_a_silent_writer_is_waited_for_and_then_cannot_write(uri, tmp_path):
    waits = []

    def let_expire(message):
        waits.append(message)
        age_heartbeats(tmp_path, 361)

    with (
        take_lease(uri, times=NEVER_RENEWED) as silent,
        take_lease(uri, "second", times=QUICK, report=let_expire) as new,
    ):
        assert len(waits) == 1
        with pytest.raises(SupersededError, match="another writer took over"):
            silent.confirm()
        assert silent.loss
        new.renew()


def test_a_takeover_just_after_the_claim_was_read_is_reported_as_another_writer(uri, monkeypatch):
    with take_lease(uri, times=NEVER_RENEWED) as paused, monkeypatch.context() as patches:

        def pause(prefix):
            patches.undo()
            take_lease(uri, "second", times=storage.LeaseTimes(expiry=0)).release()
            return paused.store.list(prefix)

        patches.setattr(paused.store, "list", pause)
        with pytest.raises(SupersededError, match="another writer"):
            paused.confirm()


def test_a_writer_beats_only_when_asked_and_a_silent_one_is_given_up_soon_after(uri, tmp_path):
    with take_lease(uri, times=NEVER_RENEWED) as lease:
        age_heartbeats(tmp_path, 100)
        before = lease.store.stat(lease.session.heartbeat)
        lease.renew()
        assert lease.store.stat(lease.session.heartbeat) == before
        with pytest.raises(storage.StorageRefusedError, match="another live run"):
            take_lease(uri, "second", times=QUICK, report=lambda _: lease.renew())
        take_lease(uri, "second", times=storage.LeaseTimes(expiry=0.1, poll=0.02)).release()


def test_a_claim_of_format_1_is_raised_in_place(uri, tmp_path):
    store_run(uri)
    claim = tmp_path / "pole/.gala/claims/000001.json"
    claim.write_text(json.dumps(json.loads(claim.read_text()) | {"format": 1}))
    with take_lease(uri) as lease:
        assert (lease.claim.generation, json.loads(claim.read_text())["format"]) == (1, 2)


def test_a_server_that_ignores_if_match_is_named_and_still_used(s3, monkeypatch):
    warnings = []
    take_lease(s3.uri, report=warnings.append).release()
    assert warnings == []
    monkeypatch.setattr(ConditionalStore, "_put_if", lambda *_: True)
    with take_lease(s3.uri, report=warnings.append) as lease:
        lease.replace("run.json", b"{}")
    assert (["If-Match" in each for each in warnings], lease.store.read("run.json")) == ([True], b"{}")


def test_an_idle_writer_notices_a_takeover(uri):
    with take_lease(uri, times=QUICK) as lease:
        lease.store.write(".gala/claims/000002.json", b"{}")
        wait_for(lambda: lease.loss)
    with pytest.raises(SupersededError):
        lease.check()


def test_a_clock_that_is_ahead_does_not_expire_a_lease(uri, monkeypatch):
    def stop(message):
        raise TimeoutError(message)

    with take_lease(uri, times=NEVER_RENEWED):
        tomorrow = time.time() + 86_400
        monkeypatch.setattr(time, "time", lambda: tomorrow)
        with pytest.raises(TimeoutError, match="has had another writer; waiting up to"):
            take_lease(uri, "second", report=stop)


@pytest.mark.parametrize("fields", [{"seed": 7}, {"environment": {"id": "Acrobot-v1"}}, {"algorithm": "GALA-PPO"}])
@pytest.mark.parametrize("writer", ["first", "second"])
def test_a_different_run_is_refused_and_changes_nothing(uri, fields, writer):
    store_run(uri)
    before = storage.open_store(uri).list()
    with pytest.raises(storage.StorageRefusedError, match=f"different run.*spec.{next(iter(fields))}.*pole-2"):
        take_lease(uri, writer, fields=fields)
    assert storage.open_store(uri).list() == before


def test_a_run_moves_with_more_learners_in_shared_pods_and_keeps_its_conventions(uri):
    store_run(uri, conventions=1)
    with take_lease(uri, "cluster", fields={"learners": 8, "worker": {"learnersPerPod": 4}}) as lease:
        assert (lease.claim.conventions, lease.uids) == (1, ("first", "cluster"))


def test_a_run_that_failed_at_its_start_gives_way_to_its_correction(uri):
    with take_lease(uri, fields={"environment": {"id": "CartPol-v1"}}) as lease:
        lease.store.write("learner-0/log.txt", b"unknown environment\n")
        lease.store.write("plan.json", b"{}")
    with take_lease(uri, "second") as lease:
        assert lease.uids == ("second",)


def test_a_finished_run_continues_only_with_more_steps(uri):
    store_run(uri, "finished")
    take_lease(uri, member="results").release()
    with pytest.raises(storage.StorageRefusedError, match=r"finished run.*spec.totalSteps above 1000"):
        take_lease(uri, "second")
    take_lease(uri, "second", fields={"totalSteps": 1001}).release()


def test_a_run_that_reached_its_score_continues_with_a_higher_one(uri):
    store_run(uri, "finished", {"spec": {"totalSteps": 1000, "evaluation": {"stopAtReturn": 9}}, "endsAtSteps": 500})
    with pytest.raises(storage.StorageRefusedError, match=r"finished run.*stopAtReturn"):
        take_lease(uri, "second", fields={"evaluation": {"stopAtReturn": 9, "everySteps": 100}})
    take_lease(uri, "second", fields={"evaluation": {"stopAtReturn": 10, "everySteps": 100}}).release()


def test_files_of_no_run_are_refused_but_a_code_bundle_is_not(uri):
    storage.open_store(uri).write("code/abc.tar.gz", b"")
    storage.open_store(uri).write("thesis.txt", b"")
    with pytest.raises(storage.StorageRefusedError, match="files that no run has stored"):
        take_lease(uri)
    storage.open_store(uri).delete("thesis.txt")
    take_lease(uri).release()


@pytest.mark.parametrize(("content", "expected"), [(b"{", "is damaged"), (b'{"format": 3}', "upgrade GALA")])
def test_an_unreadable_claim_is_refused(uri, content, expected):
    storage.open_store(uri).write(".gala/claims/000001.json", content)
    with pytest.raises(storage.StorageRefusedError, match=expected):
        take_lease(uri)


def test_a_writer_stops_if_its_deleted_location_was_given_to_another_run(uri, tmp_path):
    with take_lease(uri, times=NEVER_RENEWED) as first:
        (tmp_path / "pole").rename(tmp_path / "deleted")
        with take_lease(uri, "second"), pytest.raises(SupersededError):
            first.confirm()
