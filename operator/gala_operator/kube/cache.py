"""The cache of cluster state, grouped by run. Watches and write responses fill it; the controller reads it.

It keeps parsed records rather than raw objects, so 500 runs of 4 learners take a few megabytes. It belongs to the event
loop's thread.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from typing import Final, cast

from gala.formats import pod_status
from gala.support.safe_json import text
from gala_operator.kinds import POD, RUN, WATCHED_KINDS
from gala_operator.kube import parse
from gala_operator.kube.parse import Key, Raw
from gala_operator.observed import (
    ChildKind,
    LearnerProgress,
    Observed,
    ObservedChild,
    ObservedPod,
    ResultsProgress,
    RunObject,
    Silence,
    SupervisorReport,
)

MAX_GONE: Final = 8192
"""Number of removed uids that are remembered, so that a late response cannot restore an object."""

SILENT_POLLS: Final = 2
"""Unanswered polls in a row after which a pod counts as silent."""

ObjectName = tuple[str, str]
"""(namespace, name) of any object."""

Record = RunObject | ObservedPod | ObservedChild


@dataclass(slots=True)
class _Stored:
    uid: str
    version: str
    """resourceVersion."""
    key: Key | None
    """None for an unrelated object that carries the run label."""
    record: Record | None


@dataclass(slots=True)
class _RunObjects:
    """A run's children and polled progress."""

    members: dict[tuple[str, str], Record] = field(default_factory=dict)
    """By kind and name."""
    progress: dict[int, LearnerProgress] = field(default_factory=dict)
    results: ResultsProgress | None = None
    disrupted_pods: dict[str, ObservedPod] = field(default_factory=dict)
    """See `Observed.disrupted_pods`: an evicted pod may be gone before the next reconcile."""
    supervisors: dict[str, SupervisorReport] = field(default_factory=dict)
    silences: dict[int, Silence] = field(default_factory=dict)
    misses: dict[str, int] = field(default_factory=dict)
    """By uid: the unanswered polls in a row of each pod whose node seems to be lost."""


