"""One local run from its resolved configuration to its exit code."""

import os
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import tomli
import tomli_w
from rich.console import Console

from torchtitan_diloco.config.folders import hub_folder
from torchtitan_diloco.config.load import Resolved, load_again, to_toml
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.catalog import run_tokenizer_digest
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.validation.titan import require_supported
from torchtitan_diloco.errors import EXIT_DONE, EXIT_FAILED, EXIT_RESUMABLE, Finding, UserError
from torchtitan_diloco.net.tokens import fall_back_to
from torchtitan_diloco.observe.milestone_command import following
from torchtitan_diloco.observe.milestone_publishers import HubPublisher, subject_of
from torchtitan_diloco.observe.reading import anchor_agreement
from torchtitan_diloco.observe.score_curves import ScoreCurves
from torchtitan_diloco.observe.summary.folder import read_folders
from torchtitan_diloco.observe.summary.island_log import has_pending_request
from torchtitan_diloco.observe.views.alerts import has_diverged
from torchtitan_diloco.outer.slots import own_steps
from torchtitan_diloco.store.events import RUN_ID
from torchtitan_diloco.store.folder import (
    HubPaths,
    IslandPaths,
    LogPaths,
    MilestonesPaths,
    RunPaths,
    island_name,
)
from torchtitan_diloco.store.hub_state import set_aside
from torchtitan_diloco.store.milestone_progress import command_failure_in, forget_command
from torchtitan_diloco.store.rollbacks import requested_rollbacks
from torchtitan_diloco.util.files import mode_of_copy
from torchtitan_diloco.util.network import is_loopback, split_address
from torchtitan_diloco.util.process import adopt_orphans, children_of
from torchtitan_diloco.workflows.check import findings
from torchtitan_diloco.workflows.run.command import (
    INCARNATION,
    Gpus,
    Launch,
    describe_gpus,
    divide_gpus,
    torchrun_command,
    trainer_environment,
    visible_gpus,
)
from torchtitan_diloco.workflows.run.display import (
    AlertFeed,
    LocalAlerts,
    View,
    make_console,
    print_closing,
    say,
)
from torchtitan_diloco.workflows.run.folder import (
    DataIdentity,
    Decision,
    Plan,
    RunFolder,
    decide,
    require_same_data,
    run_record,
)
from torchtitan_diloco.workflows.run.server import LocalServer, given_address, require_server, server_of
from torchtitan_diloco.workflows.run.signals import StopRequests, stop_requests
from torchtitan_diloco.workflows.run.supervisor import (
    DRAIN_LIMIT_S,
    Island,
    LoggedChild,
    Phase,
    Supervisor,
    kill_descendants,
)

DEVICE_DEFAULTS = ("training.mixed_precision_param", "compile.enable")
"""Settings that the trainer adapts to the device unless the user sets them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A local run as requested on the command line."""

    config: RunConfig
    ranks: dict[int, int]
    """Island id -> processes, in order."""
    max_restarts: int
    fresh: bool
    drain_limit_s: float = DRAIN_LIMIT_S
    defaulted: frozenset[str] = frozenset()
    """Keys that the user did not set."""
    resolved: Resolved = field(compare=False, repr=False)
    """The loaded file that ``config`` comes from."""

    @property
    def has_begun(self) -> bool:
        """Whether ``config`` has the defaults of a stored run."""
        return self.resolved.defaults.source is DefaultsSource.RUN

    def as_new_run(self) -> "Request":
        """Return the request with the defaults of a new run. Raises ConfigError."""
        resolved = load_again(self.resolved, RunDefaults())
        return replace(self, config=resolved.config, resolved=resolved)

    def check(self, purpose: findings.Purpose) -> list[Finding]:
        """Return the findings about ``config``, which a sweep or the launcher may have changed."""
        return findings.check(replace(self.resolved, config=self.config), purpose, local_ranks=self.ranks)


