"""One list of findings about a configuration, for every command that reads a run's file.

Loading has already refused what no machine accepts. The checks here also look at this machine's files and software, so a
`Purpose` says which of their errors prove that a command cannot succeed.

A check yields findings, or plain text for a warning, or raises UserError. Probes give the rows of `preflight`, which also
show what is in order.
"""

import os
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import get_args

from torchtitan_diloco.config.branches import is_branch, with_cooldown
from torchtitan_diloco.config.folders import hub_folder, island_folder, run_folder
from torchtitan_diloco.config.parsing.expansion import (
    HUB_PATHS,
    SLURM_PATHS,
    island_paths,
    require_expanded,
    unexpanded,
)
from torchtitan_diloco.config.parsing.reader import for_island, island_configs
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.run_defaults import DefaultsSource
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.titan import FLEX_HEAD_DIM
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.stages import low_temperature
from torchtitan_diloco.config.validation.errors import COMMAND_LINE, ConfigError
from torchtitan_diloco.config.validation.outer_step import merging_warnings
from torchtitan_diloco.config.validation.rules import require_ranks
from torchtitan_diloco.config.validation.timeouts import is_queued
from torchtitan_diloco.config.validation.titan import require_supported
from torchtitan_diloco.config.validation.warnings import placeholder_warnings, setting_notes
from torchtitan_diloco.data.reading.checks import (
    corpus_problems,
    document_warnings,
    initial_load_warnings,
    option_problems,
    share_problems,
    unprepared_sources,
    unverified_corpora,
)
from torchtitan_diloco.data.reading.source_weights import stored_sequences
from torchtitan_diloco.errors import Absent, Finding, Severity, UserError
from torchtitan_diloco.net.reachability import (
    NO_SPOOL_FOLDER,
    missing_rendezvous,
    moved_address,
    needs_hub,
    no_spool_folder,
)
from torchtitan_diloco.observe.callbacks import callback_errors
from torchtitan_diloco.observe.milestone_publishers import SETTING, runs_at_island
from torchtitan_diloco.outer.history.mixing import PlannedMixture
from torchtitan_diloco.slurm.job import Job
from torchtitan_diloco.slurm.restarts import min_nodes_problem
from torchtitan_diloco.slurm.sites.profiles import Profile, site_names
from torchtitan_diloco.slurm.sites.requirements import broken_transport, config_at, sites_of, transport_errors
from torchtitan_diloco.store.folder import IslandPaths, RunPaths
from torchtitan_diloco.util.process import require_program
from torchtitan_diloco.util.runtime import report_only, start_thread
from torchtitan_diloco.workflows.check.inputs import (
    FETCH,
    absent_paths,
    lost_bos,
    overlap_warnings,
    require_conversations,
    require_full_batches,
    unsupplied_sources,
)
from torchtitan_diloco.workflows.check.model import (
    ModelFacts,
    export_findings,
    is_worth_importing,
    shape_problems,
)
from torchtitan_diloco.workflows.check.preflight.gloo import require_free_port
from torchtitan_diloco.workflows.check.preflight.paths import place_probes
from torchtitan_diloco.workflows.check.preflight.rows import Probe, Row, look
from torchtitan_diloco.workflows.check.token_milestones import too_large_milestones, too_many_milestones
from torchtitan_diloco.workflows.check.warm_start import warm_start_findings
from torchtitan_diloco.workflows.plan.branches import as_branch
from torchtitan_diloco.workflows.plan.length import estimated_clock_warnings
from torchtitan_diloco.workflows.plan.mixture_warnings import mixture_warnings
from torchtitan_diloco.workflows.plan.model_size import approximate_shape, parameter_count
from torchtitan_diloco.workflows.plan.shares import (
    epoch_warnings,
    estimated_island_tokens,
    estimated_shares,
    share_warnings,
    source_uses,
)


