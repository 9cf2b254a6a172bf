"""Entries that normalisation cannot bring to scale are named by position."""

import numpy as np
import pytest
import torch

from gala.errors import SimulatorError
from gala_worker.model.normalisation.observation_survey import MAX_ROWS_PER_BATCH, ROWS, ObservationSurvey

RANDOM = np.random.default_rng(1)
BITS, NORMAL, CONSTANT = RANDOM.integers(2, size=ROWS), RANDOM.normal(size=ROWS), np.ones(ROWS)
IS_MISSING = RANDOM.random(ROWS) < 0.3
LOST = {
    "tiny": (BITS * 1e-7, "has a standard deviation of 5e-08, below 1e-05; return it in a smaller unit"),
    "huge": ((1 + BITS) * 1e20, "reaches 2e+20"),
    "offset": (1e9 + BITS, "varies by 0.5 around 1e+09"),
    "sentinel": (np.where(IS_MISSING, 1e9, 20 + 20 * BITS), "is often 1e+09"),
}


def survey(*entries, is_sole_input=True):
    made = ObservationSurvey()
    made.is_sole_input = is_sole_input
    for batch in torch.from_numpy(np.stack(entries, 1)).repeat(2, 1).split(MAX_ROWS_PER_BATCH):
        made.add(batch)


@pytest.mark.parametrize(("entry", "problem"), LOST.values(), ids=LOST)
def test_an_environment_whose_only_varying_entry_is_lost_is_refused(entry, problem):
    with pytest.raises(SimulatorError, match="nothing can be learned") as caught:
        survey(CONSTANT, entry)
    assert f"entry 1 of the flattened observation {problem}" in str(caught.value)


@pytest.mark.parametrize(("entry", "problem"), LOST.values(), ids=LOST)
@pytest.mark.parametrize(("other", "is_sole_input"), [(NORMAL, True), (CONSTANT, False)], ids=["vector", "image"])
def test_beside_other_input_it_gets_one_warning(entry, problem, other, is_sole_input, caplog):
    survey(other, entry, is_sole_input=is_sole_input)
    (message,) = caplog.messages
    assert f"cannot use entry 1 of the flattened observation, which {problem}" in message


def test_usable_entries_and_rounding_errors_get_no_warning(caplog):
    usable = [BITS * 1e-4, NORMAL * 1e12, BITS * 1e20, 5000 + NORMAL, np.exp(3 * NORMAL), np.eye(1, ROWS)[0]]
    sentinels = [np.where(IS_MISSING, value, NORMAL) for value in (np.inf, np.finfo(np.float32).max, 100)]
    survey(*usable, *sentinels, CONSTANT, CONSTANT * np.inf, NORMAL * 1e-17)
    assert not caplog.messages


def test_nan_is_reported_by_position(caplog):
    survey(NORMAL, np.where(IS_MISSING, np.nan, NORMAL))
    (message,) = caplog.messages
    assert message.startswith("entry 1 of the flattened observation was NaN")
