"""Requests for the /status of other learners."""

import json

from canned_server import redirect_away, serve
from gala.plan import Address, plan
from gala.spec import parse
from gala.support.http_client import MAX_STATUS_BYTES
from gala_worker.storage.peers import read_statuses


def test_only_a_direct_and_bounded_answer_from_this_run_is_a_status():
    spec = {"environment": {"id": "CartPole-v1"}, "learners": 4}
    run = parse({"apiVersion": "gala.dev/v1alpha1", "kind": "GalaRun", "metadata": {"name": "a"}, "spec": spec})
    status = json.dumps({"uid": "ours"}).encode()
    with (
        serve(status) as ours,
        serve(b'{"uid": "theirs"}') as theirs,
        serve(status + b" " * MAX_STATUS_BYTES) as large,
        redirect_away() as redirecting,
    ):
        addresses = [ours.address, theirs.address, large.address, redirecting]
        made = plan(run, uid="ours", address=lambda rank: Address(gossip="", http=addresses[rank]))
        assert read_statuses(made, made.ranks) == {0: {"uid": "ours"}}
