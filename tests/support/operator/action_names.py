"""The pods that `Actions` create, delete and send requests to."""

from __future__ import annotations

from gala import names
from gala_operator.actions import Actions, Manifest, WorkerRequest


def made(actions: Actions) -> list[str]:
    return [manifest["metadata"]["name"] for manifest in actions.create]


def deleted(actions: Actions) -> list[str]:
    return [deletion.name for deletion in actions.delete]


def forced(actions: Actions) -> list[str]:
    return [deletion.name for deletion in actions.delete if deletion.force]


def released(actions: Actions) -> tuple[str, ...]:
    return tuple(each.ip for each in actions.requests if each == release(each.ip))


def finalized(actions: Actions) -> tuple[str, ...]:
    return tuple(each.ip for each in actions.requests if (each.port, each.path) == (names.PORT_HTTP, "/finalize"))


def release(ip: str) -> WorkerRequest:
    return WorkerRequest(ip=ip, port=names.PORT_HTTP, path="/release")


def variables(pod: Manifest) -> dict[str, str]:
    return {each["name"]: each.get("value", "") for each in pod["spec"]["containers"][0]["env"]}
