"""Tells an outage from a mistake, given the message of a failed request. No requests.

obstore has no field for a status or for the server that failed, so both are parsed from its message. A response's body
may repeat a key or a signature, so only its error code is quoted.
"""

from __future__ import annotations

import enum
import re
from dataclasses import dataclass, field
from typing import Final

from gala.storage.backend import credentials
from gala.storage.backend.uri import Location

_REQUEST: Final = re.compile(r"Error performing [A-Z]+ (?:REDACTED|(https?://)(?:[^/@\s]*@)?([^/?\s]+)(\S*))")
_STATUS: Final = re.compile(r"(?:status code:|Bulk delete request failed .*\(code:) (\d{3})([A-Za-z ]*)")
"""The second form is Azure's: obstore deletes there in a batch, whose parts have their own status."""
_CODE: Final = re.compile(r'(?:<Code>|"(?:error|[Cc]ode)"\s*:\s*")(\w{1,64})[<"]|\b([A-Z]\w{1,55}Exception)\b')
"""The error code in XML, in JSON, or in the plain text of EKS's Pod Identity agent."""
_TOKEN_FILE: Final = re.compile(r"Failed to read (EKS )?token file|Error reading federated token file")
_METADATA_PATHS: Final = ("/latest/api/token", "/latest/meta-data/", "/computeMetadata/", "/metadata/identity/")
_MISSING_BUCKET: Final = ("NoSuchBucket", "ContainerNotFound")
_PASSING_CODE: Final = re.compile(
    r"Throttl|SlowDown|TooManyRequests|(Request|Rate)LimitExceeded|Timeout|TimedOut|NoSuchUpload|IncompleteBody"
)
"""Codes of throttling and of interrupted requests, with whatever status they come."""
_WRONG_IDENTITY_CODE: Final = re.compile(
    r"invalid|malformed|missing|validation|denied|unauthorized|unsupported|rejected|notfound", re.IGNORECASE
)
"""Token services respond with 400 to their own trouble too, so that status is a mistake only with such a code."""
_PROVIDER_UNREACHABLE: Final = "retrieve verification key"
"""STS calls a token invalid also if it cannot reach the token's issuer."""
_KMS: Final = re.compile(r"perform: kms:|<Code>KMS\.")
_WRONG_CLOCK: Final = re.compile(
    r"RequestTimeTooSkewed|RequestInTheFuture|Signature (expired|not yet current)"  # S3, its relatives and GCS
    r"|Request date header too"  # Azure
)


class Cause(enum.Enum):
    """The reason for a failed request."""

    OUTAGE = enum.auto()
    THROTTLED = enum.auto()
    CREDENTIALS_OUTAGE = enum.auto()
    """The service that issues credentials is unreachable or failing."""
    SETTINGS = enum.auto()
    """No request can succeed: there are no credentials, no bucket, or the clock is wrong."""
    REFUSED = enum.auto()
    """The storage does not permit or implement this request. Others may succeed."""
    NOT_FOUND = enum.auto()


@dataclass(frozen=True, slots=True)
class Diagnosis:
    cause: Cause
    message: str
    """One line for the user, without credentials."""


@dataclass
class SourceError(Exception):
    """A cloud's library has got no credentials."""

    source: str
    """The profile, file or service, for the message."""
    mistake: str = ""
    """The fault in its configuration; empty if a request to it has failed."""
    status: int | None = None
    """None without a response."""
    code: str = ""
    """Empty if it is to be found in `body`."""
    body: str = field(default="", repr=False)
    """It may repeat a secret."""


@dataclass(frozen=True, kw_only=True, slots=True)
class _Failure:
    """The parts of obstore's message."""

    text: str
    server: str
    """Scheme and host; empty if obstore withholds the URL."""
    path: str
    status: int | None
    code: str
    answer: str
    """The status with the code, or else with its name."""

    @classmethod
    def parse(cls, text: str) -> _Failure:
        request, status, found = _REQUEST.search(text), _STATUS.search(text), _CODE.search(text)
        code = credentials.redact(found[1] or found[2]) if found else ""
        return cls(
            text=text,
            server=credentials.redact(request[1] + request[2]) if request and request[1] else "",
            path=request[3] or "" if request else "",
            status=int(status[1]) if status else None,
            code=code,
            answer=f"{status[1]} {code or status[2].strip()}".strip() if status else "",
        )

    @property
    def is_passing(self) -> bool:
        """Whether any server means by this response that a later attempt may succeed."""
        status = self.status or 0
        return (status >= 500 and status != 501) or status in (408, 429) or bool(_PASSING_CODE.search(self.code))


def diagnose(location: Location, text: str, *, is_not_found: bool) -> Diagnosis:
    """Explain obstore's message `text`. `is_not_found` says whether it was raised as a missing file."""
    if location.scheme == "file":
        is_permanent = re.search(r"os error (13|20|30|36)\b", text)  # EACCES, ENOTDIR, EROFS, ENAMETOOLONG
        cause = Cause.NOT_FOUND if is_not_found else Cause.REFUSED if is_permanent else Cause.OUTAGE
        return Diagnosis(cause, f"{location}: {summarise(text)}")
    failure = _Failure.parse(text)
    if _WRONG_CLOCK.search(text):
        # A user can set a laptop's clock. A node that has just started sets its own soon.
        return Diagnosis(
            Cause.OUTAGE if credentials.is_in_pod() else Cause.SETTINGS,
            f"{location}: this machine's clock is wrong, so the server refuses its requests ({failure.answer}); "
            "set the clock, or switch on time synchronisation",
        )
    if _TOKEN_FILE.search(text):
        return Diagnosis(Cause.SETTINGS, f"{location}: there are no credentials: {summarise(text)}")
    if failure.path.startswith(_METADATA_PATHS):
        return _diagnose_metadata_service(location, failure)
    is_sts = location.scheme == "s3" and "Error performing POST REDACTED" in text  # its URL holds the token
    if is_sts or "Error performing token request" in text or credentials.is_agent(failure.server + failure.path):
        return _diagnose_token_service(location, failure, failure.server or ("STS" if is_sts else "the token service"))
    return _diagnose_storage(location, failure)


