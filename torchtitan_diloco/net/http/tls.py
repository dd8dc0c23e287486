"""Validate the hub's TLS certificate and configure clients. Verification is never skipped."""

import ssl
from pathlib import Path

from torchtitan_diloco.errors import Finding, Unanswered, UserError, error_chain

OUT_OF_DATE = {9: "is not valid yet", 10: "has expired"}
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and X509_V_ERR_CERT_HAS_EXPIRED."""


def check_certificate(cert: str, key: str) -> None:
    """Raises UserError, naming the setting, unless a hub can serve https with these two PEM files (key "": in cert)."""
    if cert:
        server_context(cert, key)
    elif key:
        raise UserError(
            Finding("hub.key: a key is of no use without hub.cert", "give the certificate as well")
        )


def server_context(cert: str, key: str) -> ssl.SSLContext:
    """Create a TLS context that serves this certificate. Raises UserError naming the setting."""
    for setting, path in (("hub.cert", cert), ("hub.key", key)):
        if path:
            _require_readable(setting, path)
    encrypted = False

    def password() -> str:
        nonlocal encrypted
        encrypted = True
        return ""

    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        context.load_cert_chain(cert, key or None, password)
    except ssl.SSLError as error:
        named = f"hub.key: {key}" if key else f"hub.cert: {cert}"
        if encrypted:
            message = Finding(
                f"{named} has a passphrase, which is not supported", "remove it with `openssl pkey`"
            )
        elif error.reason == "KEY_VALUES_MISMATCH":
            message = Finding(
                f"{named} holds the key of another certificate than {cert}",
                "give the key of that certificate",
            )
        elif not key and "PRIVATE KEY" not in Path(cert).read_text(errors="replace"):
            message = Finding(
                f"hub.key is empty, and {cert} (hub.cert) holds no key", "give the file of its key"
            )
        else:
            message = Finding(
                f"hub.cert: {cert} and {named} are not a certificate and key ({_reason(error)})",
                "give PEM files",
            )
        raise UserError(message) from None
    return context


def client_context(ca_file: str, setting: str = "transport.ca_file") -> ssl.SSLContext:
    """Create the TLS context that verifies the hub. Raises UserError naming ``setting``."""
    if not ca_file:
        return ssl.create_default_context()
    _require_readable(setting, ca_file)
    try:
        return ssl.create_default_context(cafile=ca_file)
    except ssl.SSLError as error:
        raise UserError(
            Finding(
                f"{setting}: {ca_file} holds no certificate ({_reason(error)})",
                "give the PEM file of the hub's authority",
            )
        ) from None


def distrust(
    error: BaseException | None, url: str, ca_file: str, setting: str = "transport.ca_file"
) -> UserError | None:
    """Return a user-facing message if a request failed certificate verification.

    The error is `Unanswered` if the certificate is only out of date, which needs no change on the client.
    """
    for cause in error_chain(error):
        if isinstance(cause, ssl.SSLCertVerificationError):
            if fault := OUT_OF_DATE.get(cause.verify_code):
                return Unanswered(
                    f"the certificate of {url} {fault}; run `torchtitan-diloco hub renew` on the hub's host, and "
                    "check the clocks of both machines"
                )
            checked = ca_file or "the system's authorities"
            return UserError(
                Finding(
                    f"{setting}: the certificate of {url} failed verification against {checked} "
                    f"({cause.verify_message})",
                    "give the file of the authority that signed the hub's certificate, and "
                    "use an address that the hub's certificate names",
                )
            )
    return None


def _require_readable(setting: str, path: str) -> None:
    try:
        with open(path, "rb") as file:
            file.read(1)
    except OSError as error:
        raise UserError(
            Finding(
                f"{setting}: {path} cannot be read ({error.strerror})", "correct the path or its permissions"
            )
        ) from None


def _reason(error: ssl.SSLError) -> str:
    return (error.reason or str(error)).replace("_", " ").lower()
