"""Several islands of real trainers as one case of ``tests.helpers.forked_ranks``."""

import contextlib
import logging
import os
from unittest import mock

from tests.helpers import tiny
from tests.helpers.islands import without_final_sleep
from tests.unit.compat.scenario import tiny_model
from torchtitan_diloco.config.load import load_config
from torchtitan_diloco.configure import trainer_config
from torchtitan_diloco.exchange.hub_client.connection import Connection
from torchtitan_diloco.outer.kernels import buffer_pool
from torchtitan_diloco.titan.checkpoint.manager import IslandCheckpointManager


def train(
    *,
    folder: str,
    file: str,
    run_id: str,
    islands: list[dict],
    released_model: bool = False,
    stop_after: int = 0,
    empty_slots: tuple[int, ...] = (),
) -> dict:
    """Train as one rank of an island. Each island has "ranks", a rendezvous "port" and "overrides".

    Island 0 takes part in the ``empty_slots`` without a delta, as after an outage.
    """
    places = [(number, rank) for number, island in enumerate(islands) for rank in range(island["ranks"])]
    number, rank = places[int(os.environ["RANK"])]
    island = islands[number]
    os.environ.update(
        tiny.rank_environment(rank, island["ranks"], island["port"]), TORCHTITAN_DILOCO_RUN_ID=run_id
    )
    os.chdir(folder)
    with (
        tiny_model() if released_model else contextlib.nullcontext(),
        without_final_sleep(),
    ):
        loaded = (
            load_config(file, [*island["overrides"], "--island.id", str(number)]).with_model().one_island()
        )
        with contextlib.closing(trainer_config(loaded).build()) as trainer:
            if stop_after:
                stop_with_landed_slots(trainer, stop_after)
            if empty_slots and number == 0:
                trainer.method.syncs.is_passed = lambda slot, step: slot in empty_slots
            trainer.train()
    return {"finished": trainer.finished}


def stop_with_landed_slots(trainer, step: int) -> None:
    """Stop after ``step``, and let the slots in flight commit instead of withdrawing them."""
    exchange = trainer.method.after_inner_step

    def exchange_and_stop(made, tokens):
        following = exchange(made, tokens)
        if made == step:
            trainer.drain.request("SIGTERM")
        return following

    trainer.method.after_inner_step = exchange_and_stop
    if trainer.method.syncs.gateway:
        trainer.method.syncs.gateway.withdraw = lambda: None


def train_after_slow_load(**case) -> dict:
    """Like ``train``, with a load that outlasts the early download. "downloads" lists what the join still fetches."""
    logging.basicConfig(level=logging.INFO)
    dcp_load, get, downloads = IslandCheckpointManager.dcp_load, Connection.get, []

    def slow_load(self, *arguments, **named):
        if self.early_download and self.early_download._thread:
            self.early_download._thread.join()
        dcp_load(self, *arguments, **named)

    def listed_get(self, path, *arguments):
        downloads.append(path)
        get(self, path, *arguments)

    with (
        mock.patch.object(IslandCheckpointManager, "dcp_load", slow_load),
        mock.patch.object(Connection, "get", listed_get),
        mock.patch.object(buffer_pool, "SMALL", 64),  # so that the tiny checkpoint is mapped from its files
    ):
        return train(**case) | {"downloads": [path for path in downloads if path.startswith("/state")]}