def prepare_data(config: RunConfig, ranks: dict[int, int]) -> DataIdentity:
    """Prepare all missing sources, including per-island ones, so that islands do not race to do it.

    Args:
        ranks: Number of processes by island id.

    Raises:
        UserError: A source is invalid.
    """
    from torchtitan_diloco.data.reading.held_out import HeldOutSet
    from torchtitan_diloco.data.reading.samples import (
        identities,
        is_optional,
        open_sources,
        require_embeddings,
    )

    tokenizer = run_tokenizer_digest(config)
    corpora: dict[str, dict[str, Any]] = {}  # the identities by path
    for number in ranks:
        view = for_island(config, number)
        require_supported(view)
        by_path = open_sources(view)
        known = identities(view, by_path)
        corpora |= known
        for path, opened in by_path.items():
            # Check only an explicit size: the default would need TorchTitan, which takes seconds to import.
            require_embeddings(opened, path, size=view.model.vocab_size, written=True)
        if view.validation.enable and (held_out := HeldOutSet.of(view)):
            held_out.known = known
            held_out.open(view.model.hf_assets_path, view.training.seq_len)
    digests = {path: identity["digest"] for path, identity in corpora.items() if identity["digest"]}
    optional = [digest for path, digest in digests.items() if is_optional(corpora, path)]
    return DataIdentity(manifests=list(digests.values()), tokenizer=tokenizer, optional=optional)


class RunHooks:
    """Observe and control a local run, on the launcher's main thread. By default the hooks do nothing."""

    def route(self, island: int, address: str, folder: Path) -> str:
        """Return the rendezvous address to give the island. Called for each incarnation."""
        return address

    def begin(self, supervisor: Supervisor, server: LocalServer | None, tell: Callable[[str], None]) -> None:
        """Run before the first island starts. ``server`` is the local server, if any; ``tell`` prints a message."""

    def tick(self) -> None:
        """Run about ten times per second."""

    def end(self) -> None:
        """Run after all islands have exited."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """External dependencies of the launcher, which tests replace."""

    command: Callable[[Launch], list[str]] = torchrun_command
    prepare: Callable[[RunConfig, dict[int, int]], DataIdentity] = prepare_data
    console: Console = field(default_factory=make_console)
    stop: StopRequests = field(default_factory=stop_requests)
    companion: RunHooks = field(default_factory=RunHooks)


def launch(request: Request, edges: Dependencies) -> int:
    """Run all islands until they exit and return the exit code.

    Raises:
        UserError: A check failed before launch, leaving no files, or an island reported a fatal error.
        KeyboardInterrupt: A stop signal arrived before launch, leaving no files. A later signal drains the run.
    """
    config, stop = request.config, edges.stop
    callers_children = children_of(os.getpid())
    stop.check()
    findings.require_no_errors(request.check(findings.RUN.only_stopping()))
    gpus = divide_gpus(
        visible_gpus(os.environ), request.ranks, may_share=config.transport.all_reduce != "nccl"
    )
    if kind := server_of(config):
        require_server(config, kind)
        fall_back_to(config.job.dump_folder)
    folder = RunFolder(Path(config.job.dump_folder) / config.job.name)
    try:
        unstored = () if request.has_begun else request.defaulted
        decision = decide(folder, config, fresh=request.fresh, unstored=unstored)
        if decision.plan is not Plan.CONTINUE and request.has_begun and not _has_own_hub(config):
            request = request.as_new_run()
            config = request.config
        with stop.interrupting():
            data = edges.prepare(config, request.ranks)
            findings.require_no_errors(request.check(findings.PREPARED))
        if decision.plan is Plan.CONTINUE and decision.earlier is not None:
            require_same_data(decision.earlier, data)
    except BaseException:
        folder.abandon()
        raise
    try:
        with folder.restored_if_refused() if decision.plan is Plan.CONTINUE else nullcontext():
            run_id = _prepare_folder(folder, request, decision, data, edges.console)
            if line := describe_gpus(gpus):
                say(edges.console, line)
            return _supervise(folder.path, request, run_id, edges, gpus)
    finally:
        kill_descendants(spared=callers_children)
        folder.close()


def _has_own_hub(config: RunConfig) -> bool:
    """Return whether the user runs the hub, which knows the run by its name whatever the run folder holds."""
    return config.transport.traits.uses_hub and bool(config.transport.urls)


def _prepare_folder(
    folder: RunFolder, request: Request, decision: Decision, data: DataIdentity, console: Console
) -> str:
    """Prepare the run folder, report how a previous run is handled, and return the run id."""
    config = request.config
    if decision.plan is Plan.ASIDE:
        say(console, f"{decision.why}; moved aside to {folder.move_aside()}, starting from scratch")
    elif decision.plan is Plan.REPLACE:
        folder.clear()
        say(console, f"{decision.why}; replaced")
    elif decision.plan is Plan.CONTINUE:
        say(console, decision.why)
        # The hub requires this flag to change the island count, as a guard against stale files. Local islands share one file.
        config.island.amend = True
    for finding in request.check(findings.RUN):  # only now are the corpora's sizes and contents known
        say(console, finding.line, style="yellow")
    config_text = _config_text(request)
    record = run_record(
        name=config.job.name,
        config_text=config_text,
        data=data,
        ranks=list(request.ranks.values()),
        earlier=decision.earlier if decision.plan is Plan.CONTINUE else None,
        now=time.time(),
    )
    if word := _prepare_hub(config, str(record["run_id"]), decision):
        say(console, word)
    folder.write(config_text, record, mode_of_copy(request.resolved.path, folder.path))
    return str(record["run_id"])


def _config_text(request: Request) -> str:
    """Return the islands' config.toml. It omits unset `DEVICE_DEFAULTS`, which would count as the user's choice."""
    document = tomli.loads(to_toml(request.config))
    # These can hold secrets, and no process that reads this copy uses them.
    del document["alerts"]["command"]
    for table in (document, *document.get("islands", ())):
        table.get("slurm", {}).pop("setup", None)
    for key in request.defaulted.intersection(DEVICE_DEFAULTS):
        section, name = key.split(".")
        del document[section][name]
    return tomli_w.dumps(document)


def _prepare_hub(config: RunConfig, run_id: str, decision: Decision) -> str:
    """Set aside an earlier run's hub state outside the run folder, and return a message for the user."""
    kind = server_of(config)
    if kind is None or kind.name != "hub":
        return ""
    if address := given_address(config, kind):
        if decision.plan is not Plan.ASIDE:
            return ""
        return (
            f"the hub at {address} (transport.urls) knows the run by its name, {config.job.name}: if the hub "
            "still has the earlier run's state, this run resumes from that state; give another --job.name, or start "
            "the hub with an empty hub.dir"
        )
    known = {run_id, config.job.name} if decision.plan is Plan.CONTINUE else {run_id}
    return set_aside(hub_folder(config), known, time.time())