class Subject:
    """The run under test.

    Attributes:
        config: The settings of the selected island, or else of the run.
        views: The settings of the selected island, or else of each island.
        job: The selected island's Slurm job, if the command names a site.
        local_ranks: The processes by island id, if the command starts the islands on this machine.
        wrong_names: Errors from building the model that any machine would give. `tensors` reports them.
    """

    def __init__(
        self,
        resolved: Resolved,
        purpose: "Purpose",
        island: int | None,
        site: Profile | None,
        local_ranks: Mapping[int, int] | None = None,
    ) -> None:
        self.resolved = resolved
        self.purpose = purpose
        self.config = config = resolved.config if island is None else for_island(resolved.config, island)
        self.is_one_island = (
            island is not None or not config.islands or resolved.origins["island.id"] == COMMAND_LINE
        )
        self.views = [config] if self.is_one_island else island_configs(config)
        self.job = Job.of_island(config, site) if site else None
        self.local_ranks = local_ranks or {}
        self.model = ModelFacts(config)
        self.wrong_names: list[Finding] = []

    def sizes(self) -> list[tuple[RunConfig, int]]:
        """Return each island's settings and processes. A size that is left open counts as the smallest."""
        if self.local_ranks:
            return [(for_island(self.config, i), ranks) for i, ranks in self.local_ranks.items()]
        if self.job:
            return [(self.config, self.job.nodes * self.job.ranks)]
        written = {table.id: table.nodes * (table.ranks or 1) for table in self.config.islands}
        return [(view, written.get(view.island.id, 1)) for view in self.views]


Check = Callable[[Subject], Iterable[str]]
Probes = Callable[[Subject], Iterable[Probe]]


def settings(run: Subject) -> Iterator[str]:
    """Yield the remarks of loading, with those on the run's settings replaced by those on each island's."""
    origins = run.resolved.origins
    of_run = setting_notes(run.resolved.config, origins)
    yield from (Finding.of(note, "note") for note in run.resolved.notes if note not in of_run)
    for view in run.views:
        yield from setting_notes(view, origins)


def stored_run(run: Subject) -> Iterator[str]:
    """Compare each island's settings with its checkpoint and the hub's state. `run` compares its own folders."""
    config = run.config
    folder = run_folder(config)
    if not is_queued(config) and os.path.exists(RunPaths(folder).launch_record):
        return
    if (moved := moved_address(config)) not in ("", config.lighthouse.address):
        yield Finding(
            f"lighthouse.address: has no effect, because {RunPaths(folder).lighthouse_address} names {moved}",
            "remove that file, or write its address into the run's file",
        )
    # Most runs that are checked have not begun, and the comparison imports NumPy and an HTTP client.
    if not any(os.path.exists(path) for path in (folder, hub_folder(config), config.transport.token_file)):
        return
    from torchtitan_diloco.workflows.check.stored_run import initial_islands, run_findings

    # On the hub's host, the whole file stands for the sites' files that `hub init` would write.
    count = None if run.is_one_island else initial_islands(run.resolved)
    for view in run.views:
        own = replace(view, semi_sync=replace(view.semi_sync, num_islands=count)) if count else view
        at_site = run.is_one_island or os.path.exists(island_folder(view))
        may_connect = run.purpose.may_connect and run.is_one_island
        yield from run_findings(run.resolved, own, at_site=at_site, may_connect=may_connect)


def sites(run: Subject) -> Iterator[str]:
    config = run.config
    if any(map(no_spool_folder, run.views)):  # loading accepts this, since the hub needs no such folder
        yield NO_SPOOL_FOLDER
    yield from _errors(broken_transport(config, sites_of(config, run.resolved.path)))
    known = site_names(run.resolved.path)
    for i, table in enumerate(config.islands):
        if table.site and table.site not in known:
            yield Finding(
                f'site "{table.site}" of island {table.id} has no profile here, so it is not known whether it can '
                "exchange with the others",
                f"there are {', '.join(known)}",
                key=f"islands[{i}].site",
            )


def slurm_job(run: Subject) -> Iterator[str]:
    """Check that the island's job can be described: its options, its transport at the site, and its size."""
    if any(view.slurm.time_min and not view.slurm.backfill for view in run.views):
        message = "slurm.time_min has no effect without slurm.backfill"
        yield Finding(message, "set that to true, or leave it out", severity="error")
    if job := run.job:
        yield from _errors(transport_errors(run.config, job.profile, run.resolved.path))
        require_ranks(run.config, job.nodes * job.ranks)
        if problem := min_nodes_problem(run.config, job.nodes, job.ranks):
            raise UserError(problem)


