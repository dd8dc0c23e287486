"""The settings that a checkpoint fixes. A job applies these rules as it loads, and commands before they queue one.

This module does not import torch.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from torchtitan_diloco.config.resolved import describe_changes
from torchtitan_diloco.data.reading.streams import Source, check_streams
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.budget import AgreedBudget
from torchtitan_diloco.outer.description import agreed_in
from torchtitan_diloco.outer.samples.leases import ELASTIC, SETTING
from torchtitan_diloco.outer.spec import Identity, identity_differences
from torchtitan_diloco.store.folder import StepPaths


def require_same_model(trained: Identity, now: Identity, folder: Path) -> None:
    """Raise UserError if the checkpoint in ``folder``, whose identity is ``trained``, holds another model."""
    if names := identity_differences(trained, now):
        raise UserError(
            f"checkpoint.folder: {folder} holds another model: {describe_changes(names, trained, now)}. "
            f"{how_to_restore(names, folder)}, or change the model in a branch with another job.name"
        )


def how_to_restore(names: Collection[str], folder: Path) -> str:
    """Return the remedy for a change of these names of a model's identity."""
    if any(name.startswith("tokenizer.") for name in names) and StepPaths(folder).tokenizer.is_dir():
        settings = "" if all(name.startswith("tokenizer.") for name in names) else "the settings, and "
        return f"Restore {settings}model.hf_assets_path from the copy in {StepPaths(folder).tokenizer}"
    return "Restore the earlier values"


def require_same_order(saved: Mapping[str, Any], seed: int, shards: int) -> None:
    """Raise UserError if ``data.seed`` or ``data.shards`` differs from the ``saved`` one."""
    for key, here in (("seed", seed), ("shards", shards)):
        if saved[key] != here:
            raise UserError(
                f"data.{key}: was {saved[key]} in the checkpoint and is {here} now, so samples that were "
                "read cannot be distinguished from new ones; set it back"
            )


def require_same_corpora(streams: Iterable[str], sources: Sequence[Source]) -> None:
    """Raise UserError if one of a checkpoint's streams belongs to none of the sources."""
    if unknown := check_streams(streams, sources):
        here = ", ".join(source.name for source in sources) or "none that is prepared"
        raise UserError(
            f"data.sources.path: the checkpoint was made with another corpus (digest {unknown[0].split('/')[0]}; "
            f"here {here}); use the checkpoint's corpus, with the same data.held_out and data.held_out_from, or "
            "start a branch (docs/guides/data.md#change-the-data-of-a-run)"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopLayout:
    """The settings of an outer loop that a checkpoint's outer state must fit.

    Attributes:
        fragments, fingerprint: The number of fragments, and their ``outer.fragments.fingerprint``.
        intervals: The island's sync interval and the run's.
    """

    fragments: int
    fingerprint: str
    intervals: tuple[int, int]
    is_leased: bool
    has_budget: bool

    def require_fit(self, description: Mapping[str, Any]) -> None:
        """Raise ValueError unless the loop can restore a result of ``describe_loop``."""
        own = description["own"]
        fragments = len(description["outer"]["fragments"])
        if fragments != self.fragments:
            raise ValueError(f"it has {fragments} fragments; set semi_sync.fragments back, to {fragments}")
        if own["layout"] != self.fingerprint:
            raise ValueError(
                "it belongs to a model with other parameters, or to a different partition into fragments"
            )
        every, run = self.intervals
        was, run_was = own["sync_every"]
        # Only the ratio matters, since it converts the island's steps to the run's.
        if every * run_was != was * run:
            raise ValueError(
                f"the island's sync_every was {was} with the run's at {run_was}, and is now {every} with the run's "
                f"at {run}, so its steps would be renumbered; set [[islands]] semi_sync.sync_every back"
            )
        if "leases" in own and not self.is_leased:
            raise ValueError(f'its run has elastic data, and cannot switch back; set {SETTING} = "{ELASTIC}"')
        if not self.has_budget and (tokens := AgreedBudget.of(agreed_in(description["outer"])).tokens):
            raise ValueError(f"its run has a token budget; set training.tokens back, to {tokens}")
