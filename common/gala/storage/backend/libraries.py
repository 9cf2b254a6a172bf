"""The credentials that obstore cannot read, from the clouds' own libraries: AWS profiles and Google's federation.

Each source is an obstore credential provider, and imports its library only if it is in use. obstore's ready-made ones
are not used: they search up to the metadata service, and their errors reach the caller only as text. The
libraries keep credentials and renew them in time, so obstore is told that they expire at once.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

from gala.errors import describe_installation
from gala.storage.backend import credentials
from gala.storage.backend.diagnosis import SourceError, summarise
from gala.support.safe_json import json_object, mapping

TIMEOUT_SECONDS: Final = 10
_MALFORMED: Final = (AttributeError, LookupError, OSError, TypeError, ValueError)
"""The built-in exceptions that the libraries raise for a malformed file or program output."""
_GOOGLE_SCOPES: Final = ["https://www.googleapis.com/auth/cloud-platform"]


class AwsProfile:
    """A profile of ~/.aws: keys, SSO, an assumed role or a `credential_process`. All methods raise SourceError."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._lock = threading.Lock()
        self._load()

    def _load(self) -> None:
        stamps = _read_stamps()
        with _require("botocore"), self._translate_errors():
            import botocore.session
            from botocore.config import Config
            from botocore.configprovider import ConfiguredEndpointProvider

            for logger in ("botocore.credentials", "botocore.tokens"):  # they log a traceback for each failed renewal
                logging.getLogger(logger).setLevel(logging.ERROR)
            session = botocore.session.Session()
            timeouts = {"connect_timeout": TIMEOUT_SECONDS, "read_timeout": TIMEOUT_SECONDS}
            session.set_default_client_config(Config(retries={"total_max_attempts": 1}, **timeouts))
            profile = session.get_scoped_config()
            # For STS. botocore ignores AWS_REGION, and has no default.
            region = os.environ.get("AWS_REGION") or session.get_config_variable("region") or "us-east-1"
            session.set_config_variable("region", region)
            if "mfa_serial" in profile and "role_arn" in profile:
                remedy = "export its credentials with `aws configure export-credentials --format env`"
                raise SourceError(self._title, f"it asks for an MFA code; {remedy}")
            session.get_component("credential_provider").remove("iam-role")  # obstore asks the metadata service
            self._credentials = session.get_credentials()
            endpoint = ConfiguredEndpointProvider(session.full_config, profile, "s3").provide()
        self._stamps: list[int] | None = stamps
        self.settings: Mapping[str, str | None] = {**profile, "endpoint_url": endpoint}
        """The profile's entries, such as `region` and `ca_bundle`."""

    @property
    def _title(self) -> str:
        return f"the AWS profile {self._name}"

    @property
    def has_credentials(self) -> bool:
        """False for a profile that has only settings."""
        return self._credentials is not None

    def __call__(self) -> dict[str, Any]:
        """Return valid credentials. The files are read again if they have changed, as tools that rotate keys do."""
        with self._lock:
            if self._stamps != _read_stamps():
                self._load()
            if self._credentials is None:
                raise SourceError(self._title, "it has none")
            stamps, self._stamps = self._stamps, None  # after a failure start afresh, or botocore would repeat it
            with self._translate_errors():
                keys = self._credentials.get_frozen_credentials()
            self._stamps = stamps
        found = {"access_key_id": keys.access_key, "secret_access_key": keys.secret_key, "token": keys.token}
        if not all(credentials.fits_header(value or "") for value in found.values()):
            raise SourceError(self._title, "a key has a line break, a space or a non-ASCII character")
        return found | {"expires_at": datetime.now(UTC)}

    @contextlib.contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from botocore import exceptions

        try:
            yield
        except exceptions.ClientError as error:
            status, details = error.response["ResponseMetadata"]["HTTPStatusCode"], error.response.get("Error", {})
            service = f"{error.operation_name} for {self._title}"
            raise SourceError(service, status=status, code=details.get("Code") or "", body=str(error)) from None
        except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
            raise SourceError(f"the token service of {self._title}", body=str(error)) from None
        except exceptions.SSOError, exceptions.TokenRetrievalError:
            remedy = f"run `aws sso login --profile {self._name}`"
            raise SourceError(self._title, f"its SSO session is missing or has expired; {remedy}") from None
        except (exceptions.BotoCoreError, RuntimeError, *_MALFORMED) as error:
            raise SourceError(self._title, summarise(str(error))) from None