def site_limits(run: Subject) -> Iterator[str]:
    """Check that the site would start the job, and that the job would find the other islands."""
    if job := run.job:
        for why, is_sure in job.refusals():
            yield why.with_severity("error" if is_sure else "warning")
        if lacking := missing_rendezvous(config_at(run.config, job.profile)):
            yield lacking.with_severity("error")


def local_islands(run: Subject) -> Iterable[str]:
    """Check the port, the hub's tokens and the receivers of alerts for islands that start on this machine."""
    if not run.local_ranks:
        return ()
    from torchtitan_diloco.net.alerts import WEBHOOK, receivers_of  # slow: imports an HTTP client
    from torchtitan_diloco.net.tokens import require_files

    require_free_port(run.config)
    if needs_hub(run.config):
        for island in run.local_ranks:
            require_files(for_island(run.config, island).transport)
    require_expanded(run.config, [WEBHOOK])
    receivers_of(run.config.alerts)
    return ()


def placeholders(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from placeholder_warnings(view)


def software(run: Subject) -> Iterable[str]:
    """Check that the TorchTitan of this machine supports the settings, and can build the model."""
    elsewhere = {table.id for table in run.config.islands if table.site}
    for view in run.views:
        # An island with its own environment may have another TorchTitan, and checks at startup.
        if not (view.slurm.python or view.slurm.image or view.island.id in elsewhere):
            require_supported(view)
    if run.purpose.may_import_torch:
        try:
            run.model.build()
        except UserError as error:
            if isinstance(error.__cause__, ImportError) and isinstance(error, Absent):
                return [Finding.of(error).with_severity("warning")]  # the compute nodes may have it
            if (finding := Finding.of(error)).key != "model.freeze":
                raise
            run.wrong_names.append(finding)
    return ()


def own_code(run: Subject) -> Iterator[str]:
    """Name what islands change in the config of the user's function, and refuse what its components cannot do."""
    if is_user_base(run.config.job.base):
        from torchtitan_diloco.configure import own_code_findings
        from torchtitan_diloco.titan.own_code.checks import require_loader_parts, require_optimizer_keys

        for view in run.views:
            require_optimizer_keys(view, run.resolved.written)
            yield from own_code_findings(view)
            require_loader_parts(run.resolved, view)


def tensors(run: Subject) -> Iterator[str]:
    """Check the model's shape, frozen modules, parameter groups and fragments."""
    yield from _errors(run.wrong_names)
    run.model.shape()
    for view in run.views:
        yield from run.model.group_findings(view)
    run.model.require_fragments()


def model_limits(run: Subject) -> Iterator[str]:
    """Check the vocabulary, the context and the parallelism. Some such runs train, as when no large token id occurs."""
    if shape := run.model.shape():
        for view in run.views:
            yield from _errors(shape_problems(view, shape))
        if 0 < shape.head_dim < FLEX_HEAD_DIM and any(map(is_queued, run.views)):  # CPUs take any size
            yield Finding(
                f"model.head_dim: is {shape.head_dim}, but FlexAttention on GPUs needs at least {FLEX_HEAD_DIM}",
                "raise it, or use fewer heads",
            )


def unread_sources(run: Subject) -> Iterable[str]:
    """Refuse a mixture that the islands' tables override. A run that has begun keeps its data."""
    has_begun = run.resolved.defaults.source is DefaultsSource.RUN
    return run.resolved.unread_sources if has_begun else _errors(run.resolved.unread_sources)


def missing_weights(run: Subject) -> Iterable[str]:
    """Refuse a new run that weighs only some of its sources. A site that can only join it gets a warning."""
    findings = run.resolved.missing_weights
    return _errors(findings) if _may_begin(run) else findings


def temperature(run: Subject) -> Iterable[str]:
    """Refuse a temperature below 1, unless the run or its origin has begun with it."""
    config = run.resolved.config
    findings = list(low_temperature(config))
    if not (findings and _may_begin(run)):
        return findings
    from torchtitan_diloco.data.reading.samples import origin_settings  # slow: imports Arrow

    of_origin = [each.get("data", {}).get("temperature") for each in origin_settings(config)]
    return findings if config.data.temperature in of_origin else _errors(findings)


def downloads(run: Subject) -> Iterator[str]:
    """Refuse a job that would have to download its data on nodes without a connection."""
    if not (run.job and run.job.site.offline):
        return
    from torchtitan_diloco.data.site.listing import lacks_downloads  # slow: imports Arrow

    for i, source in enumerate(run.config.data.sources):
        if source.weight and lacks_downloads(source):
            message = f"data.sources[{i}]: the input of {source.path} is not downloaded, and the site's jobs are offline"
            yield Finding(message, FETCH, severity="error")


def supplied_sources(run: Subject) -> Iterable[str]:
    """Refuse a job whose corpus nothing will supply. `island_files` warns of it for the other commands."""
    return unsupplied_sources(run.config) if run.job and supplied_sources in run.purpose.stops_at else ()


def earlier_bos(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from lost_bos(view)


def model_assets(run: Subject) -> Iterable[str]:
    """Compare a downloaded model with ``model.hf_assets_repo``."""
    for view in (each for each in run.views if each.model.hf_assets_repo):
        from torchtitan_diloco.data.site.model_assets import require_same_assets  # slow: imports Arrow

        require_same_assets(view)
    return ()


def raw_sources(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from unprepared_sources(view)


def corpora(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from _errors(corpus_problems(view))


def corpus_shares(run: Subject) -> Iterator[str]:
    """Check the share of the selected island. Those of the others belong on other machines."""
    for view in run.views if run.is_one_island else ():
        yield from _errors(share_problems(view))


def corpus_options(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from _errors(option_problems(view))


def corpus_stamps(run: Subject) -> Iterable[str]:
    """Warn if the island's job would have to verify a corpus while its GPUs wait."""
    if run.job and not IslandPaths(island_folder(run.config)).preparing.exists():
        return unverified_corpora(run.config)
    return ()


def batches(run: Subject) -> Iterable[str]:
    """Check that the sources fill a batch of each island, if all of them are here."""
    for view, ranks in run.sizes():
        sequences = [stored_sequences(path, view.training.seq_len) for path in view.data.paths]
        if sequences and all(sequences):
            require_full_batches(view, ranks, sum(sequences))
    return ()


def conversations(run: Subject) -> Iterable[str]:
    for view, _ in run.sizes():
        require_conversations(view, is_launch=bool(run.local_ranks))
    return ()


def documents(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from document_warnings(view)


def held_out(run: Subject) -> Iterator[str]:
    """Compare each island's validation corpus with the sources of all islands."""
    config = run.resolved.config
    for view in island_configs(config):
        if view.validation.enable and view.validation.dataset_path:
            yield from overlap_warnings(config, view.validation.dataset_path, "validation.dataset_path")


def island_files(run: Subject) -> Iterator[str]:
    if run.is_one_island:
        yield from _errors(unexpanded(run.config, island_paths(run.config)))
    for view in run.views:
        yield from absent_paths(view)
        yield from unexpanded(view, SLURM_PATHS)


def hub_files(run: Subject) -> Iterable[str]:
    return unexpanded(run.config, HUB_PATHS)


def callbacks(run: Subject) -> Iterator[str]:
    """Import the callbacks. An island with its own environment may have other modules, and checks at startup."""
    has_sites = any(table.site for table in run.config.islands)
    may_differ = has_sites or any(
        view.slurm.python or view.slurm.image or view.slurm.setup for view in run.views
    )
    for error in callback_errors(dict.fromkeys(name for view in run.views for name in view.job.callbacks)):
        yield error.with_severity("warning") if may_differ else error


def milestone_command(run: Subject) -> Iterator[str]:
    """Look for the program on the machine of the island that runs it. The hub looks for its own when it starts."""
    if run.local_ranks and run.config.milestones.command:
        require_program(SETTING, run.config.milestones.command)
    for view in (each for each in run.views if each.milestones.command and runs_at_island(each)):
        try:
            require_program(SETTING, view.milestones.command)
        except UserError as error:
            yield Finding.of(error).with_severity("warning")  # the job's environment may have it


def token_milestones(run: Subject) -> Iterator[str]:
    """Refuse a new run whose milestones would fill the disk. One that has begun gets a warning for too many."""
    is_new = _may_begin(run)
    for view in (as_branch(each) for each in run.views if each.milestones.tokens):
        slips = list(too_many_milestones(view))
        yield from _errors(slips) if is_new else slips
        has_length = view.training.cooldown_tokens or not is_branch(
            view
        )  # a branch's origin may be elsewhere
        has_size = run.purpose.may_import_torch or approximate_shape(view)
        if is_new and not slips and has_length and has_size and (folder := _milestones_here(run, view)):
            yield from too_large_milestones(view, parameter_count(view), folder)


def _milestones_here(run: Subject, view: RunConfig) -> Path | None:
    """Return the folder that keeps the milestones of ``milestones.tokens``, if that is known to be on this machine."""
    is_local = bool(run.local_ranks) or not (
        is_queued(view) or view.transport.urls or view.lighthouse.address
    )
    if view.hub_holds_model:
        return hub_folder(view) if is_local or hub_folder(view).exists() else None
    return island_folder(view) if is_local or run.job else None


def branch(run: Subject) -> Iterable[str]:
    return initial_load_warnings(run.resolved.config)


def initial_weights(run: Subject) -> Iterator[str]:
    for view in run.views:
        with suppress(UserError):  # other checks report an impossible shape or cooldown
            yield from warm_start_findings(with_cooldown(view), run.model.shape(), run.model.hf_tensors())


def hf_export(run: Subject) -> Iterator[str]:
    """Try the export for ``transformers``. That stops only a run that has yet to begin, at a site that may begin it."""
    view = run.views[0]
    is_wanted = view.job.require_hf_export and view.checkpoint.enable
    if not (run.purpose.may_import_torch and is_wanted):
        return
    may_begin = _may_begin(run)
    if not run.model.is_built:
        uses_queue = any(map(is_queued, run.views))
        if not (may_begin and is_worth_importing(view, run.model, uses_queue)):
            return
    for finding in export_findings(view, run.model):
        if finding.severity == "error" and not may_begin:
            finding = finding.with_severity("warning")
        yield finding


def _may_begin(run: Subject) -> bool:
    """Return whether the run has yet to begin, and one of the checked islands may be its first."""
    if run.resolved.defaults.source is DefaultsSource.RUN:
        return False
    return not run.is_one_island or run.config.lighthouse.first_island in (None, run.config.island.id)


def adopted_mixture(config: RunConfig) -> PlannedMixture | None:
    """Return the plan of a run with caps that has begun on this machine."""
    if not (config.data.max_epochs and any(map(os.path.exists, (run_folder(config), hub_folder(config))))):
        return None
    from torchtitan_diloco.workflows.check.stored_run import mixture_in_effect  # slow: imports Arrow

    return mixture_in_effect(config)


def estimates(run: Subject) -> Iterator[str]:
    """Check the merge's cost, the islands' shares and the sources' epochs, at the speeds that `plan` assumes."""
    config = run.resolved.config
    file = run.resolved.path
    if not (run.purpose.may_import_torch or approximate_shape(config)):
        return
    shares = estimated_shares(config, file)
    yield from merging_warnings(config, parameter_count(config))
    yield from estimated_clock_warnings(config, file)
    yield from share_warnings(shares)
    trained = as_branch(config)
    adopted = adopted_mixture(config)
    yield from mixture_warnings(config, trained, adopted)
    yield from epoch_warnings(source_uses(trained, estimated_island_tokens(trained, file), adopted))


def _errors(messages: Iterable[str]) -> Iterator[Finding]:
    return (Finding.of(message).with_severity("error") for message in messages)


ALL: tuple[Check, ...] = (
    settings,
    sites,
    slurm_job,
    site_limits,
    local_islands,
    placeholders,
    software,
    tensors,
    model_limits,
    own_code,
    unread_sources,
    missing_weights,
    temperature,
    token_milestones,
    downloads,
    supplied_sources,
    model_assets,
    earlier_bos,
    raw_sources,
    corpora,
    corpus_shares,
    corpus_options,
    corpus_stamps,
    batches,
    island_files,
    hub_files,
    callbacks,
    milestone_command,
    documents,
    held_out,
    branch,
    initial_weights,
    stored_run,
    conversations,
    hf_export,
    estimates,
)
"""In the order in which they run. `software` builds the model for the two that follow it."""


def places(run: Subject) -> list[Probe]:
    """Probe the island's inputs and its folder."""
    return place_probes(run.config)


def login_node(run: Subject) -> list[Probe]:
    """Probe the site's storage, software and Slurm."""
    # Slow: imports an HTTP client.
    from torchtitan_diloco.workflows.check.preflight.purposes import site_probes

    assert run.job is not None
    return site_probes(run.job, run.resolved.path)


def compute_node(run: Subject) -> list[Probe]:
    """Probe this node's accelerators, memory and software."""
    # Only `preflight` needs these.
    from torchtitan_diloco.workflows.check.preflight.node import is_first_node, node_probes

    return node_probes(run.config, is_first_node())


def network(run: Subject) -> list[Probe]:
    """Probe the connections that this node of the island makes and accepts."""
    # Slow: imports an HTTP client.
    from torchtitan_diloco.workflows.check.preflight.purposes import node_network_probes

    return node_network_probes(run.config, run.resolved.config)


@dataclass(frozen=True, slots=True, kw_only=True)
class Purpose:
    """How a command applies the checks."""

    stops_at: tuple[Check, ...] = ()
    """The checks whose errors stop the command. The errors of the others become warnings."""
    skips: tuple[Check, ...] = ()
    """The checks that concern another machine, or that the command's own work makes more exactly."""
    may_import_torch: bool = False
    """Whether to build a model that the catalog does not describe well enough, which takes seconds."""
    may_connect: bool = False
    """Whether to ask the run's hub for its settings."""
    probes: tuple[Probes, ...] = ()
    """The probes of this machine, which `probe` runs."""

    def only_stopping(self) -> "Purpose":
        """Return this purpose without the checks that cannot stop the command."""
        return replace(self, skips=(*self.skips, *(each for each in ALL if each not in self.stops_at)))


_FATAL_ANYWHERE = (
    tensors,
    unread_sources,
    missing_weights,
    temperature,
    token_milestones,
    raw_sources,
    model_assets,
    initial_weights,
    own_code,
)
_OF_DATA = (batches, conversations)
_BEFORE_A_JOB = (island_files, hub_files, corpus_shares, corpus_options, stored_run, *_OF_DATA)
"""The checks that are left to the command that queues or starts a job, or to the job itself."""

VALIDATE = Purpose(stops_at=ALL, may_import_torch=True, may_connect=True)
SWEEP = replace(VALIDATE, skips=(hf_export, batches))
RUN = Purpose(
    stops_at=(*_FATAL_ANYWHERE, software, corpora, earlier_bos, callbacks, local_islands, milestone_command),
    skips=(sites, slurm_job, *_BEFORE_A_JOB),
)
PREPARED = Purpose(stops_at=_OF_DATA).only_stopping()
"""The checks that `run` adds once it has prepared the corpora."""
BEFORE_PREPARING = Purpose(stops_at=(unread_sources, raw_sources)).only_stopping()
AFTER_PREPARING = Purpose(stops_at=(corpus_shares,)).only_stopping()
"""The checks of `data prepare FILE`, beside those of opening the sources."""
UNCHECKED_ISLAND = Purpose(stops_at=(missing_weights, temperature, token_milestones)).only_stopping()
"""The checks of an island that neither `run` nor `slurm submit` has started."""
PLAN = Purpose(skips=(*_BEFORE_A_JOB, placeholders, estimates))
HUB_HOST = Purpose(skips=(*_BEFORE_A_JOB, callbacks, milestone_command))
SUBMIT = Purpose(
    stops_at=(
        *_FATAL_ANYWHERE,
        *_OF_DATA,
        slurm_job,
        site_limits,
        corpora,
        downloads,
        supplied_sources,
        earlier_bos,
        corpus_shares,
        corpus_options,
        callbacks,
        stored_run,
        hf_export,
    ),
    skips=(hub_files,),
    may_import_torch=True,
    may_connect=True,
)
DRY_SUBMIT = replace(SUBMIT, stops_at=(*_FATAL_ANYWHERE, slurm_job), may_connect=False)
LOGIN_NODE = Purpose(
    stops_at=SUBMIT.stops_at,
    skips=(hub_files, island_files, supplied_sources, site_limits),
    probes=(places, login_node),
)
"""`preflight --site` stops where `slurm submit` would. Its probes replace the checks of the island's files and limits."""
COMPUTE_NODE = Purpose(
    stops_at=(*_FATAL_ANYWHERE, corpora),
    skips=_BEFORE_A_JOB,
    probes=(compute_node, places, network),
)
TRAINER = Purpose(
    skips=(sites, slurm_job, *_BEFORE_A_JOB, corpora, callbacks, branch, own_code, initial_weights)
)
"""Nothing stops a job that has waited in a queue. The trainer has opened its files, and reports on a branch and
on the user's code itself."""


def check(
    resolved: Resolved,
    purpose: Purpose = VALIDATE,
    *,
    island: int | None = None,
    site: Profile | None = None,
    local_ranks: Mapping[int, int] | None = None,
    limit_s: float | None = None,
) -> list[Finding]:
    """Return each finding once: the errors, then the warnings, then the notes.

    Args:
        island: The island to check. By default, the one that ``resolved`` selects, or all.
        site: The site at which that island's job would run.
        local_ranks: The processes by island id, if the command starts the islands on this machine.
        limit_s: Return what has been found after this time, since a shared file system can be slow.
    """
    subject = Subject(resolved, purpose, island, site, local_ranks)
    found: list[Finding] = []

    def collect() -> None:
        for each in ALL:
            if each not in purpose.skips:
                found.extend(list(_apply(each, subject, purpose)))

    if limit_s is None:
        collect()
    else:
        thread = start_thread("findings", collect, on_failure=report_only)
        thread.join(limit_s)
        if thread.is_alive():
            found.append(
                Finding(
                    "some checks of the settings did not finish in time",
                    "run `torchtitan-diloco validate`",
                    severity="note",
                )
            )
    return list(dict.fromkeys(sorted(found, key=lambda finding: get_args(Severity).index(finding.severity))))


def probe(
    resolved: Resolved, purpose: Purpose, *, island: int, site: Profile | None, until: float
) -> list[Row]:
    """Run the purpose's probes concurrently, before the monotonic deadline ``until``."""
    subject = Subject(resolved, purpose, island, site)
    return look([each for probes in purpose.probes for each in probes(subject)], until)


def _apply(one: Check, subject: Subject, purpose: Purpose) -> Iterator[Finding]:
    worst: Severity = "error" if one in purpose.stops_at else "warning"
    try:
        for finding in map(Finding.of, one(subject)):
            yield finding.with_severity(worst) if finding.severity == "error" else finding
    except UserError as error:
        yield Finding.of(error).with_severity(worst)
    except Exception as error:
        if purpose in (VALIDATE, SWEEP):
            raise
        # A defect in a check must not stop a run that can train.
        yield Finding(
            f'the check "{one.__name__}" failed with {type(error).__name__}: {error}',
            "run `torchtitan-diloco validate` for the stack trace",
        )


def errors_in(findings: Iterable[Finding]) -> list[Finding]:
    return [finding for finding in findings if finding.severity == "error"]


def may_have_slips(resolved: Resolved) -> bool:
    """Return whether the checks of `UNCHECKED_ISLAND` can find anything. They are worth a request to the hub only then."""
    config = resolved.config
    return any((*resolved.missing_weights, *low_temperature(config), *too_many_milestones(config)))


def require_no_errors(findings: Iterable[Finding]) -> None:
    """Raise ConfigError with the errors among the findings, if there are any."""
    if errors := errors_in(findings):
        raise ConfigError([*errors])
