"""The folder of a hub that starts from the run's own file, which names its certificate and tokens."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import tomli
import tomli_w

from torchtitan_diloco.config.branches import is_branch
from torchtitan_diloco.config.defaults import bind_for
from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.parsing.expansion import hub_paths, require_expanded
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.hub.setup.certificates import Identity, issue, new_authority, require_hosts
from torchtitan_diloco.hub.setup.folder import (
    CA_CERT,
    CA_KEY,
    CERT,
    CONFIG,
    KEY,
    ROLE_FILES,
    SITE_TOKEN,
    SITES,
    TOKENS,
    HubFolder,
    new_token,
    run_ending,
)
from torchtitan_diloco.net.reachability import needs_hub
from torchtitan_diloco.net.tokens import OPERATOR, READER
from torchtitan_diloco.store.folder import island_name
from torchtitan_diloco.store.hub_state import owner_of
from torchtitan_diloco.util.files import with_ending


class RunHubFolder(HubFolder):
    """The folder that holds ``hub.tokens``. The constructor and all methods raise UserError.

    Attributes:
        is_guest: Whether the run is a branch in the folder of another run, whose credentials it then uses.
        site_token, site_ca: The names of the credentials at the sites.
        site_suffix: The ending of the run's other files there.
        host_suffix: The ending of its files in this folder.
    """

    def __init__(self, run: Resolved) -> None:
        require_expanded(run.config, hub_paths(run.config))
        _require_settings(run)
        self._run, hub = run, run.config.hub
        super().__init__(Path(hub.tokens).parent)
        self._table = Path(hub.tokens).name
        self._cert, self._key = (str(Path(file).absolute()) for file in (hub.cert, hub.key or hub.cert))
        self.is_guest = is_branch(run.config) and self._other_run() is not None
        ending = self.site_ending(run.config.job.name)
        self.site_token = with_ending(SITE_TOKEN, ending)
        self.site_ca = with_ending(CA_CERT, ending)
        self.host_suffix = run_ending(run.config.job.name) if self.is_guest else ""
        self.site_suffix = self.host_suffix or ending

    def files_for(self, island: int) -> Path:
        """Return the folder whose files are copied to an island's site."""
        return self.path / f"{SITES}{self.host_suffix}" / island_name(island)

    @property
    def has_authority(self) -> bool:
        """Whether the sites need the folder's CA, which may have yet to be created."""
        is_new = not Path(self._cert).exists()
        return bool(self._run.config.hub.cert) and (is_new or (self.path / CA_CERT).exists())

    @property
    def can_issue(self) -> bool:
        """Whether the folder has the key of that CA too, or will."""
        return self.has_authority and (not Path(self._cert).exists() or (self.path / CA_KEY).exists())

    @property
    def credentials(self) -> list[Path]:
        """The files and folders beside ``hub.tokens`` that a later `hub init` keeps."""
        return [self.path / name for name in (CA_CERT, CA_KEY, SITES)]

    def is_revoked(self, island: int) -> bool:
        has_table = (self.path / self._table).exists()
        return has_table and self.site(island).exists() and island_name(island) not in self._tokens()

    def update(
        self,
        sites: Mapping[int, Mapping[str, str]],
        files: Mapping[str, str],
        hosts: Sequence[str],
        days: int,
    ) -> Identity | None:
        """Create the credentials that are missing, keep the others, and return the hub's certificate if it is private.

        Args:
            sites: Island -> the files of its site's folder, apart from credentials.
            files: Other files to write in the hub's folder.
            hosts: Names for the certificate besides those of ``transport.urls``.
        """
        named = [urlsplit(url).hostname or "" for url in _urls(self._run)]
        require_hosts(named, "transport.urls")
        require_hosts(hosts)
        self._refuse_other_state()
        self._refuse_other_run()
        with self._editing(create=True):
            is_new = not (self.path / self._table).exists()
            if is_new and (used := [name for name in ROLE_FILES if (self.path / name).exists()]):
                raise UserError(
                    f"{self.path / used[0]} would be replaced; remove it, or restore {self._table} beside it"
                )
            tokens = {OPERATOR: new_token(), READER: new_token()} if is_new else self._tokens()
            if self.is_guest and (new := [island for island in sites if island_name(island) not in tokens]):
                raise UserError(
                    f"island {new[0]} has no token, and a branch uses those of the run in this folder; run `hub add` "
                    f"with that run's file, or copy {self._run.path.name} to a folder of its own and run `hub init` there"
                )
            tokens = {island_name(island): new_token() for island in sites} | tokens
            hub = self._certify([*named, *hosts], days) if self.has_authority else None
            self._write({self._table: tomli_w.dumps(tokens), **files})
            self._write_roles(tokens)
            authority = {self.site_ca: (self.path / CA_CERT).read_bytes()} if hub else {}
            for island, own in sites.items():
                token = {self.site_token: f"{tokens[island_name(island)]}\n"}
                credentials: dict[str, str | bytes] = {} if self.is_guest else {**token, **authority}
                self._write({**own, **credentials}, self.files_for(island))
        return hub

    def _certify(self, hosts: list[str], days: int) -> Identity:
        if Path(self._cert).exists():
            hub = self._identity(self._cert, self._key)
            known = {host.lower() for host in hub.hosts}
            # Without the CA's key, the certificate is an institution's, and may have wildcards.
            is_kept = known.issuperset(map(str.lower, hosts)) or not self.can_issue
            return hub if is_kept else self._reissue(days, hosts)
        if Path(self._key).exists():
            raise UserError(f"hub.key: {self._key} would be replaced; remove it, or restore {self._cert}")
        if (self.path / CA_CERT).exists() or (self.path / CA_KEY).exists():
            authority = self._identity(CA_CERT, CA_KEY)
        else:
            authority = new_authority()
            self._write({CA_KEY: authority.key_pem, CA_CERT: authority.certificate_pem})
        hub = issue(authority, hosts or ["localhost"], days)
        self._write_identity(hub)
        return hub

    def _refuse_other_state(self) -> None:
        """A hub that has started from hub.toml so far must keep its state when it changes to the run's file."""
        try:
            written = tomli.loads((self.path / CONFIG).read_text("utf-8-sig"))
            state = self.path / (written.get("syncer", {}) | written.get("hub", {}))["dir"]
        except (OSError, ValueError, LookupError, TypeError):
            return
        config, owner = self._run.config, owner_of(state)
        if owner and owner.name == config.job.name and state.resolve() != hub_folder(config).resolve():
            raise UserError(
                f"hub.dir: the hub of {CONFIG} keeps this run's state in {state}; set hub.dir to that folder in "
                f"{self._run.path}"
            )

    def _refuse_other_run(self) -> None:
        """The sites' commands and the backup script serve one run, apart from its branches."""
        if self.is_guest or not (other := self._other_run()):
            return
        name, file = other
        raise UserError(
            f"{file.parent} belongs to the run {name}, whose commands this would replace; copy "
            f"{self._run.path.name} to a folder of its own, and run `hub init` there. If that run is over, "
            f"delete {self.path / SITES / island_name('*') / file.name} instead"
        )

    def _other_run(self) -> tuple[str, Path] | None:
        """Return the name and a file of another run in the sites' folders. A renamed run keeps its file's name."""
        for file in sorted((self.path / SITES).glob(f"{island_name('*')}/*.toml")):
            try:
                name = tomli.loads(file.read_text("utf-8-sig"))["job"]["name"]
            except (OSError, ValueError, LookupError, TypeError):
                continue  # `hub init` has not written it
            if name != self._run.config.job.name and file.name != self._run.path.name:
                return name, file
        return None

    def _settings(self) -> tuple[str, int]:
        config = self._run.config
        return config.job.name, int(config.hub.bind.rpartition(":")[2])


