"""Run an arm on the virtual clock, with the production hub and islands."""

import gc
import logging
import tempfile
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path

import torch

from benchmarks.speed_up.arms import DECAY, RATE, TEXT_PER_ISLAND, WARM_START, Arm, Model, Run
from benchmarks.speed_up.compiled_step import held_out_loss, precision
from benchmarks.speed_up.corpus import prepare_corpus
from benchmarks.speed_up.learner import Learner
from benchmarks.speed_up.results import Outcome
from benchmarks.speed_up.workloads import Weights, batches, initial
from harness.events import events
from harness.sites import Site, setup_of, virtual_network
from harness.virtual_network import Route
from torchtitan_diloco.config.schema.diloco import IslandConfig
from torchtitan_diloco.exchange.gossip.mailbox import MemoryMailbox
from torchtitan_diloco.island.replica import Replica
from torchtitan_diloco.net.inbox import Inbox
from torchtitan_diloco.observe.token_counts import TokenCounts, total_counts
from torchtitan_diloco.semi_sync import make_method

WARM_START_RATE = 0.008
LEASE_STEPS = 30.0
"""The hub's heartbeat timeout. No island fails, so a long one only saves the work of simulating heartbeats."""


def prepare(model: Model) -> None:
    """Set this process up for `train`, and write the model's corpus. Raises UserError."""
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    prepare_corpus(model)
    gc.freeze()  # so that no collection scans the imported modules


def train(run: Run) -> Outcome:
    """Return the run's final held-out ``loss``, its ``time`` in batches of the fastest island, and its counts."""
    model = run.arm.model
    islands = len(run.arm.slowdowns)
    warm_steps = run.settings.get(WARM_START, 0)
    start = _warm_start(model, run.seed, warm_steps) if warm_steps else initial(model, run.seed)
    data = batches(model, run.seed, is_mixed=not run.settings.get(TEXT_PER_ISLAND))[warm_steps:]
    if run.arm.method == "equal":
        unread = [iter(data[island::islands]) for island in range(islands)]
    else:
        unread = [iter(data)] * islands  # whichever island is ready takes the next batch
    learners = [Learner(run, island, start, unread[island]) for island in range(islands)]
    if learners[0].config.semi_sync.traits.gossip:
        weights, outcome = _with_gossip(learners)
    elif learners[0].config.semi_sync.traits.standalone:
        for step in range(1, learners[0].config.training.steps + 1):
            learners[0].train(step)
        weights = learners[0].weights
        outcome = {"time": run.steps}
    else:
        weights, outcome = _through_hub(run, learners)
    return {"loss": held_out_loss(model, weights), "precision": precision(model)} | outcome


@cache
def _warm_start(model: Model, seed: int, steps: int) -> Weights:
    """Return the weights after the seed's first batches, at a rate that does not decay."""
    run = Run(Arm("warm start", "alone", model=model), steps, seed, {RATE: WARM_START_RATE, DECAY: 0.0})
    learner = Learner(run, 0, initial(model, seed), iter(batches(model, seed)))
    for step in range(1, steps + 1):
        learner.train(step)
    return {name: weight.detach() for name, weight in learner.weights.items()}


def _through_hub(run: Run, learners: Sequence[Learner]) -> tuple[Weights, Outcome]:
    """Return the hub's final anchors, the time until the last island has ended, and the counts."""
    link = run.arm.link
    sites = []
    with virtual_network(LEASE_STEPS) as network, tempfile.TemporaryDirectory() as folder:
        one_way = 0.0  # a lone island's hub is at its own site
        if run.arm.method != "alone":
            network.hub_link_s = link.hub_steps
            one_way = link.exchange_steps / 2 - link.hub_steps
        for island, learner in enumerate(learners):
            learner.site = Site(
                network,
                learner.config.semi_sync,
                learner.config.training.steps,
                IslandConfig(id=island),
                learner,
                Path(folder),
                step_s=run.arm.slowdowns[island],
                route=Route(one_way, one_way),
                save_every=10**9,
            )
            sites.append(learner.site)
            network.clock.spawn(learner.site.run_job)
        network.clock.run(2 * run.steps, lambda: all(site.done for site in sites))
        comparisons = [event for island in Path(folder).iterdir() for event in events(island, "comparison")]
    if not all(site.done for site in sites):
        raise TimeoutError(
            f"{run.arm.name}: the run has not ended; its hub is at slot {network.hub.run.state.slot}"
        )
    weights = {name: torch.empty_like(tensor) for name, tensor in learners[0].weights.items()}
    for fragment, state in zip(sites[0].method.loop.fragments, network.hub.run.state.states, strict=True):
        for piece, values in fragment.views(state.anchor):
            weights[piece.spec.name][piece.start : piece.stop] = values
    tokens = total_counts(site.method.loop.token_account.counts() for site in sites)
    return weights, {
        "time": round(network.clock.now * run.batches_per_step, 1),
        "slots_by_deltas": Counter(str(len(record.participants)) for record in network.store.journal),
        "trained": tokens.trained,
        "merged": tokens.merged,
        "lost": tokens.lost,
        "comparisons": Counter(event["state"] for event in comparisons),
    }


def _with_gossip(learners: Sequence[Learner]) -> tuple[Weights, Outcome]:
    """Return the final average and the counts. Gossip needs real threads, so the run has no virtual time."""
    mailbox = partial(MemoryMailbox, Inbox())
    stepping = threading.Lock()  # a compiled function fails at random when threads call it at once

    def run_island(island: int, learner: Learner) -> TokenCounts:
        steps = learner.config.training.steps
        # Gossip sends messages per top-level module. Nesting the model saves most of them and changes no result.
        replica = Replica([torch.nn.Sequential(*learner.replica.model_parts)], learner.replica.optimizers)
        setup = setup_of(
            learner.config.semi_sync, steps, island, replica, None, make_transport=None, make_mailbox=mailbox
        )
        method = make_method(setup)
        try:
            method.join(0)
            for step in range(1, steps + 1):
                with stepping:
                    trained = learner.train(step)
                method.after_inner_step(step, trained)
        finally:
            method.leave("done")
        return method.token_account.counts()

    with ThreadPoolExecutor(len(learners)) as pool:
        tokens = total_counts(list(pool.map(run_island, range(len(learners)), learners)))
    return learners[0].weights, {"trained": tokens.trained, "merged": tokens.merged, "lost": tokens.lost}