class GoogleFile:
    """A file of workload or workforce identity federation, or of impersonation. All methods raise SourceError."""

    def __init__(self, path: Path, content: Mapping[str, Any]) -> None:
        self._title = str(path)
        self._lock = threading.Lock()
        with _require("google-auth"):
            from google.auth.exceptions import GoogleAuthError
        try:
            self._credentials = _build_google_credentials(content)
        except (GoogleAuthError, *_MALFORMED) as error:
            raise SourceError(self._title, f"it is invalid ({summarise(str(error))})") from None

    def __call__(self) -> dict[str, Any]:
        """Return a valid token."""
        with self._lock:
            if not self._credentials.valid:
                self._refresh()
            return {"token": self._credentials.token, "expires_at": datetime.now(UTC)}

    def _refresh(self) -> None:
        with _require("google-auth"):
            import requests
            from google.auth.exceptions import GoogleAuthError
            from google.auth.transport.requests import Request

        # google-auth's errors have no status, and may quote a token.
        failure: SourceError | None = None

        def send(url: str, *arguments: Any, **options: Any) -> Any:
            nonlocal failure
            service = "/".join(url.partition("?")[0].split("/")[:3])
            failure = SourceError(service)
            response = transport(url, *arguments, **options | {"timeout": TIMEOUT_SECONDS})
            body = response.data.decode(errors="replace")
            failure = SourceError(service, status=response.status, body=body) if response.status >= 400 else None
            return response

        with requests.Session() as session:
            transport: Any = Request(session)
            try:
                self._credentials.refresh(send)
            except (GoogleAuthError, *_MALFORMED) as error:
                raise failure or SourceError(self._title, summarise(str(error).partition("{")[0])) from None


_found: Final[dict[tuple[int, Path], AwsProfile | GoogleFile]] = {}
"""By the provider's settings and the file, so that the stores of a process share one login."""


def find_source(scheme: str) -> AwsProfile | GoogleFile | None:
    """Return the library's source that the environment selects; None if obstore reads the credentials itself."""
    if scheme == "s3" and (name := credentials.find_aws_profile()):
        if (key := (credentials.identify_settings(scheme), credentials.list_aws_files()[0])) not in _found:
            _found[key] = AwsProfile(name)
        return _found[key]
    if scheme == "gs" and (path := credentials.find_google_file()):
        with contextlib.suppress(OSError):  # obstore reports it
            content = json_object(path.read_text(encoding="utf-8", errors="replace")) or {}
            if str(content.get("type")).startswith(("external_account", "impersonated_service_account")):
                if (key := (credentials.identify_settings(scheme), path)) not in _found:
                    _found[key] = GoogleFile(path, content)
                return _found[key]
    return None


def _build_google_credentials(content: Mapping[str, Any]) -> Any:
    """Choose the class as `google.auth.default` does, which would also send requests to find a project."""
    from google.auth import aws, external_account_authorized_user, identity_pool, impersonated_credentials, pluggable

    source = mapping(content, "credential_source")
    build: Any = identity_pool.Credentials.from_info
    if content["type"] == "impersonated_service_account":
        build = impersonated_credentials.Credentials.from_impersonated_service_account_info
    elif content["type"] == "external_account_authorized_user":
        build = external_account_authorized_user.Credentials.from_info
    elif "executable" in source:
        build = pluggable.Credentials.from_info
    elif "environment_id" in source:
        build = aws.Credentials.from_info
    return build(content) if "refresh_token" in content else build(content, scopes=_GOOGLE_SCOPES)


def _read_stamps() -> list[int]:
    return [path.stat().st_mtime_ns for path in credentials.list_aws_files() if os.access(path, os.R_OK)]


@contextlib.contextmanager
def _require(package: str) -> Iterator[None]:
    try:
        yield
    except ImportError:
        raise SourceError(package, f"it is not installed; {describe_installation('cluster')}") from None
