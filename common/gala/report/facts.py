"""The summary numbers in a report's header and tables. Pure; unknown values are NaN."""

from __future__ import annotations

import itertools
import math
from statistics import fmean
from typing import NamedTuple

from gala.formats import comparison, notices, worker_status
from gala.formats.run_events import CODE_EVENT
from gala.formats.simulator_restarts import RestartTally
from gala.formats.worker_status import TimeShares, read_fraction
from gala.report.metrics import STEPS, combine_learners
from gala.report.read import LearnerRecords, Record, Run, get_integer, get_number
from gala.report.verdict import Verdict, read_verdict
from gala.spec.defaults import names_atari_game
from gala.spec.environment import MAX_INFO_KEYS
from gala.support.safe_json import mapping, text

_CLEAN_EXITS = frozenset({"finished", "stopped", "left"})
"""Events that mark a clean exit of a learner process."""


def get_step_budget(run: Run) -> int | None:
    """Return the spec's total steps; None if unknown, or if the run has ended early, as at its target score."""
    return get_integer(run.spec, "totalSteps") if run.ends_at is None else None


def get_steps_per_second(run: Run) -> float:
    """Return the total over all learners, averaged over the time of training."""
    return run.global_steps / run.wall_seconds if run.wall_seconds > 0 and run.global_steps else math.nan


def get_verdict(run: Run) -> Verdict | None:
    """Return that of the final model, if it has one."""
    return read_verdict(get_final_card(run))


def get_training_return(run: Run) -> float:
    """Return the end of the training return's curve; NaN if there is none. `read_latest` has all that it needs."""
    return next((it.mean for it in combine_learners(run.learners, STEPS, worker_status.LATEST_RETURN, 1)), math.nan)


def get_duration(run: Run) -> float:
    """Return the seconds for which the run has been active, or else those of its training."""
    known = get_number(run.state, "wallSeconds"), run.wall_seconds
    return next((seconds for seconds in known if seconds > 0), 0.0)


def count_restarts(run: Run, learner: LearnerRecords) -> int:
    """Return the launcher's count. Without one, count the processes that followed an unclean exit."""
    if "restarts" in run.state:
        return get_integer(run.state, "restarts", str(learner.rank)) or 0
    ended = {get_integer(event, "incarnation") for event in learner.events if text(event, "event") in _CLEAN_EXITS}
    return sum(incarnation not in ended for incarnation in learner.incarnations[:-1])


def get_final_card(run: Run) -> Record:
    """Return the card, unless the run has been extended since: it then describes an earlier model."""
    return run.card if (get_integer(run.card, "globalSteps") or 0) >= run.total_steps else {}


def get_code(run: Run) -> str:
    """Return the hashes of the user's code with which the run has trained, in order; "" if none is recorded."""
    hashes = (text(event, CODE_EVENT) for learner in run.learners for event in learner.events)
    return ", ".join(dict.fromkeys(filter(None, hashes)))


def get_latest_scores(run: Run) -> dict[str, Record]:
    """Return the newest evaluation by mode: the final model's (marked `final`), or else the last periodic one."""
    return {mode: records[-1] for mode, records in evaluation_records(run).items() if records}


def evaluation_records(run: Run) -> dict[str, list[Record]]:
    """Return the evaluations by mode ("greedy", "sampled"), in ascending order of global steps.

    The final model's evaluation is included. If several have the same step count, the last one is kept.
    """
    found: dict[str, dict[int, Record]] = {"greedy": {}, "sampled": {}}
    for record in run.evaluations:
        steps = get_integer(record, "globalSteps")
        if text(record, "mode") in found and steps is not None and not math.isnan(get_number(record, "meanReturn")):
            found[text(record, "mode")][steps] = record
    for mode, record in get_final_evaluation(run).items():
        found[mode][get_integer(record, "globalSteps") or 0] = record
    return {mode: [by_steps[steps] for steps in sorted(by_steps)] for mode, by_steps in found.items()}