def _supervise(
    folder: Path, request: Request, run_id: str, edges: Dependencies, gpus: Mapping[int, Gpus]
) -> int:
    config, console, companion = request.config, edges.console, edges.companion
    adopt_orphans()
    server = None
    address = ""
    if kind := server_of(config):
        address = given_address(config, kind)
        if not address:
            server = LocalServer(folder, kind, (RUN_ID, run_id))
            address = server.address
        elif kind.name == "hub":
            run_id = config.job.name  # an external hub identifies the run by name

    # The islands of a local server share the account's token, whatever the file names for the clusters.
    token = ("--transport.token_file", "") if server is not None else ()

    def start(island: Island) -> LoggedChild:
        own = companion.route(island.number, address, folder)
        incarnation = Launch(
            island=island.number,
            ranks=island.ranks,
            incarnation=island.incarnation,
            run_id=run_id,
            config_file=RunPaths(folder).config,
            meeting=(f"--{kind.setting}", own, *token) if kind else (),
            together=server is not None,
        )
        environment = trainer_environment(
            incarnation,
            os.environ | gpus[island.number].environment,
            total_ranks=sum(request.ranks.values()),
            loopback_only=not address or is_loopback(split_address(address).hostname or ""),
        )
        return LoggedChild(
            edges.command(incarnation),
            environment=environment,
            log=LogPaths(IslandPaths(island.folder).logs).output(island.incarnation),
            mark=(INCARNATION, island.incarnation),
        )

    islands = [_island(config, i, ranks, folder / island_name(i)) for i, ranks in request.ranks.items()]
    served_by = f"{kind.name} {address}" if kind else "no Lighthouse"
    header = f"run folder {folder} | {served_by}"
    # The hub stops with the islands, so this process publishes the hub's milestones.
    has_milestones = server is not None and config.hub_holds_model and config.milestones.actions
    place = HubPaths(hub_folder(config)).milestones
    if server is not None and not config.milestones.actions:
        forget_command(place)
    publisher = HubPublisher(hub_folder(config), lambda: edges.stop.count)
    curves = ScoreCurves.of(config, run_id)
    commands = following(config.milestones, publisher, curves) if has_milestones else nullcontext()
    with (
        View(console, islands, header=header, steps=_last_steps(config, request.ranks)) as view,
        commands as finish,
    ):
        alerts = AlertFeed(folder, view.tell)
        pushed = LocalAlerts(config, folder, islands, view.tell) if config.alerts.has_receiver else None

        def each_tick() -> None:
            if server is not None and (news := server.keep_alive()):
                view.tell(news)
                if server.mistake:
                    supervisor.drain()
            companion.tick()
            view.refresh()
            alerts.refresh()
            if pushed is not None:
                pushed.refresh()

        supervisor = Supervisor(
            islands,
            start=start,
            max_restarts=request.max_restarts,
            stop=edges.stop,
            tell=view.tell,
            each_tick=each_tick,
            drain_limit_s=request.drain_limit_s,
        )
        try:
            companion.begin(supervisor, server, view.tell)
            supervisor.run()
        finally:
            supervisor.kill()
            companion.end()
            unsaved = server.stop() if server is not None else None
            if pushed is not None:
                pushed.close()
        if finish is not None and not edges.stop.count:
            view.tell(
                f"waiting for {subject_of(config.milestones)}, whose output is in {MilestonesPaths(place).log}"
            )
            finish(lambda: edges.stop.count)
            if failure := command_failure_in(place):
                view.tell(failure)
    agreement = anchor_agreement({island.number: island.figures for island in islands})
    print_closing(console, islands, agreement, folder)
    if server is not None and server.mistake:
        raise UserError(server.mistake)
    if unsaved:
        say(console, unsaved)
    for island in islands:
        if island.phase is Phase.FATAL and island.reason:
            # A fatal state with a reason is an error that the user can fix.
            raise UserError(f"island {island.number}: {island.reason}")
    code = _exit_code(supervisor, equal=agreement.equal)
    if code == EXIT_DONE and has_diverged(read_folders(folder)):
        say(console, "the run has ended, but its model has diverged", style="bold red")
        return EXIT_FAILED
    return code