def _urls(run: Resolved) -> list[str]:
    """Return the hub's addresses, including those that single islands use."""
    own = (url for table in run.config.islands for url in table.settings.get("transport.urls", ()))
    return list(dict.fromkeys([*run.config.transport.urls, *own]))


def _require_settings(run: Resolved) -> None:
    """Raise UserError with the lines to add, unless islands could connect to a hub that starts from this file."""
    config, urls = run.config, _urls(run)
    if not needs_hub(config) or (config.transport.traits.hub_http and not urls):
        raise UserError(
            f'{run.path} names no hub; under [transport], set kind = "hub" and urls = ["https://HOST:29520"], with a '
            'semi_sync.method such as "diloco"'
        )
    places, hub = [urlsplit(url) for url in urls], config.hub
    if hub.cert and (plain := [place.geturl() for place in places if place.scheme != "https"]):
        raise UserError(f"transport.urls: {plain[0]} must begin with https://, since hub.cert is set")
    missing = {} if hub.tokens else {"tokens": TOKENS}
    if not hub.cert and any(place.scheme == "https" for place in places):
        missing |= {"cert": CERT, "key": hub.key or KEY}
    if urls and "hub.bind" not in run.written and hub.bind != bind_for(urls):
        missing["bind"] = bind_for(urls)
    if missing:
        lines = ", ".join(tomli_w.dumps(missing).splitlines())
        raise UserError(f"{run.path} lacks settings of the hub; under [hub], add {lines}")
