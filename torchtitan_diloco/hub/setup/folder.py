"""A hub's folder: its configuration, certificates and tokens, and a folder to copy to each site.

Every file is private to its owner and replaced atomically, so that a running hub can read it at any time.
"""

import fcntl
import os
import re
import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import tomli
import tomli_w

from torchtitan_diloco.config.schema.diloco import HubConfig
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup.certificates import Identity, issue, new_authority, require_hosts
from torchtitan_diloco.net.tokens import OPERATOR, READER, read_token_table
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.util.files import with_ending, write_whole
from torchtitan_diloco.util.network import url_of

CONFIG, TOKENS, SITES = "hub.toml", "tokens.toml", "sites"
CA_CERT, CA_KEY, CERT, KEY = "ca.pem", "ca.key", "hub.pem", "hub.key"
SITE_TOKEN, SITE_SETTINGS = "island.token", "settings.toml"
ROLE_FILES = tuple(f"{role}.{kind}" for role in (OPERATOR, READER) for kind in ("token", "header"))


class HubFolder:
    """All methods raise UserError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._table, self._cert, self._key = TOKENS, CERT, KEY  # absolute, or relative to the folder

    def site(self, island: int) -> Path:
        return self.path / SITES / island_name(island)

    def site_ending(self, run: str) -> str:
        """Return the ending of the sites' credentials, with which they fit beside another run's in one folder.

        Sites keep the names with which they were set up. Those of releases up to 1.0.0 have no ending.
        """
        for name in (SITE_TOKEN, CA_CERT):  # all tokens may be revoked
            if files := list((self.path / SITES).glob(f"{island_name('*')}/{with_ending(name, '*')}")):
                return min(file.stem.removeprefix(Path(name).stem) for file in files)
        return run_ending(run)

    def create(
        self, run: str, hosts: Sequence[str], port: int, islands: int, days: int, milestone_interval: int = 0
    ) -> Identity:
        """Write a new folder, and return the hub's certificate."""
        authority = new_authority()
        hub = issue(authority, hosts, days)
        with self._editing(create=True):
            if used := [
                name
                for name in (CONFIG, TOKENS, CA_CERT, CA_KEY, CERT, KEY, *ROLE_FILES, SITES)
                if (self.path / name).exists()
            ]:
                raise UserError(
                    f"{self.path} already has {used[0]}, which would be replaced; choose another "
                    "folder, or use `hub add` or `hub renew`"
                )
            tokens = {
                name: new_token() for name in (*(island_name(i) for i in range(islands)), OPERATOR, READER)
            }
            files = {"cert": CERT, "key": KEY, "tokens": TOKENS, "dir": "hub-state"}
            everywhere = "[::]" if any(":" in host for host in hosts) else "0.0.0.0"
            config = {
                "job": {"name": run},
                "hub": {"bind": f"{everywhere}:{port}", **files},
                "milestones": {"interval": milestone_interval},
            }
            for island in range(islands):
                self._write_site(
                    island, tokens[island_name(island)], run, hosts, port, authority.certificate_pem
                )
            self._write_roles(tokens)
            self._write({CA_CERT: authority.certificate_pem, CERT: hub.certificate_pem})
            self._write(
                {
                    CA_KEY: authority.key_pem,
                    KEY: hub.key_pem,
                    TOKENS: tomli_w.dumps(tokens),
                    CONFIG: tomli_w.dumps(config),
                }
            )
        return hub

    def add(self, island: int, hosts: Sequence[str] = ()) -> None:
        """Give an island a token, and write its site's folder. By default, it uses all names of the certificate."""
        with self._editing():
            tokens, name = self._tokens(), island_name(island)
            if name in tokens:
                raise UserError(f"island {island} already has a token; to replace it, run `hub revoke` first")
            run, port = self._settings()
            require_hosts(hosts)
            authority = (self.path / CA_CERT).read_bytes() if (self.path / CA_CERT).exists() else None
            # A public certificate can have wildcards, and names of other machines.
            if not (hosts := hosts or (self._identity(CERT, KEY).hosts if authority else ())):
                raise UserError(
                    f"--host is needed without {CA_CERT}; give the name by which the island reaches the hub"
                )
            self._write_site(island, token := new_token(), run, hosts, port, authority)
            self._write({TOKENS: tomli_w.dumps({**tokens, name: token})})

    def revoke(self, island: int) -> None:
        with self._editing():
            run, _ = self._settings()
            tokens = self._tokens()
            if tokens.pop(island_name(island), None) is None:
                raise UserError(
                    f"island {island} has no token in {self.path / self._table}; it lists {', '.join(tokens)}"
                )
            # A hub does not accept an empty table.
            self._write({self._table: tomli_w.dumps(tokens or {OPERATOR: new_token()})})
            (self.site(island) / with_ending(SITE_TOKEN, self.site_ending(run))).unlink(missing_ok=True)

    def renew(self, days: int, more_hosts: Sequence[str] = ()) -> Identity:
        """Replace the hub's certificate. It keeps its key and its authority, so the sites need nothing new."""
        with self._editing():
            self._settings()
            return self._reissue(days, more_hosts)

    def _reissue(self, days: int, more_hosts: Sequence[str]) -> Identity:
        authority, old = self._identity(CA_CERT, CA_KEY), self._identity(self._cert, self._key)
        if old.certificate.issuer != authority.certificate.subject:
            raise UserError(
                f"{self.path / self._cert} was not issued by {CA_CERT}; renew it with its own authority"
            )
        if authority.expires <= datetime.now(UTC):
            raise UserError(
                f"{self.path / CA_CERT} has expired; run `hub init` in a new folder, and update every site"
            )
        new = issue(authority, [*old.hosts, *more_hosts], days, old.key)
        self._write_identity(new)
        return new

    def _write_identity(self, hub: Identity) -> None:
        """Write the certificate, and its key if that is new or shares the file."""
        if self._key == self._cert:
            self._write({self._cert: hub.certificate_pem + hub.key_pem})
            return
        key = {} if (self.path / self._key).exists() else {self._key: hub.key_pem}
        self._write(key | {self._cert: hub.certificate_pem})

    def _write_roles(self, tokens: Mapping[str, str]) -> None:
        for role in tokens.keys() & {OPERATOR, READER}:
            header = f"Authorization: Bearer {tokens[role]}\n"
            self._write({f"{role}.token": f"{tokens[role]}\n", f"{role}.header": header})

    def _write_site(
        self, island: int, token: str, run: str, hosts: Sequence[str], port: int, authority: bytes | None
    ) -> None:
        """Without an ``authority``, the hub has a public certificate."""
        token_file, ca_file = (with_ending(name, self.site_ending(run)) for name in (SITE_TOKEN, CA_CERT))
        transport = {
            "kind": "hub",
            "urls": [url_of(host, port, "https") for host in hosts],
            "token_file": token_file,
        }
        settings = {
            "job": {"name": run},
            "transport": transport | ({"ca_file": ca_file} if authority else {}),
        }
        text = f"# Add these settings to the run's TOML file, and start this site as island {island}.\n"
        text += tomli_w.dumps(settings)
        files: dict[str, str | bytes] = {token_file: f"{token}\n", SITE_SETTINGS: text}
        self._write(files | ({ca_file: authority} if authority else {}), self.site(island))

    def _write(self, files: Mapping[str, str | bytes], folder: Path | None = None) -> None:
        for name, data in files.items():
            path = (folder or self.path) / name
            path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(path, [data.encode() if isinstance(data, str) else data])

    def _tokens(self) -> dict[str, str]:
        return read_token_table(str(self.path / self._table))

    def _settings(self) -> tuple[str, int]:
        """Return the run's name and the hub's port, and check that the hub uses this folder's files."""
        if not (self.path / CONFIG).exists():
            raise UserError(f"{self.path} has no {CONFIG}; give the run's TOML file instead of the folder")
        try:
            config = tomli.loads((self.path / CONFIG).read_text("utf-8-sig"))
            hub = config.get("syncer", {}) | config.get("hub", {})
            for key, name in (("tokens", TOKENS), ("cert", CERT)):
                given = os.path.expandvars(os.path.expanduser(hub.get(key, name)))
                if (self.path / given).resolve() != (self.path / name).resolve():
                    raise UserError(
                        f"hub.{key}: {self.path / CONFIG} names {given}, but this command changes {name}; set it back, "
                        "or edit that file yourself"
                    )
            bind = hub.get("bind", HubConfig().bind)
            return str(config["job"]["name"]), int(bind.rpartition(":")[2])
        except (ValueError, LookupError, TypeError, AttributeError) as error:
            raise UserError(
                f"{self.path / CONFIG} must be TOML with job.name and a valid hub.bind ({error})"
            ) from None

    def _identity(self, certificate: str, key: str) -> Identity:
        try:
            return Identity.parse((self.path / certificate).read_bytes(), (self.path / key).read_bytes())
        except ValueError as error:
            raise UserError(
                f"{self.path}: {certificate} and {key} cannot be used ({error}); restore them"
            ) from None

    @contextmanager
    def _editing(self, create: bool = False) -> Iterator[None]:
        """Keep new files private, and let one command at a time change the folder."""
        mask = os.umask(0o077)
        try:
            if create:
                self.path.mkdir(parents=True, exist_ok=True)
            elif not (self.path / self._table).exists():
                raise UserError(
                    f"{self.path} has no {self._table}; give the file or folder that was passed to `hub init`"
                )
            with open(self.path / ".lock", "w") as lock:
                with suppress(OSError):  # some network file systems have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                yield
        except OSError as error:
            raise UserError(
                f"{error.filename or self.path}: {error.strerror}; correct the path or its permissions"
            ) from None
        finally:
            os.umask(mask)


def run_ending(run: str) -> str:
    """Turn a ``job.name`` into an ending for file names, which neither a shell nor a path's expansion changes."""
    return "-" + re.sub(r"[^\w.+-]", "_", run)


def new_token() -> str:
    return secrets.token_hex(32)
