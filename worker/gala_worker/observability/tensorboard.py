"""A minimal writer of TensorBoard event files, without TensorFlow and without a thread.

The usual SummaryWriter imports TensorFlow if that is installed, which costs seconds and gigabytes, and its thread dies
on a full disk. This module uses only its record format and protobuf messages, on the metrics writer's thread.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from tensorboard.compat.proto.event_pb2 import Event
from tensorboard.compat.proto.summary_pb2 import Summary
from tensorboard.summary.writer.record_writer import RecordWriter

TRAIN_TAGS: Final = {
    "meanReturn": "return/training",
    "meanEpisodeSteps": "return/episode_steps",
    "stepsPerSecond": "speed/steps_per_second",
    "gpuUtilization": "speed/gpu_utilization",
    "policyLoss": "learning/policy_loss",
    "valueLoss": "learning/value_loss",
    "entropy": "learning/entropy",
    "gradientNorm": "learning/gradient_norm",
    "learningRate": "learning/learning_rate",
    "approxKl": "learning/approx_kl",
    "updateKl": "learning/update_kl",
    "clipFraction": "learning/clip_fraction",
    "explainedVariance": "learning/explained_variance",
    "actionStd": "learning/action_std",
    "temperature": "learning/temperature",
    "stateError": "learning/state_error",
    "rewardError": "learning/reward_error",
    "predictedGain": "learning/predicted_gain",
    "gradientSteps": "learning/gradient_steps",
    "bufferSteps": "learning/buffer_steps",
    "updateNorm": "learning/update_norm",
    "parameterNorm": "learning/parameter_norm",
}
GOSSIP_TAGS: Final = {
    "mixes": "gossip/mixes",
    "skips": "gossip/skips",
    "seconds": "gossip/seconds_on_learner_thread",
    "stalenessUpdates": "gossip/staleness_updates",
    "stalenessSeconds": "gossip/staleness_seconds",
    "disagreement": "gossip/disagreement",
    "relativeDisagreement": "gossip/relative_disagreement",
}
_serial = itertools.count()


class EventFile:
    """One event file; TensorBoard reads all files of a folder as one history."""

    def __init__(self, directory: Path) -> None:
        """Create the file. On `OSError` it is removed, so that retries on a full disk leave no empty files."""
        directory.mkdir(parents=True, exist_ok=True)
        name = f"events.out.tfevents.{int(time.time()):010d}.{socket.gethostname()}.{os.getpid()}.{next(_serial)}"
        self._records = RecordWriter((directory / name).open("wb"))
        try:
            self._add(Event(wall_time=time.time(), file_version="brain.Event:2"))
        except OSError:
            (directory / name).unlink(missing_ok=True)
            with contextlib.suppress(OSError):
                self.close()
            raise

    def write(self, record: Mapping[str, Any]) -> None:
        """Append the scalars of a metrics record, with the global steps as the x-axis.

        Raises:
            OSError: the write failed; the file must not be used again.
        """
        values = [Summary.Value(tag=tag, simple_value=value) for tag, value in scalars(record)]
        if values:
            self._add(Event(wall_time=record["time"], step=record["globalSteps"], summary=Summary(value=values)))

    def close(self) -> None:
        self._records.close()

    def _add(self, event: Event) -> None:
        self._records.write(event.SerializeToString())
        self._records.flush()


def scalars(record: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
    """Yield `(tag, value)` for every plotted value in a metrics record."""
    source_name = f"evaluation_{record['mode']}" if record["kind"] == "evaluation" else "training"
    if record.get("successRate") is not None:
        yield f"success_rate/{source_name}", float(record["successRate"])
    for key, value in (record.get("info") or {}).items():
        if value is not None:
            yield f"info/{key}/{source_name}", float(value)
    if record["kind"] == "evaluation" and record["meanReturn"] is not None:
        yield f"return/evaluation_{record['mode']}", float(record["meanReturn"])
    elif record["kind"] == "train":
        gossip = record.get("gossip") or {}
        for name, value in (record.get("timeShares") or {}).items():
            yield f"time_share/{name}", float(value)
        for name, value in (record.get("measures") or {}).items():
            if value is not None:
                yield f"measures/{name}", float(value)
        for source, tags in ((record, TRAIN_TAGS), (gossip, GOSSIP_TAGS)):
            for key, tag in tags.items():
                if source.get(key) is not None:
                    yield tag, float(source[key])
