"""The providers' environment variables. obstore reads them itself; this module only guards and explains."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from gala.spec.storage import CREDENTIAL_VARIABLES
from gala.storage.errors import StorageRefusedError
from gala.storage.uri import Location

MIN_REDACTED_LENGTH: Final = 4
"""Replacing a shorter value would garble the message."""
FIRMWARE: Final = Path("/sys/class/dmi/id")

_ENDPOINT: Final = re.compile(r"https?://([-.\w]+|\[[:.\w]+\])(:\d{1,5})?(/[-./\w]*)?")


@dataclass(frozen=True, kw_only=True, slots=True)
class _Provider:
    switch: str
    """The variable that forbids asking the machine's metadata service for credentials. obstore ignores it."""
    sources: tuple[tuple[str, ...], ...]
    """Sets of variables, each of which gives obstore credentials without that service."""
    flags: tuple[str, ...]
    """Variables that do the same if they are true."""
    endpoints: tuple[str, ...]
    usual: str
    """The variables to suggest."""
    prefix: str
    """The start of the names of all its variables."""
    firmware: tuple[str, str]
    """A file in `FIRMWARE`, and its content on the provider's own machines."""


_PROVIDERS: Final = {
    "s3": _Provider(
        switch="AWS_EC2_METADATA_DISABLED",
        sources=(
            ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"),
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ),
        flags=("AWS_SKIP_SIGNATURE",),
        endpoints=("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        usual="AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        prefix="AWS_",
        firmware=("sys_vendor", "Amazon EC2"),
    ),
    "gs": _Provider(
        switch="NO_GCE_CHECK",
        sources=(
            ("GOOGLE_APPLICATION_CREDENTIALS",),
            ("GOOGLE_SERVICE_ACCOUNT",),
            ("GOOGLE_SERVICE_ACCOUNT_PATH",),
            ("GOOGLE_SERVICE_ACCOUNT_KEY",),
        ),
        flags=("GOOGLE_SKIP_SIGNATURE",),
        endpoints=("GOOGLE_BASE_URL",),
        usual="GOOGLE_APPLICATION_CREDENTIALS or GOOGLE_SERVICE_ACCOUNT_KEY",
        prefix="GOOGLE_",
        firmware=("product_name", "Google Compute Engine"),
    ),
    "az": _Provider(
        switch="AZURE_IMDS_DISABLED",
        sources=(
            ("AZURE_STORAGE_ACCOUNT_KEY",),
            ("AZURE_STORAGE_ACCESS_KEY",),
            ("AZURE_STORAGE_SAS_KEY",),
            ("AZURE_STORAGE_SAS_TOKEN",),
            ("AZURE_STORAGE_TOKEN",),
            ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_CLIENT_SECRET"),
            ("AZURE_CLIENT_ID", "AZURE_TENANT_ID", "AZURE_FEDERATED_TOKEN_FILE"),
        ),
        flags=("AZURE_USE_AZURE_CLI", "AZURE_SKIP_SIGNATURE"),
        endpoints=("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
        usual="AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        prefix="AZURE_",
        firmware=("chassis_asset_tag", "7783-7084-3265-9085-8269-3286-77"),
    ),
}


def has_credentials(scheme: str) -> bool:
    """Return whether the environment gives credentials for a provider without its metadata service."""
    provider = _PROVIDERS[scheme]
    home = os.environ.get("HOME")
    if scheme == "gs" and home and Path(home, ".config/gcloud/application_default_credentials.json").is_file():
        return True
    return any(map(_is_true, provider.flags)) or any(all(map(os.environ.get, each)) for each in provider.sources)


def check_credentials(location: Location) -> None:
    """Raise StorageRefusedError if credentials could come only from a metadata service that is switched off."""
    provider = _PROVIDERS.get(location.scheme)
    if provider is not None and _is_true(provider.switch) and not has_credentials(location.scheme):
        raise StorageRefusedError(
            f"{location}: there are no credentials, and {provider.switch} forbids the machine's own; "
            f"set {describe_variables(location.scheme)}"
        )


def is_in_pod() -> bool:
    """Return whether this process runs in Kubernetes. The kubelet sets the variable even without an API token."""
    return "KUBERNETES_SERVICE_HOST" in os.environ


def may_have_metadata_service(scheme: str) -> bool:
    """Return whether a silent metadata service may yet respond: in a pod, or on a machine of the provider."""
    name, content = _PROVIDERS[scheme].firmware
    try:
        return is_in_pod() or (FIRMWARE / name).read_bytes().strip() == content.encode()
    except OSError:
        return False


def is_agent(url: str) -> bool:
    """Return whether `url` is where ECS or EKS Pod Identity hands out a container's credentials."""
    full, relative = (os.environ.get(f"AWS_CONTAINER_CREDENTIALS_{kind}_URI") for kind in ("FULL", "RELATIVE"))
    return bool((full and url.rstrip("/") == full.rstrip("/")) or (relative and url.endswith(relative)))


def identify_settings(scheme: str) -> int:
    """Return a hash of the provider's variables, which is valid within this process."""
    prefix = _PROVIDERS[scheme].prefix if scheme in _PROVIDERS else ()
    return hash(frozenset(each for each in os.environ.items() if each[0].startswith(prefix) and each[1]))


def describe_variables(scheme: str) -> str:
    """Name the usual credentials of a provider, and where they go."""
    return f"{_PROVIDERS[scheme].usual} (in a cluster, in the Secret of spec.storage.secretName)"


def has_plain_endpoint(scheme: str) -> bool:
    """Return whether the user has named an http:// endpoint, which obstore refuses unless it is told otherwise."""
    return any(os.environ.get(name, "").startswith("http://") for name in _PROVIDERS[scheme].endpoints)


def redact(text: str) -> str:
    """Replace the values of all credential variables in `text` with their names."""
    for name in CREDENTIAL_VARIABLES:
        if len(value := os.environ.get(name, "").strip()) >= MIN_REDACTED_LENGTH:
            text = text.replace(value, f"<{name}>")
    return text


def check_variables(location: Location) -> None:
    """Raise StorageRefusedError for a value that cannot go into a request. obstore would panic, and print it.

    The provider's empty variables are removed: CI systems pass an undefined secret so, and obstore would use it.
    """
    endpoints = _PROVIDERS[location.scheme].endpoints
    prefix = _PROVIDERS[location.scheme].prefix
    for name in [name for name, value in os.environ.items() if name.startswith(prefix) and not value]:
        os.environ.pop(name, None)
    for name in (*endpoints, *CREDENTIAL_VARIABLES, "AWS_REGION", "AWS_DEFAULT_REGION"):
        value = os.environ.get(name)
        if value is None or not name.startswith(prefix) or name == "GOOGLE_SERVICE_ACCOUNT_KEY":  # a JSON document
            continue
        if not re.fullmatch("[!-~]*", value):
            raise StorageRefusedError(f"{location}: {name} has a line break, a space or a non-ASCII character")
        if name in endpoints and not _ENDPOINT.fullmatch(value):
            raise StorageRefusedError(f"{location}: {name} must begin with http:// or https:// and a host name")


def _is_true(name: str) -> bool:
    return os.environ.get(name, "").lower() in ("true", "1")
