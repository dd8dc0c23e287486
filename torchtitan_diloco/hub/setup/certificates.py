"""Issue a private certificate authority and the hub's certificates."""

import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from torchtitan_diloco.errors import UserError

AUTHORITY_DAYS = 3650
CLOCK_SKEW = timedelta(days=1)  # certificates are valid this much earlier
_LABEL = r"(?!-)[A-Za-z0-9_-]{1,63}(?<!-)"

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


@dataclass(frozen=True, slots=True)
class Identity:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: Key

    @classmethod
    def parse(cls, certificate: bytes, key: bytes) -> Self:
        """Load PEM data. Raises ValueError."""
        try:
            private = serialization.load_pem_private_key(key, password=None)
        except TypeError:
            raise ValueError("the key has a passphrase") from None
        loaded = x509.load_pem_x509_certificate(certificate)
        if not isinstance(private, Key):
            raise ValueError("the key is neither an EC nor an RSA key")
        if private.public_key() != loaded.public_key():
            raise ValueError("the key belongs to another certificate")
        return cls(loaded, private)

    @property
    def certificate_pem(self) -> bytes:
        return self.certificate.public_bytes(serialization.Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        form = serialization.PrivateFormat.PKCS8
        return self.key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())

    @property
    def hosts(self) -> list[str]:
        """The host names and addresses for which the certificate is valid."""
        found = (
            e.value for e in self.certificate.extensions if isinstance(e.value, x509.SubjectAlternativeName)
        )
        return [
            str(name.value)
            for names in found
            for name in names
            if isinstance(name, x509.DNSName | x509.IPAddress)
        ]

    @property
    def expires(self) -> datetime:
        return self.certificate.not_valid_after_utc


def new_authority() -> Identity:
    key, name = ec.generate_private_key(ec.SECP256R1()), _name("torchtitan-diloco hub authority")
    certificate = (
        _builder(name, name, key, key, datetime.now(UTC) + timedelta(days=AUTHORITY_DAYS))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(key_cert_sign=True), critical=True)
    )
    return Identity(certificate.sign(key, hashes.SHA256()), key)


def issue(authority: Identity, hosts: Sequence[str], days: int, key: Key | None = None) -> Identity:
    """Issue a server certificate, for a new key unless one is given. It ends with the authority at the latest.

    Raises UserError for an invalid host.
    """
    key = key or ec.generate_private_key(ec.SECP256R1())
    expires = min(datetime.now(UTC) + timedelta(days=days), authority.expires)
    certificate = (
        _builder(_name("hub"), authority.certificate.subject, key, authority.key, expires)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(_host, dict.fromkeys(hosts))), critical=False)
    )
    return Identity(certificate.sign(authority.key, hashes.SHA256()), key)


def require_hosts(hosts: Sequence[str], setting: str = "--host") -> None:
    """Raise UserError for an invalid host."""
    for host in hosts:
        _host(host, setting)


def _builder(
    subject: x509.Name, issuer: x509.Name, key: Key, signer: Key, expires: datetime
) -> x509.CertificateBuilder:
    """Python 3.13 and later verify strictly, and require both key identifiers."""
    return (
        x509.CertificateBuilder(issuer, subject, key.public_key(), x509.random_serial_number())
        .not_valid_before(datetime.now(UTC) - CLOCK_SKEW)
        .not_valid_after(expires)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), critical=False
        )
    )


def _name(common_name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _key_usage(key_cert_sign: bool) -> x509.KeyUsage:
    return x509.KeyUsage(False, False, False, False, False, key_cert_sign, False, False, False)


def _host(host: str, setting: str = "--host") -> x509.GeneralName:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        if (
            len(host) <= 253
            and re.fullmatch(rf"({_LABEL}\.)*{_LABEL}", host)
            and not host.rpartition(".")[2].isdigit()
        ):
            return x509.DNSName(host)
    else:
        if not address.is_unspecified and "%" not in host:
            return x509.IPAddress(address)
    raise UserError(
        f"{setting}: {host!r} is not a name or address by which islands can reach the hub; give one such as "
        "hub.example.org or 192.0.2.10, without a scheme or port"
    )
