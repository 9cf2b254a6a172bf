"""The wait for a storage that is down."""

from unittest import mock

import pytest

from gala.storage.backend import errors
from gala.storage.backend.errors import StorageError, StorageRefusedError


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(errors, "backoff_seconds", lambda failures: 0)


def test_an_outage_is_outlasted_and_each_change_of_its_cause_is_reported():
    request, lines = mock.Mock(side_effect=[*map(StorageError, ("down", "down", "busy")), "content"]), []
    assert errors.retry(request, report=lines.append) == "content"
    assert lines == ["down; retrying", "busy; retrying"]


@pytest.mark.parametrize(("error", "is_stopping"), [(StorageError, True), (StorageRefusedError, False)])
def test_no_request_follows_a_stop_or_a_refusal(error, is_stopping):
    request = mock.Mock(side_effect=[error("cause"), "content"])
    with pytest.raises(error, match="cause"):
        errors.retry(request, should_stop=lambda: is_stopping)
    assert request.call_count == 1
