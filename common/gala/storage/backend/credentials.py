"""The providers' environment variables and files. obstore and `libraries` read them; this guards and explains."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from gala.spec.storage import CREDENTIAL_VARIABLES
from gala.storage.backend.errors import StorageRefusedError
from gala.storage.backend.uri import Location

MIN_REDACTED_LENGTH: Final = 4
"""Replacing a shorter value would garble the message."""
FIRMWARE: Final = Path("/sys/class/dmi/id")

_AWS_KEYS: Final = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")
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
            _AWS_KEYS,
            ("AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"),
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI",),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
        ),
        flags=("AWS_SKIP_SIGNATURE",),
        endpoints=("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        usual="AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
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
    """Return whether the environment gives credentials for a provider without its metadata service or a profile."""
    flags = _PROVIDERS[scheme].flags
    return bool(_find_variables(scheme) or any(map(_is_true, flags)) or (scheme == "gs" and find_google_file()))


def list_aws_files() -> tuple[Path, Path]:
    """Return the paths of the two files with AWS profiles, which need not exist."""
    config = os.environ.get("AWS_CONFIG_FILE") or "~/.aws/config"
    keys = os.environ.get("AWS_SHARED_CREDENTIALS_FILE") or "~/.aws/credentials"
    return Path(os.path.expanduser(config)), Path(os.path.expanduser(keys))  # noqa: PTH111 -- it never raises


def find_aws_profile() -> str | None:
    """Return the name of the AWS profile in use. Keys in variables override any, other variables only `default`."""
    if _find_variables("s3") == _AWS_KEYS or _is_true("AWS_SKIP_SIGNATURE"):
        return None
    if name := os.environ.get("AWS_DEFAULT_PROFILE") or os.environ.get("AWS_PROFILE"):
        return name
    return "default" if not has_credentials("s3") and any(os.access(p, os.R_OK) for p in list_aws_files()) else None


def find_google_file() -> Path | None:
    """Return the file of Google's application default credentials, if those are in use."""
    if any(os.environ.get(f"GOOGLE_SERVICE_ACCOUNT{end}") for end in ("", "_PATH", "_KEY")):
        return None
    if named := os.environ.get("GOOGLE_APPLICATION_CREDENTIALS"):
        return Path(named)
    usual = Path(os.environ.get("HOME") or "/", ".config/gcloud/application_default_credentials.json")
    return usual if os.access(usual, os.R_OK) else None


def check_credentials(location: Location, *, may_have_profile: bool = True) -> None:
    """Raise StorageRefusedError if credentials could come only from a metadata service that is switched off."""
    provider = _PROVIDERS.get(location.scheme)
    if may_have_profile and location.scheme == "s3" and find_aws_profile():
        return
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


def describe_identity(scheme: str) -> str:
    """Name the credentials that are in use, without a secret."""
    variables = _find_variables(scheme)
    if scheme == "s3" and (profile := find_aws_profile()):
        return f"the AWS profile {profile}"
    if scheme == "gs" and (path := find_google_file()):
        return f"the account of {path}"
    for kind, name in (("role", "AWS_ROLE_ARN"), ("client", "AZURE_CLIENT_ID")):
        if name in variables:
            return f"the {kind} {os.environ[name]} ({name})"
    if variables and not variables[0].startswith("AWS_CONTAINER_"):
        return f"{' and '.join(variables)} (in a cluster, in the Secret of spec.storage.secretName)"
    if flag := next(filter(_is_true, _PROVIDERS[scheme].flags), None):
        return f"the identity that {flag} selects"
    if is_in_pod():
        return "the role or account that is bound to the pod (spec.worker.serviceAccountName) or to its node"
    return "the role or account of this machine or container"


def build_client_settings(
    location: Location, profile: Mapping[str, str | None]
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the settings and the client options that obstore does not find itself. Variables override the AWS profile.

    Raises: StorageRefusedError if the CA bundle cannot be read, or the profile has a malformed value.
    """
    settings: dict[str, Any] = {}
    options: dict[str, Any] = {}
    endpoints = [value for name in _PROVIDERS[location.scheme].endpoints if (value := os.environ.get(name))]
    if not endpoints and (endpoint := profile.get("endpoint_url")):
        endpoints, settings["endpoint"] = [endpoint], endpoint
    if not {"AWS_REGION", "AWS_DEFAULT_REGION"} & os.environ.keys() and (region := profile.get("region")):
        settings["region"] = region
    if not all(map(_ENDPOINT.fullmatch, endpoints)) or not fits_header(settings.get("region", "")):
        raise StorageRefusedError(f"{location}: the AWS profile has a malformed endpoint_url or region")
    if any(endpoint.startswith("http://") for endpoint in endpoints):
        options["allow_http"] = True
    if location.scheme == "s3" and (bundle := os.environ.get("AWS_CA_BUNDLE") or profile.get("ca_bundle")):
        name = "AWS_CA_BUNDLE" if "AWS_CA_BUNDLE" in os.environ else "the AWS profile's ca_bundle"
        try:
            options["root_certificate"] = Path(bundle).read_bytes()
        except OSError as error:
            raise StorageRefusedError(f"{location}: cannot read {bundle} ({name}): {error.strerror}") from None
        if b"-----BEGIN CERTIFICATE-----" not in options["root_certificate"]:
            raise StorageRefusedError(f"{location}: {bundle} ({name}) has no certificate in PEM format")
    return settings, options


def fits_header(value: str) -> bool:
    """Return whether a value can go into a request. obstore would panic on any other, and print it."""
    return re.fullmatch("[!-~]*", value) is not None


def redact(text: str) -> str:
    """Replace the values of all credential variables in `text` with their names."""
    for name in CREDENTIAL_VARIABLES:
        if len(value := os.environ.get(name, "").strip()) >= MIN_REDACTED_LENGTH:
            text = text.replace(value, f"<{name}>")
    return text


def check_variables(location: Location) -> None:
    """Raise StorageRefusedError for a variable that cannot go into a request.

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
        if not fits_header(value):
            raise StorageRefusedError(f"{location}: {name} has a line break, a space or a non-ASCII character")
        if name in endpoints and not _ENDPOINT.fullmatch(value):
            raise StorageRefusedError(f"{location}: {name} must begin with http:// or https:// and a host name")


def _find_variables(scheme: str) -> tuple[str, ...]:
    """Return the first set of variables that gives credentials; empty if there is none."""
    return next((each for each in _PROVIDERS[scheme].sources if all(map(os.environ.get, each))), ())


def _is_true(name: str) -> bool:
    return os.environ.get(name, "").lower() in ("true", "1")
