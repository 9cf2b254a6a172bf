"""`spec.storage`: the object storage that a run is kept in."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

from pydantic import Field, StringConstraints

from gala.errors import Problem
from gala.spec.base import IMMUTABLE, STORAGE_URI, ObjectName, Section
from gala.spec.pod.variables import EnvironmentVariable

CREDENTIAL_VARIABLES: Final = (
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AWS_SSE_CUSTOMER_KEY_BASE64",
    "GOOGLE_SERVICE_ACCOUNT_KEY",
    "GOOGLE_BEARER_TOKEN",
    "AZURE_STORAGE_ACCOUNT_KEY",
    "AZURE_STORAGE_ACCESS_KEY",
    "AZURE_STORAGE_MASTER_KEY",
    "AZURE_STORAGE_SAS_KEY",
    "AZURE_STORAGE_SAS_TOKEN",
    "AZURE_STORAGE_TOKEN",
    "AZURE_STORAGE_CLIENT_SECRET",
    "AZURE_STORAGE_CONNECTION_STRING",
    "AZURE_CLIENT_SECRET",
)
"""The providers' environment variables whose values are credentials."""


class Storage(Section):
    """Object storage for checkpoints, metrics, logs, models and the report."""

    uri: Annotated[str, StringConstraints(max_length=512, pattern=STORAGE_URI)] = Field(
        description="s3://, gs:// or az:// with a bucket and an optional prefix, or file:// with an absolute path. The"
        " run is kept under <uri>/<name>/, with the layout of a local run folder.",
        json_schema_extra=IMMUTABLE,
    )
    secret_name: ObjectName | None = Field(
        default=None,
        description="Secret in the run's namespace whose keys are the provider's environment variables, such as"
        " AWS_ACCESS_KEY_ID. Unset = worker.env or the pod's workload identity. `gala run` uses its own environment.",
    )


def find_credential_problems(env: Iterable[EnvironmentVariable] | None, path: str = "spec.worker.env") -> list[Problem]:
    """Return a problem for each storage credential that is written out in `env`. Its value is never quoted."""
    return [
        Problem(
            path=f"{path}[{index}].value",
            message=f"must not hold {variable.name}, because the spec is copied into plans, cards and reports",
            remedy="put it into a Secret, and name that in spec.storage.secretName or in valueFrom",
        )
        for index, variable in enumerate(env or ())
        if variable.name in CREDENTIAL_VARIABLES and variable.value
    ]
