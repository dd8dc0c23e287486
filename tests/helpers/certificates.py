"""A private certificate authority and a hub certificate, as `hub init` issues them."""

from pathlib import Path

from torchtitan_diloco.hub.setup.certificates import issue, new_authority

DOCS = Path(__file__).parents[2] / "docs" / "guides" / "hub.md"
HOST = "hub.example.org"


def make_certificates(folder: Path, host: str = HOST, *more: str) -> tuple[str, str, str]:
    """Return the (CA, certificate, key) PEM files for ``host``, a host name or IP address."""
    folder.mkdir(parents=True, exist_ok=True)
    hub = issue(authority := new_authority(), [host, *more], days=365)
    files = {
        "ca.pem": authority.certificate_pem,
        "ca.key": authority.key_pem,
        "hub.pem": hub.certificate_pem,
        "hub.key": hub.key_pem,
    }
    for name, data in files.items():
        (folder / name).touch(0o600)
        (folder / name).write_bytes(data)
    return tuple(str(folder / name) for name in ("ca.pem", "hub.pem", "hub.key"))  # type: ignore[return-value]
