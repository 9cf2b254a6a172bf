"""Names and formats of the gossip diagnostics that learners record in `learner-<rank>/diagnostics/`.

    trace-<incarnation>.jsonl                     every update of one incarnation, see `TRACE_FORMAT`
    start-<incarnation>.safetensors               the parameters at the start of that incarnation
    snapshot-<incarnation>-<version>.safetensors  parameters and gradient at one version, 12 digits

Written by `gala_worker.gossip.diagnostics`, read by `gala.studies.analysis.traces`.
None of these files is needed to resume a run.

A trace's first line is an object: `format`, `rank`, `incarnation`, `version` (the learner's update count at its start;
the parameters then are in the start file), `parameters` (P), `wire` and `mixing` (the run's `gossip.precision` and
`gossip.mixing`). Every further line is one update, in the order of versions and without a gap:

    [version, norm, [[rank, incarnation, version, weight], ...]]

`norm` is the 2-norm of the optimiser's change to the trainable parameters [P]. The list holds the messages mixed in
right after it: the sender's rank, incarnation and version, and the message's weight in the learner's new parameters.
The learner's own weight is 1 minus their sum. An empty list is an update without mixing, and null is an unknown value.
A message of version v holds the parameters after its sender's update v and before the mixing that followed.

A late message is followed by an entry for the earlier version of the learner that it was compared with. That entry has
the message's weight, negated.

Snapshots hold float32 tensors `parameters` [P], right after the version's mixing, and `gradient` [P] of its update.
"""

from __future__ import annotations

from typing import Final

TRACE_FORMAT: Final = 1
"""Incremented when a reader of the old format would misread the new one."""
DIRECTORY: Final = "diagnostics"
"""Relative to the learner's folder."""
TENSOR_PARAMETERS: Final = "parameters"
TENSOR_GRADIENT: Final = "gradient"


def trace_file(incarnation: int) -> str:
    """Return the file name of an incarnation's trace."""
    return f"trace-{incarnation}.jsonl"


def start_file(incarnation: int) -> str:
    """Return the file name of an incarnation's initial parameters."""
    return f"start-{incarnation}.safetensors"


def snapshot_file(incarnation: int, version: int) -> str:
    """Return the file name of a snapshot."""
    return f"snapshot-{incarnation}-{version:012d}.safetensors"


class TraceError(Exception):
    """A trace or snapshot is unusable. The message names the file and the problem."""