def _island(config: RunConfig, number: int, ranks: int, folder: Path) -> Island:
    own = for_island(config, number)
    island = Island(number, ranks, folder, folder / own.checkpoint.folder)
    if has_pending_request(folder) and (rollbacks := requested_rollbacks(folder.parent)):
        # The events show the discarded history until the island has followed the rollback.
        step = own_steps(rollbacks[-1].step, config.semi_sync.sync_every, own.island.own_sync_every)
        island.figures.current_step = min(step, island.figures.current_step)
        island.figures.last_loss = island.figures.slot = None
    return island


def _last_steps(config: RunConfig, ranks: Mapping[int, int]) -> dict[int, int]:
    """Return each island's total number of inner steps, which a token budget leaves open."""
    if config.training.tokens or config.training.cooldown_tokens:
        return {}
    steps, every = config.training.steps, config.semi_sync.sync_every
    if config.semi_sync.traits.standalone:
        return dict.fromkeys(ranks, steps)
    return {i: own_steps(steps, every, for_island(config, i).island.own_sync_every) for i in ranks}


def _exit_code(supervisor: Supervisor, *, equal: bool) -> int:
    phases = {island.phase for island in supervisor.islands}
    if phases & {Phase.FATAL, Phase.FAILED} or supervisor.killed or not equal:
        return EXIT_FAILED
    if phases == {Phase.DONE}:
        return EXIT_DONE
    # Any island's checkpoint is enough to resume. Without one, all progress is lost.
    lost = any(island.lost for island in supervisor.islands)
    saved = any(island.saved is not None for island in supervisor.islands)
    return EXIT_FAILED if lost and not saved else EXIT_RESUMABLE
