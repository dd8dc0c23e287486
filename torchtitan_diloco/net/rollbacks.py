"""The messages of `torchtitan-diloco rollback`, and its client for a hub."""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import httpx
import msgspec

from torchtitan_diloco.checkpoint.commit_marker import Files
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.net.reports import RemoteRun
from torchtitan_diloco.outer.budget import merged_tokens
from torchtitan_diloco.outer.rollback import Rollback
from torchtitan_diloco.outer.schema import Natural

ROUTE = "/rollback"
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