def diagnose_source(location: Location, error: SourceError) -> Diagnosis:
    """Explain a library's failure, by the same rules as those of obstore's own requests for credentials."""
    if error.mistake:
        return Diagnosis(Cause.SETTINGS, f"{location}: there are no credentials from {error.source}: {error.mistake}")
    code = error.code or _Failure.parse(error.body).code
    answer = f"{error.status} {code}".strip()
    failure = _Failure(text=error.body, server="", path="", status=error.status, code=code, answer=answer)
    return _diagnose_token_service(location, failure, error.source)


def summarise(text: str) -> str:
    """Return the first line of a message, without credentials and without the queries of URLs."""
    return re.sub(r"\?\S+", "", credentials.redact(text).partition("\n")[0])[:300]


def _diagnose_metadata_service(location: Location, failure: _Failure) -> Diagnosis:
    """obstore asks this service whenever no variable gives credentials, also on a machine that has none."""
    remedy = f"set {credentials.describe_variables(location.scheme)}"
    # Azure's service responds with 404 or 410 while it is updated.
    is_absent = failure.status is None or (location.scheme == "az" and failure.status in (404, 410))
    answer = f"responds with {failure.answer}" if failure.status else "does not respond"
    if failure.is_passing or (is_absent and credentials.may_have_metadata_service(location.scheme)):
        return Diagnosis(
            Cause.CREDENTIALS_OUTAGE,
            f"{location}: no credentials yet: the machine's metadata service {answer}; if the machine or the pod has "
            f"no identity, {remedy}",
        )
    why = f" (its metadata service {answer})" if failure.status else ""
    return Diagnosis(Cause.SETTINGS, f"{location}: there are no credentials, and the machine has none{why}; {remedy}")


def _diagnose_token_service(location: Location, failure: _Failure, service: str) -> Diagnosis:
    start = f"{location}: no credentials yet:"
    if failure.status is None:
        return Diagnosis(Cause.CREDENTIALS_OUTAGE, f"{start} no response from {service}{_describe_tls(failure)}")
    is_own_trouble = _PROVIDER_UNREACHABLE in failure.text or not _WRONG_IDENTITY_CODE.search(failure.code)
    if failure.is_passing or (failure.status == 400 and failure.code and is_own_trouble):
        return Diagnosis(Cause.CREDENTIALS_OUTAGE, f"{start} {service} responds with {failure.answer}")
    return Diagnosis(
        Cause.SETTINGS,
        f"{location}: {service} refuses to issue credentials ({failure.answer}); check "
        f"{credentials.describe_identity(location.scheme)}, and that the role or client trusts this identity",
    )


def _diagnose_storage(location: Location, failure: _Failure) -> Diagnosis:
    status, answer = failure.status, failure.answer
    if failure.code in _MISSING_BUCKET:
        return Diagnosis(Cause.SETTINGS, f"{location}: the bucket {location.bucket} does not exist; create it first")
    if "redirect without LOCATION" in failure.text:
        return Diagnosis(Cause.SETTINGS, f"{location}: the bucket is in another region; set AWS_REGION")
    if status is None:
        why = f"no response from {failure.server}" if failure.server else summarise(failure.text)
        return Diagnosis(Cause.OUTAGE, f"{location} is unreachable: {why}{_describe_tls(failure)}")
    if failure.is_passing or status in (409, 416):
        cause = Cause.THROTTLED if status == 429 else Cause.OUTAGE
        return Diagnosis(cause, f"{location} is failing: the server responds with {answer}")
    if _KMS.search(failure.text):
        return Diagnosis(
            Cause.REFUSED,
            f"{location}: the KMS key cannot be used ({answer}); check AWS_SSE_KMS_KEY_ID or the bucket's default key, "
            f"and allow kms:GenerateDataKey and kms:Decrypt for {credentials.describe_identity(location.scheme)}",
        )
    if status in (401, 403) or failure.code in ("ExpiredToken", "InvalidToken", "TokenRefreshRequired"):
        identity = credentials.describe_identity(location.scheme)
        return Diagnosis(
            Cause.REFUSED, f"{location}: access is denied ({answer}); check {identity} and the permissions granted"
        )
    return Diagnosis(
        Cause.NOT_FOUND if status == 404 else Cause.REFUSED,
        f"{location}: the request is refused ({answer}); check the bucket, endpoint and region",
    )


def _describe_tls(failure: _Failure) -> str:
    if re.search(r"InvalidCertificate\(\s*(Expired|NotValidYet)", failure.text):
        return "; its TLS certificate is out of date, or this machine's clock is wrong"
    if "InvalidCertificate" in failure.text or "CERTIFICATE_VERIFY_FAILED" in failure.text:
        return "; its TLS certificate is not trusted: name a private CA's file in AWS_CA_BUNDLE (S3) or SSL_CERT_FILE"
    return ""
