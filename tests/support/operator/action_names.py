"""Names of the pods that `Actions` create and delete."""

from __future__ import annotations

from gala_operator.actions import Actions, Manifest


def made(actions: Actions) -> list[str]:
    return [manifest["metadata"]["name"] for manifest in actions.create]


def deleted(actions: Actions) -> list[str]:
    return [deletion.name for deletion in actions.delete]


def forced(actions: Actions) -> list[str]:
    return [deletion.name for deletion in actions.delete if deletion.force]


def variables(pod: Manifest) -> dict[str, str]:
    return {each["name"]: each.get("value", "") for each in pod["spec"]["containers"][0]["env"]}
