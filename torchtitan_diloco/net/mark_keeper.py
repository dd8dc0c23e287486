"""Keep the marks of a Lighthouse across its restarts. ``net.marks`` explains what they are.

The `lighthouse` command uses this module, so it does not import torch.
"""

import logging
from collections.abc import Iterable
from pathlib import Path

from msgspec.structs import replace

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import UserError, os_reason
from torchtitan_diloco.net.mark_ids import name_digest, signed_in, spell, spelled_in
from torchtitan_diloco.net.marks import TICK_S, Mark
from torchtitan_diloco.net.signatures import public_key
from torchtitan_diloco.net.tokens import RunKey
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.store.migrations.marks import ascending_times, unsigned_marks_of_token
from torchtitan_diloco.util.files import write_whole

logger = logging.getLogger(__name__)

_ANY_KEY = RunKey(b"")
"""Stands in for the run's token where stored marks are only shown."""


class MarkKeeper:
    """Keeps a Lighthouse's marks in a file, so that its restart forgets neither where a model is nor that a run has ended.

    The file is in the run's ``folder``, and has one replica id a line. It takes only signed marks, which it can check
    without their tokens. So an unsigned one in the file is from release 1.0.0 or older. A disk error never stops the
    Lighthouse.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._path = RunPaths(folder).lighthouse_marks
        self._kept: list[str] = []
        self._is_written = True
        self._has_warned = False

    def load(self, config: RunConfig) -> list[str]:
        """Return the replica ids that a restarted Lighthouse must be sent.

        Raises UserError if the run has unsigned marks, and this machine lacks the token to sign them.
        """
        text = self._read()
        if unsigned := _unsigned_in(text):
            key = self._key_for(unsigned.get(name_digest(config.job.name), []), config)
            self.keep([*_signed_with(key, unsigned), text])
        else:
            self._kept = _compact(text)
        return self._kept

    def stored(self, key: RunKey | None) -> list[str]:
        """Return the stored replica ids to a command that changes nothing. ``key`` is that of this machine, if any."""
        text = self._read()
        signer = key or _ANY_KEY
        replicas = [text]
        for name, marks in _unsigned_in(text).items():
            # An island with another token is refused before it gets a model.
            tags = [mark.tag for mark in marks if not mark.is_empty] or [marks[-1].tag]
            tag = signer.tag if signer.tag in tags else tags[-1]
            replicas += _in_order(name, unsigned_marks_of_token(marks, {tag}), signer)
        return _compact(" ".join(replicas))

    def _read(self) -> str:
        try:
            return self._path.read_text(errors="replace")
        except FileNotFoundError:
            return ""  # no mark has been kept yet
        except OSError as error:
            logger.warning("cannot read %s: %s", self._path, os_reason(error))
            return ""

    def _key_for(self, marks: list[Mark], config: RunConfig) -> RunKey:
        """Return the key of the token under which a run has left these unsigned marks. Raises UserError."""
        try:
            key = RunKey.of(config.transport)
        except UserError as error:
            problem = f"the run's token cannot be read here ({error})"
        else:
            tags = {mark.tag for mark in marks if mark.tag and not mark.is_empty}
            if not tags or tags & _tags_of(key):
                return key
            problem = "this machine has another token than the run"
        raise UserError(
            f"{self._path} has marks of an earlier release, which must be signed once, but {problem}; copy the token "
            "from a site of the run to a new file, and start the Lighthouse once with --transport.token_file FILE "
            "(docs/guides/upgrading.md#install-a-new-release)"
        )

    def keep(self, replicas: Iterable[str]) -> None:
        """Add the marks among some replica ids, which come oldest first, to those of the earlier calls."""
        marks = _compact(" ".join([*self._kept, *replicas]))
        if marks == self._kept and self._is_written:
            return
        self._kept = marks
        self._is_written = False
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_whole(self._path, [f"{line}\n".encode() for line in marks])
        except OSError as error:
            if not self._has_warned:
                why = os_reason(error)
                logger.warning("cannot write %s (%s), so a restart will forget the run", self._path, why)
            self._has_warned = True
        else:
            self._is_written = True


def _compact(text: str) -> list[str]:
    """Return one replica id for each run, because every id counts as a silent replica after a restart."""
    runs: dict[str, list[str]] = {}
    for each in signed_in(text):
        runs.setdefault(each.name, []).append(each.text)
    return [":".join(texts) for texts in runs.values()]


def _unsigned_in(text: str) -> dict[str, list[Mark]]:
    """Return the unsigned marks, oldest first, by the digest of the run's name."""
    runs: dict[str, list[Mark]] = {}
    for each in spelled_in(text):
        if not each.is_signed:
            runs.setdefault(each.name, []).append(each.mark)
    return runs


def _tags_of(key: RunKey) -> set[str]:
    """A Lighthouse of release 1.0.0 also stores the marks of upgraded islands, without their signatures."""
    return {key.tag, public_key(key)}


def _signed_with(key: RunKey, unsigned: dict[str, list[Mark]]) -> list[str]:
    """Return replica ids for those of the ``unsigned`` marks that belong to a token."""
    replicas = []
    for name, marks in unsigned.items():
        own = unsigned_marks_of_token(marks, _tags_of(key))
        logger.info(
            "signing %d of the %d marks that an earlier release has stored for a run", len(own), len(marks)
        )
        replicas += _in_order(name, own, key)
    return replicas


def _in_order(name: str, marks: list[Mark], key: RunKey) -> list[str]:
    """Sign marks that are in the order of their arrival, with times that keep this order."""
    times = ascending_times([mark.sent for mark in marks], TICK_S)
    return [spell(name, replace(mark, sent=sent), key) for mark, sent in zip(marks, times, strict=True)]
