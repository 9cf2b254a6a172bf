"""Real learners report a ring that its limit in bytes starves."""

import pytest

from run_documents import lasting

pytestmark = pytest.mark.processes


def test_the_status_has_the_notice(live_run):
    environment = {"id": "CartPole-v1", "simulators": 1}
    gossip = {"maxBytesPerSecond": 100}
    run = live_run(lasting("starved", environment=environment, learners=2, gossip=gossip))
    run.until(lambda: "ByteLimitStarvesRing" in run.status(0).get("noticeKinds", ()), "the notice appears")
