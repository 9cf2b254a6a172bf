"""Temporary certificate authorities and certificates, mounted like a Secret in a pod."""

from __future__ import annotations

import datetime
import itertools
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

NAME = "gala-learners.lab.svc"
Key = ec.EllipticCurvePrivateKey | ed25519.Ed25519PrivateKey | rsa.RSAPrivateKey
HOUR = datetime.timedelta(hours=1)
_numbers = itertools.count()


class Authority:
    """A certificate authority that signs learner certificates."""

    def __init__(self, *, is_strict: bool = False) -> None:
        """Only a strict one has the extensions that Python demands by default, and that EKS leaves out."""
        self._is_strict = is_strict
        self._key = ec.generate_private_key(ec.SECP256R1())
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"authority {next(_numbers)}")])
        own = self._certificate(self._name, self._key, (-1, 48))  # it may be made at collection, hours before its use
        own = own.add_extension(x509.BasicConstraints(True, None), critical=True)
        if is_strict:
            own = own.add_extension(x509.KeyUsage(*[False] * 5, True, True, False, False), critical=True)
        self.root = _pem(own.sign(self._key, hashes.SHA256()))

    def secret(
        self, name: str = NAME, *, hours: tuple[int, int] = (-1, 1), server_only: bool = False, key: Key | None = None
    ) -> dict[str, bytes]:
        """Return Secret data with a new certificate for `name`. `hours` is its validity period, relative to now."""
        key = key or ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "learner")])
        made = self._certificate(subject, key, hours).add_extension(
            x509.SubjectAlternativeName([x509.DNSName(name)]), critical=False
        )
        if server_only:
            made = made.add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        private = key.private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        )
        return {"ca.crt": self.root, "tls.crt": _pem(made.sign(self._key, hashes.SHA256())), "tls.key": private}

    def _certificate(self, subject: x509.Name, key: Key, hours: tuple[int, int] = (-1, 1)) -> x509.CertificateBuilder:
        now = datetime.datetime.now(datetime.UTC)
        made = (
            x509.CertificateBuilder()
            .subject_name(subject)
            .issuer_name(self._name)
            .public_key(key.public_key())
            .serial_number(x509.random_serial_number())
            .not_valid_before(now + hours[0] * HOUR)
            .not_valid_after(now + hours[1] * HOUR)
        )
        if self._is_strict:
            made = made.add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
            made = made.add_extension(
                x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False
            )
        return made


def mount(folder: Path, data: dict[str, bytes]) -> Path:
    """Write or atomically replace a Secret's files as the kubelet does, and return the folder."""
    version = folder / f"..version-{next(_numbers)}"
    version.mkdir(parents=True)
    for name, content in data.items():
        (version / name).write_bytes(content)
        if not (folder / name).is_symlink():
            (folder / name).symlink_to(f"..data/{name}")
    link = folder / "..data_tmp"
    link.symlink_to(version.name)
    link.rename(folder / "..data")
    return folder


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)