def get_final_evaluation(run: Run) -> dict[str, Record]:
    """Return the final model's evaluations by mode, from card.json. Modes without a score are omitted."""
    result: dict[str, Record] = {}
    for mode in ("greedy", "sampled"):
        record = mapping(run.card, "evaluation", mode)
        if not math.isnan(get_number(record, "meanReturn")):
            steps = get_integer(run.card, "globalSteps")
            steps = run.global_steps if steps is None else steps
            # A run that was extended to more steps has a card, but no final score yet.
            is_final = steps >= run.total_steps
            result[mode] = {**record, "globalSteps": steps, "mode": mode, "final": is_final}
    return result


def get_comparison(run: Run) -> Record:
    """Return the final model's comparison with the controller; empty without one, or if the run has been extended."""
    found = mapping(get_final_card(run), comparison.KEY)
    return found and {**found, "verdict": comparison.get_verdict(found)}


def get_network(run: Run) -> str:
    """Return the run's network and its number of parameters, from the card or a learner's event; "" if unknown."""
    events = (event for one in run.learners for event in one.events if text(event, "event") == "network")
    sources = (run.card, *({worker_status.NETWORK: event} for event in events))
    return next(filter(None, map(worker_status.network, sources)), "")


def get_notices(run: Run) -> list[str]:
    """Return the distinct notices of the learners and of the card. Those of an earlier card say so."""
    own = [it for one in run.learners for it in notices.read_events(one.events)]
    limit, steps = notices.MAX_KEPT_NOTICES, get_integer(run.card, "globalSteps") or 0
    earlier = "" if get_final_card(run) else f"from before the run was extended, at {steps:,} steps: "
    found = notices.select_notices((*own, *notices.read_notices(run.card, limit)), limit)
    return [notice.message if notice in own else earlier + notice.message for notice in found]


def count_simulator_restarts(run: Run) -> RestartTally:
    """Return the sum over the learners' last records."""
    return RestartTally.total(RestartTally.read(learner.last) for learner in run.learners)


def get_evaluation_error(run: Run) -> str:
    """Return the reason why the final model has no score; "" if it has one, or the run has no final model."""
    has_score = "greedy" in get_final_evaluation(run)
    return "" if has_score else text(get_final_card(run), worker_status.EVALUATION_ERROR)


def get_training_mean(run: Run, *path: str) -> float:
    """Return the mean over the current learners of a value in their last train records; NaN if none has it."""
    values = [get_number(learner.last, *path) for learner in run.learners if learner.rank in run.ranks]
    known = [value for value in values if not math.isnan(value)]
    return sum(known) / len(known) if known else math.nan


class MeanUsage(NamedTuple):
    """A learner's use of its time and its GPU over the whole run."""

    time_shares: TimeShares
    gpu_utilization: float | None


def average_usage(learner: LearnerRecords) -> MeanUsage | None:
    """Return the means of a learner's train records; None if none has time shares."""
    shares = [it for record in learner.train if (it := TimeShares.read(record.get(worker_status.TIME_SHARES)))]
    gpu = [read_fraction(record, worker_status.GPU_UTILIZATION) for record in learner.train]
    known = [share for share in gpu if share is not None]
    if not shares:
        return None
    return MeanUsage(TimeShares(*map(fmean, zip(*shares, strict=True))), fmean(known) if known else None)


def get_info_keys(run: Run) -> list[str]:
    """Return the names of the `info` values that the run has recorded."""
    records = (*(learner.last for learner in run.learners), *get_latest_scores(run).values())
    return list(dict.fromkeys(key for record in records for key in mapping(record, worker_status.INFO)))[:MAX_INFO_KEYS]


def get_frames_per_step(run: Run) -> int | None:
    """Return the emulator frames per step: for Atari the spec's frameskip (default 4), otherwise None."""
    if run.has_trainer or not names_atari_game(run.environment):
        return None
    return get_integer(run.spec, "environment", "kwargs", "frameskip") or 4


def compute_rate(learner: LearnerRecords, *counter: str) -> float:
    """Return a counter's increase per second of training, over all incarnations; NaN if unknown."""
    running = counted = 0.0
    for before, after in itertools.pairwise(learner.train):
        if get_integer(before, "incarnation") != get_integer(after, "incarnation"):
            continue
        passed = get_number(after, "wallSeconds") - get_number(before, "wallSeconds")
        spent = get_number(after, *counter) - get_number(before, *counter)
        if passed > 0 and spent >= 0:
            running, counted = running + passed, counted + spent
    return counted / running if running > 0 else math.nan
