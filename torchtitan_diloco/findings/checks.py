"""The checks of a loaded configuration. Each yields findings, or plain text for a warning, or raises UserError."""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import replace

from torchtitan_diloco.checkpoint.cooldown import with_cooldown
from torchtitan_diloco.checkpoint.milestone_command import SETTING
from torchtitan_diloco.checkpoint.publishers import runs_at_island
from torchtitan_diloco.config.folders import hub_folder, island_folder, run_folder
from torchtitan_diloco.config.parsing.expansion import HUB_PATHS, SLURM_PATHS, island_paths, unexpanded
from torchtitan_diloco.config.parsing.islands import for_island, island_configs
from torchtitan_diloco.config.resolved import Resolved
from torchtitan_diloco.config.schema.shape import FLEX_HEAD_DIM
from torchtitan_diloco.config.schema.titan_names import is_user_base
from torchtitan_diloco.config.validation.errors import COMMAND_LINE
from torchtitan_diloco.config.validation.lighthouse import is_queued
from torchtitan_diloco.config.validation.merging import merging_warnings
from torchtitan_diloco.config.validation.model import shape_problems
from torchtitan_diloco.config.validation.paths import absent_paths
from torchtitan_diloco.config.validation.placeholders import placeholder_warnings
from torchtitan_diloco.config.validation.titan_version import require_supported
from torchtitan_diloco.config.validation.warnings import setting_notes
from torchtitan_diloco.data.reading.checks import (
    corpus_problems,
    document_warnings,
    initial_load_warnings,
    option_problems,
    share_problems,
    unprepared_sources,
)
from torchtitan_diloco.errors import Absent, Finding, UserError
from torchtitan_diloco.findings.hf_export import export_findings, is_worth_importing
from torchtitan_diloco.findings.model import ModelFacts
from torchtitan_diloco.findings.warm_start import warm_start_findings
from torchtitan_diloco.net.reachability import NO_SPOOL_FOLDER, moved_address, no_spool_folder
from torchtitan_diloco.observe.callbacks import callback_errors
from torchtitan_diloco.outer.defaults import Source
from torchtitan_diloco.planning.batches import estimated_shares, share_warnings
from torchtitan_diloco.planning.epochs import epoch_warnings, estimated_island_tokens, source_uses
from torchtitan_diloco.planning.length import estimated_clock_warnings
from torchtitan_diloco.planning.model_size import approximate_shape, parameter_count
from torchtitan_diloco.sites.load import site_names
from torchtitan_diloco.sites.network import broken_transport, sites_of
from torchtitan_diloco.store.folder import RunPaths
from torchtitan_diloco.user_command import require_program


class Subject:
    """The run under test.

    Attributes:
        config: The settings of the selected island, or else of the run.
        views: The settings of the selected island, or else of each island.
        wrong_names: Errors from building the model that any machine would give. `tensors` reports them.
    """

    def __init__(
        self, resolved: Resolved, island: int | None, *, may_import_torch: bool, may_connect: bool = False
    ) -> None:
        self.resolved = resolved
        self.may_import_torch = may_import_torch
        self.may_connect = may_connect
        self.config = config = resolved.config if island is None else for_island(resolved.config, island)
        self.is_one_island = (
            island is not None or not config.islands or resolved.origins["island.id"] == COMMAND_LINE
        )
        self.views = [config] if self.is_one_island else island_configs(config)
        self.model = ModelFacts(config)
        self.wrong_names: list[Finding] = []


Check = Callable[[Subject], Iterable[str]]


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
    from torchtitan_diloco.findings.stored_run import initial_islands, run_findings

    # On the hub's host, the whole file stands for the sites' files that `hub init` would write.
    count = None if run.is_one_island else initial_islands(run.resolved)
    for view in run.views:
        own = replace(view, semi_sync=replace(view.semi_sync, num_islands=count)) if count else view
        at_site = run.is_one_island or os.path.exists(island_folder(view))
        may_connect = run.may_connect and run.is_one_island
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
    if run.may_import_torch:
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
        from torchtitan_diloco.titan.own_checks import require_loader_parts, require_optimizer_keys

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


def documents(run: Subject) -> Iterator[str]:
    for view in run.views:
        yield from document_warnings(view)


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
    for view in filter(runs_at_island, run.views):
        try:
            require_program(SETTING, view.milestones.command)
        except UserError as error:
            yield Finding.of(error).with_severity("warning")  # the job's environment may have it


def branch(run: Subject) -> Iterable[str]:
    return initial_load_warnings(run.resolved.config)


def initial_weights(run: Subject) -> Iterator[str]:
    for view in run.views:
        with suppress(UserError):  # other checks report an impossible shape or cooldown
            yield from warm_start_findings(with_cooldown(view), run.model.shape(), run.model.hf_tensors())


def hf_export(run: Subject) -> Iterator[str]:
    """Try the export for ``transformers``. That stops only a run that has yet to begin, at a site that may begin it."""
    view = run.views[0]
    if not (run.may_import_torch and view.job.require_hf_export and view.checkpoint.enable):
        return
    is_joining = run.is_one_island and view.lighthouse.first_island not in (None, view.island.id)
    is_new = not is_joining and run.resolved.defaults.source is not Source.RUN
    if run.model.is_built or (is_new and is_worth_importing(view, run.model, any(map(is_queued, run.views)))):
        for finding in export_findings(view, run.model):
            yield finding if is_new or finding.severity != "error" else finding.with_severity("warning")


def estimates(run: Subject) -> Iterator[str]:
    """Check the merge's cost, the islands' shares and the sources' epochs, at the speeds that `plan` assumes."""
    config = run.resolved.config
    file = run.resolved.path
    if not (run.may_import_torch or approximate_shape(config)):
        return
    shares = estimated_shares(config, file)
    yield from merging_warnings(config, parameter_count(config))
    yield from estimated_clock_warnings(config, file)
    yield from share_warnings(shares)
    yield from epoch_warnings(source_uses(config, estimated_island_tokens(config, file)))


def _errors(messages: Iterable[str]) -> Iterator[Finding]:
    return (Finding.of(message).with_severity("error") for message in messages)


ALL: tuple[Check, ...] = (
    settings,
    sites,
    placeholders,
    software,
    tensors,
    model_limits,
    own_code,
    raw_sources,
    corpora,
    corpus_shares,
    corpus_options,
    island_files,
    hub_files,
    callbacks,
    milestone_command,
    documents,
    branch,
    initial_weights,
    stored_run,
    hf_export,
    estimates,
)
"""In the order in which they run. `software` builds the model for the two that follow it."""