class Cache:
    """Objects by kind, namespace and name. The newer of two versions wins, in whichever order they arrive."""

    def __init__(self) -> None:
        self._stored: dict[str, dict[ObjectName, _Stored]] = {kind: {} for kind in WATCHED_KINDS}
        self._objects: dict[Key, _RunObjects] = {}
        self._gone: OrderedDict[str, str] = OrderedDict()
        """The resourceVersion at which each uid was removed; empty if the removal is final."""

    def put(self, kind: str, raw: Raw) -> Key | None:
        """Store an object from the API server, and return the run to reconcile.

        Returns None for an unrelated object, and for an unchanged GalaRun such as the echo of a status write.
        """
        uid, version, place = _read_identity(raw)
        record = _parse(kind, raw)
        key = parse.get_run_key(kind, raw) if record is not None else None
        before = self._stored[kind].get(place)
        is_known = before is not None and (before.uid, before.version) == (uid, version)
        if kind == RUN and (key is None or is_known):
            return None
        concerned = key or (before.key if before is not None else None)
        if self.is_gone(uid, version) or (before is not None and is_older(version, before.version)):
            return concerned
        self._gone.pop(uid, None)
        if before is not None and before.key != key:
            self._drop(kind, place)
        self._stored[kind][place] = _Stored(uid, version, key, record)
        if key is None or record is None:
            return concerned
        if kind != RUN:
            self._get_objects(key).members[kind, record.name] = record
        elif before is not None and before.uid != uid:
            self._forget_progress(key)
        return key

    def remove(self, kind: str, raw: Raw) -> Key | None:
        """Remove an object that was deleted or lost its label, and return the run to reconcile."""
        uid, version, place = _read_identity(raw)
        key = self.remove_uid(kind, place, uid, version) or parse.get_run_key(kind, raw)
        if kind == POD:
            self._note_removal(key, parse.parse_pod(raw))  # the final state, which the cache may not have seen
        return key

    def remove_uid(self, kind: str, place: ObjectName, uid: str, version: str = "") -> Key | None:
        """Like `remove`, by uid. Only a version newer than `version` can be stored again; without one, none can."""
        self._gone[uid] = version
        while len(self._gone) > MAX_GONE:
            self._gone.popitem(last=False)
        stored = self._stored[kind].get(place)
        if stored is None or stored.uid != uid:  # already replaced by a successor
            return None
        self._drop(kind, place)
        self._note_removal(stored.key, stored.record)
        return stored.key

    def run(self, key: Key) -> RunObject | None:
        """Return the GalaRun, if it exists."""
        stored = self._stored[RUN].get(key)
        return cast("RunObject", stored.record) if stored is not None else None

    def version(self, key: Key) -> str:
        """Return the GalaRun's last seen resourceVersion."""
        stored = self._stored[RUN].get(key)
        return stored.version if stored is not None else ""

    def observed(self, key: Key) -> Observed:
        """Return a snapshot of everything that belongs to the run."""
        objects = self._peek(key)
        return Observed(
            pods=self.pods(key),
            children=tuple(member for member in objects.members.values() if isinstance(member, ObservedChild)),
            progress=dict(objects.progress),
            results=objects.results,
            disrupted_pods=dict(objects.disrupted_pods),
            supervisors=dict(objects.supervisors),
            silences=dict(objects.silences),
            silent_pods=frozenset(uid for uid, missed in objects.misses.items() if missed >= SILENT_POLLS),
        )

    def pods(self, key: Key) -> tuple[ObservedPod, ...]:
        """Return the pods that carry the run's label."""
        return tuple(member for member in self._peek(key).members.values() if isinstance(member, ObservedPod))

    def has_child(self, key: Key, kind: str, name: str) -> bool:
        """Return whether that child is in the cache."""
        return (kind, name) in self._peek(key).members

    def runs(self) -> Iterator[tuple[Key, RunObject]]:
        """Iterate over all GalaRuns."""
        for key, stored in list(self._stored[RUN].items()):
            yield key, cast("RunObject", stored.record)

    def all_keys(self) -> set[Key]:
        """Return every run that exists or has left children behind."""
        return set(self._stored[RUN]) | set(self._objects)

    def versions(self, kind: str) -> dict[str, tuple[ObjectName, str]]:
        """Return ((namespace, name), resourceVersion) by uid for all objects of a kind, for the resync.

        Unrelated objects with the run label are included, since lists and watches deliver them too.
        """
        return {stored.uid: (place, stored.version) for place, stored in self._stored[kind].items()}

    def is_gone(self, uid: str, version: str = "") -> bool:
        """Return whether the object was removed and `version` is not newer than the removal.

        A watch with a label selector reports an object as deleted when it loses its label, which it may regain.
        """
        return uid in self._gone and not is_older(self._gone[uid], version)

    def gone(self) -> frozenset[str]:
        """Return the remembered uids of removed objects."""
        return frozenset(self._gone)

    def put_progress(self, key: Key, progress: LearnerProgress) -> None:
        """Store a learner's response."""
        if key in self._stored[RUN]:
            self._get_objects(key).progress[progress.rank] = progress
            self._get_objects(key).silences.pop(progress.rank, None)

    def put_silence(self, key: Key, rank: int, pod_uid: str, now: float) -> None:
        """Record that a learner has not answered a poll. `now` is in seconds."""
        if key in self._stored[RUN]:
            silences = self._get_objects(key).silences
            began = before.began if (before := silences.get(rank)) and before.pod_uid == pod_uid else now
            silences[rank] = Silence(pod_uid=pod_uid, began=began, seconds=now - began)

    def put_results(self, key: Key, results: ResultsProgress) -> None:
        """Store the results pod's response."""
        if key in self._stored[RUN]:
            self._get_objects(key).results = results

    def put_supervisor(self, key: Key, pod_name: str, report: SupervisorReport) -> None:
        """Store a supervisor's response, and mark the responses of learner processes that have ended as outdated."""
        if key not in self._stored[RUN]:
            return
        objects = self._get_objects(key)
        before = objects.supervisors.get(pod_name, report)
        objects.supervisors[pod_name] = report
        running = {rank for rank, each in report.learners.items() if each.state == pod_status.RUNNING}
        objects.silences = {
            rank: each for rank, each in objects.silences.items() if each.pod_uid != report.pod_uid or rank in running
        }
        for rank, progress in objects.progress.items():
            if progress.pod_uid != report.pod_uid:
                continue
            now = report.learners.get(rank)
            is_down = now is None or now.state in (pod_status.BACKOFF, pod_status.FAILED, pod_status.STOPPED)
            if is_down or (now is not None and now.restarts != before.learners.get(rank, now).restarts):
                objects.progress[rank] = replace(progress, pod_uid="")

    def put_misses(self, key: Key, missed: Iterable[str]) -> None:
        """Count an unanswered poll for the pods with these uids, and forget those of all others."""
        if key in self._stored[RUN]:
            objects = self._get_objects(key)
            objects.misses = {uid: objects.misses.get(uid, 0) + 1 for uid in missed}

    def supervisor(self, key: Key, pod: ObservedPod) -> SupervisorReport | None:
        """Return the last response of this pod's supervisor, if there is one."""
        report = self._peek(key).supervisors.get(pod.name)
        return report if report is not None and report.pod_uid == pod.uid else None

    def _peek(self, key: Key) -> _RunObjects:
        return self._objects.get(key) or _RunObjects()

    def _get_objects(self, key: Key) -> _RunObjects:
        return self._objects.setdefault(key, _RunObjects())

    def _note_removal(self, key: Key | None, record: Record | None) -> None:
        run = None if key is None else self.run(key)
        if key is None or run is None or not isinstance(record, ObservedPod) or record.run_uid != run.identity:
            return
        if record.disrupted:
            self._get_objects(key).disrupted_pods[record.name] = record
        else:
            self._get_objects(key).disrupted_pods.pop(record.name, None)

    def _drop(self, kind: str, place: ObjectName) -> None:
        key = self._stored[kind].pop(place).key
        if key is None or (objects := self._objects.get(key)) is None:
            return
        if kind == RUN:
            self._forget_progress(key)
        objects.members.pop((kind, place[1]), None)
        if not objects.members and key not in self._stored[RUN]:
            del self._objects[key]

    def _forget_progress(self, key: Key) -> None:
        objects = self._objects.get(key)
        if objects is not None:
            objects.progress.clear()
            objects.results = None
            objects.disrupted_pods.clear()
            objects.supervisors.clear()
            objects.silences.clear()


def _read_identity(raw: Raw) -> tuple[str, str, ObjectName]:
    """Return an object's uid, resourceVersion and name."""
    uid, version, namespace, name = (
        text(raw, "metadata", key) for key in ("uid", "resourceVersion", "namespace", "name")
    )
    return uid, version, (namespace, name)


def _parse(kind: str, raw: Raw) -> Record | None:
    if kind == RUN:
        return parse.parse_run(raw)
    if kind == POD:
        return parse.parse_pod(raw)
    return parse.parse_child(cast("ChildKind", kind), raw)


def is_older(version: str, than: str) -> bool:
    """Compare resourceVersions as numbers, as current servers allow. Return False if either is not a number."""
    return version.isdigit() and than.isdigit() and int(version) < int(than)
