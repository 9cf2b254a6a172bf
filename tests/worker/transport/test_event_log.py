"""The event buffer and its rate-limited logging of refusals."""

from __future__ import annotations

import logging
import time
from concurrent.futures import ThreadPoolExecutor

from gala.support.rate_limited_log import LOG_INTERVAL_SECONDS
from gala_worker.transport.event_log import MAX_EVENTS, EventLog


def test_refusals_are_all_counted_but_logged_with_a_rate_limit(caplog):
    event_log = EventLog(logging.getLogger("test"))
    for now in (0.0, 1.0, LOG_INTERVAL_SECONDS + 1.0):
        event_log.record_refusal("WRONG_RUN", 3, "refused rank 3", now, direction="in")
    event_log.record_refusal("WRONG_RUN", 4, "refused rank 4", 1.0, direction="in")
    refused = [{"event": "refused", "peer": peer, "reason": "WRONG_RUN", "direction": "in"} for peer in (3, 3, 4)]
    assert event_log.drain() == refused
    assert event_log.drain() == []
    assert event_log.counts == {"WRONG_RUN": 4}
    assert [record.message for record in caplog.records] == ["refused rank 3", "refused rank 3", "refused rank 4"]


def test_no_refusal_is_lost_where_two_threads_refuse_at_once():
    class YieldingKind(str):
        """Lets the other thread run at each look-up, and so between reading a count and writing it."""

        __slots__ = ()

        def __hash__(self):
            time.sleep(0.001)
            return super().__hash__()

    event_log, kind = EventLog(logging.getLogger("test")), YieldingKind("WRONG_RUN")
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(lambda _: event_log.record_refusal(kind, 3, "refused", 0.0), range(40)))
    assert event_log.counts == {"WRONG_RUN": 40}


def test_a_full_event_log_drops_the_oldest_events():
    event_log = EventLog(logging.getLogger("test"))
    for number in range(MAX_EVENTS + 2):
        event_log.record("ring", number=number)
    assert [event["number"] for event in event_log.drain()] == list(range(2, MAX_EVENTS + 2))
