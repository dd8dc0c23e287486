"""The messages of `torchtitan-diloco rollback`, its client for a hub, and how commands learn of it from a Lighthouse."""

import logging
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import httpx
import msgspec

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.errors import Resumable, UserError
from torchtitan_diloco.net.mark_queries import with_news
from torchtitan_diloco.net.marks import marks_of_run, replica_ids
from torchtitan_diloco.net.reachability import moved_address, needs_lighthouse
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.outer.budget import merged_tokens
from torchtitan_diloco.outer.history.lineage import tokens_of
from torchtitan_diloco.outer.history.origin import UNKNOWN, origin_of
from torchtitan_diloco.outer.history.rollback import Rollback, generation_of, standing
from torchtitan_diloco.store.commit_marker import Files
from torchtitan_diloco.store.rollback_requests import read_news, store_news
from torchtitan_diloco.store.rollbacks import newest_state
from torchtitan_diloco.util.schema import Natural

logger = logging.getLogger(__name__)

ROUTE = "/rollback"
ASK_S = 5.0
CANNOT_SKIP = (
    "--skip-data: the run has recorded no data positions, as before release 1.0 without [[data.sources]]; to skip the data "
    "anyway, roll back without this option while the islands train, because their loaders then keep their positions"
)


class RollbackRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    step: Natural
    skip_data: bool = False


class Target(msgspec.Struct, frozen=True):
    """A step that the run can return to, with the run's merged tokens at that step."""

    step: int
    slot: int
    tokens: int
    kept_as: str

    @classmethod
    def of(cls, step: int, state: Mapping[str, Any], kept_as: str, files: Files | None = None) -> "Target":
        """The fragments count by the size of their anchors in ``files``, as in `status`; without those, equally."""
        counts = [fragment["tokens"] for fragment in state["fragments"]]
        sizes = Counter[str]()
        for name, (size, _) in (files or {}).items():
            sizes[name.removesuffix(".safetensors").partition("@")[0]] += size
        tokens = merged_tokens(counts, [sizes[f"anchor.{i}"] or 1 for i in range(len(counts))])
        return cls(step, state["slot"], tokens, kept_as)


class History(msgspec.Struct, frozen=True):
    """A run's targets, oldest first, and its rollbacks so far.

    Attributes:
        remedy: What to do if there is no target.
        damaged: The checkpoints and milestones whose files are missing or truncated, each with the reason.
    """

    targets: list[Target]
    rollbacks: tuple[Rollback, ...]
    remedy: str
    damaged: list[tuple[Target, str]] = []

    def require(self, step: int) -> None:
        """Raise UserError unless the run can return to ``step``."""
        steps = sorted({target.step for target in self.targets})
        if step not in steps:
            choices = f"the run can return to steps {', '.join(map(str, steps))}" if steps else self.remedy
            damage = ", ".join(f"{one.kept_as} ({why})" for one, why in self.damaged if one.step == step)
            problem = f"damaged: {damage}" if damage else "there is no milestone or checkpoint of that step"
            raise UserError(f"--step {step}: {problem}; {choices}")

    @classmethod
    def of(cls, found: list[tuple[Target, str]], rollbacks: tuple[Rollback, ...], remedy: str) -> "History":
        """``found`` has each target with its damage, or with ""."""
        found = sorted(found, key=lambda pair: pair[0].step)
        return cls(
            [one for one, why in found if not why], rollbacks, remedy, [pair for pair in found if pair[1]]
        )


def ask_lighthouse(config: RunConfig, island: int, folder: Path, checkpoints: Path) -> None:
    """Store in an island's folder what has happened to the run since its last job. Without an answer, the folder stands."""
    if not needs_lighthouse(config) or (state := newest_state(checkpoints)) is None:
        return
    try:
        address = moved_address(config) or config.lighthouse.address
        replicas = replica_ids(address, ASK_S) if address else []
    except (Resumable, UserError) as error:
        logger.info("a rollback at another site would go unnoticed: %s", error)
        return
    marks = marks_of_run(replicas, config.job.name)
    began = (origin_of(state) or UNKNOWN).began
    held = standing(generation_of(state), tokens_of(state))
    store_news(folder, with_news(read_news(folder), marks, island, began, held))


class RemoteRollback(RemoteRun):
    """Rolls back through a hub. Methods raise UserError."""

    role = "operator"

    def history(self) -> History:
        return self._decode(self._send("GET", ROUTE))

    def roll_back(self, request: RollbackRequest) -> None:
        """Return once the hub has stored the rolled-back state, which takes as long as reading and writing it."""
        timeout = httpx.Timeout(None, connect=self._client.timeout.connect)
        self._decode(self._send("POST", ROUTE, json=msgspec.to_builtins(request), timeout=timeout))

    def _decode(self, response: httpx.Response) -> History:
        unknown = "cannot roll back; give the address of a hub, or upgrade that hub"
        return self._reply(response, History, unknown, "use --list to check whether the run was rolled back")
