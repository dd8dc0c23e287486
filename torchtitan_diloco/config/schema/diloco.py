"""The TOML sections that TorchTitan does not have: data, stages, island(s), lighthouse, transport, semi_sync, hub,
walltime, slurm."""

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Final, Literal

from torchtitan_diloco.config.schema.ranges import (
    AT_LEAST_0,
    AT_LEAST_1,
    BELOW_1,
    CORPUS_SHARE,
    DISTINCT_FOLDERS,
    FREEZE_TIMEOUT,
    GATEWAYS,
    HOST_AND_PORT,
    HTTP,
    INNER_LR_SCALE,
    KEPT,
    MOST_WORKERS,
    NOT_EMPTY,
    OF_THE_RUN,
    OF_THE_TABLE,
    ONE_INTERFACE,
    ONE_LIGHTHOUSE,
    ONE_LINE,
    ONE_MODEL,
    ONE_WORD,
    PER_ISLAND,
    POINT_IN_TIME,
    POSITIVE,
    SBATCH_OPTIONS,
    SECONDS,
    SHARD_POSITIONS,
    SHARD_RANGES,
    SHELL_LINES,
    SLURM_TIME,
    SOURCE_WEIGHT,
    STAGE_BATCH_SCALE,
    STAGE_WEIGHTS,
    TOKEN_COUNT,
    URLS,
    Agreed,
    RunWide,
    between,
    registered,
)
from torchtitan_diloco.config.schema.semi_sync import (
    CodecConfig,
    DecoupledConfig,
    GossipConfig,
    GuardConfig,
    MergeConfig,
    OptimizerStateConfig,
    OuterConfig,
)
from torchtitan_diloco.config.schema.titan import Count
from torchtitan_diloco.config.traits import MethodTraits, TransportTraits, method_traits, transport_traits
from torchtitan_diloco.outer.history.weights import Weight
from torchtitan_diloco.outer.registry import METHOD, TRANSPORT
from torchtitan_diloco.outer.slots import MAX_STRETCH

InputFormat = Literal[
    "auto", "file", "text", "lines", "jsonl", "json", "csv", "tsv", "tsv-unquoted", "parquet", "arrow"
]
Bos = Literal["auto", "always", "tokenizer"]
BY_TOKENS: Final = "tokens"


@dataclass(kw_only=True, slots=True)
class DataSource:
    """One [[data.sources]] table."""

    path: Annotated[str, NOT_EMPTY]
    """Folder of a prepared corpus (`torchtitan-diloco data prepare`), or Megatron, datatrove or OLMo token files: one file,
    a folder or a glob pattern (docs/guides/data.md#use-tokenized-files). With `prepare_from`, an ending such as
    ".auto-00000000" follows the tokenizer, `training.seq_len` and this table, so that a change gets its own corpus."""
    name: Annotated[str, ONE_LINE] = ""
    """The source's name in [[stages]], in `status` and in the curves; "" = the last part of `path`."""
    weight: Annotated[Weight, SOURCE_WEIGHT, KEPT] = 1.0
    """A number relative to the other sources, of which 0 disables the source; a share of all samples, such as "30%"; or
    "tokens", which is the source's size divided by the mean size of such sources. The sources without a share divide the
    rest. If none has a number above 0, the default is "tokens". Otherwise a new run needs the key in every source."""
    held_out_weight: Annotated[float | None, AT_LEAST_0] = None
    """The source's weight in the mean held-out loss, relative to the others. `branch` writes it, so that a branch keeps the
    mean of its run. If one source has this key, those without it count as 0; absent in all = `weight`."""
    prepare_from: str = ""
    """The input from which `data prepare FILE`, or else the first job that needs it, makes `path`: a file, a folder,
    a pattern, "hf://datasets/OWNER/NAME@COMMIT/FILES" or "bundled:kjv"; "" = `path` must exist."""
    exclude: list[str] | None = None
    """Files or folders of `prepare_from` to leave out, as names or patterns. They are relative to a dataset's top folder,
    or to the local folder before the first wildcard (docs/guides/data.md#leave-out-a-broken-file)."""
    text_key: Annotated[str, KEPT] = "text"
    """The JSON key or table column of `prepare_from` that holds the text."""
    format: Annotated[InputFormat | None, KEPT] = None
    """Format of `prepare_from` (docs/reference/data.md#corpus-inputs). With "file", each text file is one document. "auto"
    detects the format, and ends a text's documents at blank lines; absent = likewise, but a file of code or Markdown is one
    document."""
    bos: Annotated[Bos, KEPT] = "auto"
    """Whether the documents of `prepare_from` begin with the BOS token that the tokenizer names "always", or only if the
    "tokenizer" adds it to a prompt too. With "tokenizer", an export keeps the original tokenizer. "auto" prepares a
    corpus in that way, and accepts an existing one that was prepared otherwise."""
    seq_len: Annotated[int | None, AT_LEAST_1] = None
    """The sequence length that the corpus is prepared for. If `training.seq_len` is a multiple of it, each sequence joins
    consecutive rows; absent = `training.seq_len`. Token files fit any length."""
    present: Annotated[str, SHARD_RANGES] = ""
    """Shards this island may read, for instance "0-31,40"; "" = all. A shard is deferred until an island has it. The site
    still stores the whole corpus; see `divided` for a smaller copy."""
    divided: bool = False
    """Whether each site stores only its `data.share` of this source (docs/guides/data.md#store-a-share-at-each-site)."""
    share: Annotated[str, CORPUS_SHARE] = ""
    """Instead of `divided`, a share for this source alone."""

    @property
    def has_parts(self) -> bool:
        """Whether the table describes a divided corpus. The settings of a whole run have no island's share."""
        return self.divided or bool(self.share)

    def row_length(self, training_seq_len: int) -> int:
        """Return the sequence length that the corpus is prepared for."""
        return self.seq_len or training_seq_len


@dataclass(kw_only=True, slots=True)
class DataConfig:
    """[data]"""

    seed: Annotated[int, AT_LEAST_0, Agreed("all islands follow one sample order")] = 0
    """Seed of the sample order, which is a pure function of (seed, source, epoch, position)."""
    shards: Annotated[int, AT_LEAST_1, Agreed("islands share out the shards of the run")] = 64
    """Number of shards per source, divided among the islands; at least the number of islands."""
    assignment: Annotated[
        Literal["shards", "elastic"], Agreed("islands share out the samples by one rule")
    ] = "shards"
    """With "shards", islands read equal numbers of shards. With "elastic", they lease samples as fast as they train, and
    sites can be added and retired while the run trains (docs/guides/data.md#elastic-data)."""
    mixing: Annotated[Literal["by_step", "by_lease"], RunWide(OF_THE_RUN)] = "by_step"
    """What chooses each sample's source with elastic data. "by_step" gives every source its share. "by_lease" is the order
    of the runs that began with release 1.0.0 or earlier, and starves or overreads sources with small weights."""
    temperature: Annotated[float | None, POSITIVE, Agreed("islands train on one mixture")] = None
    """Sources whose weight is "tokens" are sampled in proportion to tokens^(1/temperature), so a higher value
    favors the small ones (docs/guides/data.md#mix-many-languages). A new run needs at least 1; absent = in proportion to
    their tokens."""
    max_epochs: Annotated[float | None, POSITIVE, Agreed("islands train on one mixture")] = None
    """The most passes over each source by the end of `training.tokens`, in all stages and with those of a branch's origin
    (docs/reference/data.md#caps-on-epochs); absent = no limit."""
    shared: Annotated[bool, RunWide(OF_THE_RUN)] = True
    """Whether all islands must hold the same corpora, which is checked when they join; false = each may have its own.

    If the key is absent and the [[islands]] tables name different source paths, it is false.
    """
    loader_ranks: Annotated[
        int, AT_LEAST_0, Agreed("islands divide the loader's data into the same parts")
    ] = 0
    """Splits the data of your own loader among the islands. The loader is built as if every island had this many
    data-parallel ranks, and all islands formed one job. A new run needs it unless the file gives the islands' sizes;
    0 = the loader is not told the island (docs/guides/own-code.md#split-your-loaders-data)."""
    held_out: Annotated[float, BELOW_1, Agreed("no island may train on the held-out data")] = 0.0
    """Share of each source that is never trained on. [validation] and `eval` measure the loss on it."""
    held_out_from: Annotated[Literal["auto", "blocks", "end"], RunWide(OF_THE_RUN)] = "blocks"
    """Where that share is: in evenly spaced "blocks", or at the source's "end". "auto" = the default."""
    origin_seq_len: Annotated[int | None, AT_LEAST_1, Agreed("no island may train on the held-out data")] = (
        None
    )
    """Leave this out. A branch with another `training.seq_len` takes its origin's length from there, and holds out the same
    text."""
    origin_positions: Annotated[dict[str, float] | None, SHARD_POSITIONS, RunWide(OF_THE_RUN)] = None
    """Leave this out. Such a branch takes the origin's positions in the sources' shards from there, and reads the sequences
    with the most unread text first."""
    share: Annotated[str, CORPUS_SHARE] = ""
    """The percentiles of each `divided` source that this island's site stores, for instance "0-40". Set it in the
    [[islands]] tables."""
    sources: list[DataSource] = field(default_factory=list)
    """Corpora to train on; none = TorchTitan's own loader with training.dataset."""

    def apply_share(self) -> None:
        """Give each divided source the island's share. All readers take it from there."""
        self.sources = [replace(one, share=self.share) if one.divided else one for one in self.sources]

    @property
    def has_optional_sources(self) -> bool:
        """Whether a source of weight 0 may be missing at a site until the run gives it weight."""
        return self.shared and self.assignment == "elastic"

    @property
    def paths(self) -> list[str]:
        """The path of each source."""
        return [source.path for source in self.sources]


@dataclass(kw_only=True, slots=True)
class StageTable:
    """One [[stages]] table: settings that all islands change during the run (docs/guides/long-runs.md#train-in-stages)"""

    at_tokens: Annotated[Count, TOKEN_COUNT]
    """The merged tokens at which the stage begins, such as "8T"."""
    weights: Annotated[dict[str, Weight] | None, STAGE_WEIGHTS] = None
    """The weights that change, by the sources' names, such as `{ web = 3, math = "10%" }`. The other sources keep theirs."""
    lr_scale: Annotated[float | None, INNER_LR_SCALE] = None
    """Factor on the configured inner learning rate; absent = unchanged."""
    sync_every: Annotated[int | None, AT_LEAST_1] = None
    """The new `semi_sync.sync_every`; absent = unchanged."""
    batch_scale: Annotated[int | None, STAGE_BATCH_SCALE] = None
    """Whole factor on each island's configured batch, by gradient accumulation; absent = unchanged."""


@dataclass(kw_only=True, slots=True)
class IslandConfig:
    """[island]: identity and settings of this island"""

    id: Annotated[int, AT_LEAST_0, RunWide(OF_THE_TABLE)] = 0
    """Stable number of the island, from 0."""
    name: Annotated[str, RunWide(OF_THE_TABLE)] = ""
    """Name for display; "" = none."""
    advertise: Annotated[str, ONE_INTERFACE] = ""
    """Address or network interface by which peers reach this island; "" = the one that routes to the Lighthouse."""
    port: Annotated[int, between(0, 65535)] = 0
    """Port for peers; 0 = a free one."""
    amend: bool = False
    """With a hub, resume a stopped run with this island's changed settings; otherwise a mismatch is rejected. It can change
    `[semi_sync]` apart from the fragments, the run's length, `data.assignment` and `data.loader_ranks`, but never the
    model or the corpus."""
    own_sync_every: Annotated[
        int | None, AT_LEAST_1, RunWide("the [[islands]] table sets it as semi_sync.sync_every")
    ] = None
    """This island's own sync interval (H): the inner steps that it takes while the run advances by `semi_sync.sync_every`
    steps; absent = `semi_sync.sync_every`."""
    gateways: Annotated[Literal["per_node"] | int, GATEWAYS] = 1
    """Number of ranks that divide the outer loop's memory, encoding, transfers and checkpoint files among them; "per_node" =
    one on each node (docs/guides/large-models.md#gateways)."""
    rewarm_steps: Annotated[int | None, AT_LEAST_0, KEPT] = None
    """Steps of linear learning-rate warm-up when the island continues a run without optimizer state, as after joining
    without a checkpoint; 0 = none; "none" = 20 with a hub, after a rollback or from a milestone, and otherwise 0."""
    exchange_frozen: Annotated[bool, KEPT, RunWide(ONE_MODEL)] = False
    """Exchange frozen parameters too, for islands that start with different weights. Must be equal on all islands. It is
    turned on automatically for a checkpoint whose run exchanged frozen parameters."""
    buffers: Annotated[Literal["auto", "average", "outer_step"], KEPT, RunWide(OF_THE_RUN)] = "average"
    """Rule for the model's persistent float buffers: "average" them, or give them the "outer_step" of the parameters.
    "auto" = the default (docs/guides/outer-step.md#buffers)."""
    stuck_after_s: Annotated[float, AT_LEAST_0] = 300.0
    """Seconds without an inner step before the island records where it is stuck and exits for a restart. Extended for slow
    steps; suspended while waiting for peers, saving or validating. 0 = never."""
    offline_timeout_s: Annotated[float | None, AT_LEAST_0] = None
    """Seconds without a response from the hub before the island saves a checkpoint and exits, to be resumed later; 0 =
    never; absent = 7200 over HTTP, and never over a spool. If set, it also replaces `lighthouse.patience_s` for a job that
    resumes during an outage. `hub init` sets 7200."""
    unmerged_timeout_s: Annotated[float, AT_LEAST_0] = 0.0
    """Seconds of training without a merge of this island's work before the island saves a checkpoint and exits, to be
    restarted by its job; 0 = never. Extended for slow steps, slow links and outages of the hub. With a Lighthouse, the time
    for which an island may hold up slots, or keep hanging, before it exits."""
    found_after_s: Annotated[float | None, AT_LEAST_0] = None
    """With a hub, how long this island waits for the others before `semi_sync.found` lets it start without them, if that is
    less than `lighthouse.patience_s`. `hub init` sets it for a spool site, whose patience must cover slow transfers."""


@dataclass(kw_only=True, slots=True)
class IslandTable:
    """One [[islands]] table: an island, and the settings it has for itself"""

    id: Annotated[int, AT_LEAST_0]
    """Unique number of the island, from 0."""
    name: str = ""
    """Name for display; "" = none."""
    site: str = ""
    """Site profile name (`slurm submit --site`); "" = unspecified."""
    nodes: Annotated[int, AT_LEAST_1] = 1
    """Number of machines; absent = `slurm.nodes`, or 1."""
    ranks: Annotated[int | None, AT_LEAST_1] = None
    """Processes per machine; absent = `slurm.ranks`."""
    settings: dict[str, Any] = field(default_factory=dict, metadata={"free": True})
    """Settings that replace the run's on this island. In TOML these are sub-tables, [islands.training] and so on."""


@dataclass(kw_only=True, slots=True)
class LighthouseConfig:
    """[lighthouse]: membership; all times in seconds"""

    address: Annotated[str, HTTP] = ""
    """`http://host:port` of the Lighthouse; `run` starts one and fills this in."""
    heartbeat_interval_s: Annotated[float, SECONDS] = 0.5
    """Time between two heartbeats of an island."""
    heartbeat_timeout_s: Annotated[float, SECONDS, RunWide(ONE_LIGHTHOUSE)] = 5.0
    """Time without a heartbeat before the Lighthouse evicts an island; to tolerate pauses, also raise `join_timeout_s`."""
    join_timeout_s: Annotated[float, SECONDS, RunWide(ONE_LIGHTHOUSE)] = 1.0
    """How long the Lighthouse delays a quorum for live islands that have not asked to join it; with method "sync", `run`
    and `lighthouse FILE` use at least transport.exchange_timeout_s."""
    quorum_interval_s: Annotated[float, SECONDS] = 0.2
    """Time between two quorum requests of an island. Keep it below `join_timeout_s`, or a quorum can lack live islands."""
    patience_s: Annotated[float, SECONDS] = 600.0
    """Timeout for reaching peers or the hub at bootstrap and join. With a Lighthouse, also how long an island keeps
    training without the Lighthouse before it saves a checkpoint and exits, to be resumed later."""
    first_island: Annotated[int | None, AT_LEAST_0] = None
    """With a Lighthouse, the island that starts a new run at once, while the others join it as they leave their queues.
    It replaces `semi_sync.found`, and must be the same at all sites; absent = none. If only other islands have
    `checkpoint.initial_load_path`, the first of them starts the run."""
    overtake: bool = False
    """With a Lighthouse and a token budget, a site whose checkpoint is behind trains on while the newest model is at a
    queued site, if it can pass that model in half of the rest of its job. The history with more tokens wins, and the other
    one's work is lost."""


@dataclass(kw_only=True, slots=True)
class TransportConfig:
    """[transport]: how deltas are exchanged"""

    kind: Annotated[
        str,
        registered(TRANSPORT),
        Agreed('islands must use the same transport (but "hub" and "spool" can share one hub)'),
    ] = "gloo"
    """The transport: "gloo" (directly between islands), "hub" (HTTP to a hub), "spool" (files that are mirrored to a hub),
    "memory" (within one process), or one that a package registers.
    A plug-in's own keys go in [transport.options]."""
    exchange_timeout_s: Annotated[float, SECONDS] = 90.0
    """Seconds without incoming data before an exchange fails; with method "sync", it must be below the [comm] timeouts."""
    all_reduce: Annotated[Literal["gloo", "nccl"], Agreed("the islands form one process group")] = "gloo"
    """How method "sync" averages gradients: through host memory and TCP, or with NCCL for islands on one fabric."""
    max_rate: Annotated[float, AT_LEAST_0] = 0.0
    """Rate limit for outgoing payloads in Mbit/s; 0 = none. A limit 5 % below the link rate keeps packet loss low."""
    streams: Annotated[
        int | None, between(1, 64), Agreed("both ends of a link must split payloads identically")
    ] = None
    """Parallel connections per fragment payload; absent = 1 between islands (gloo), 8 in each direction between
    each gateway and the hub."""
    urls: Annotated[list[str], URLS] = field(default_factory=list)
    """Hub addresses (`http://HOST:PORT`) for kind "hub", in failover order; `run` starts a hub and fills this in."""
    ca_file: str = ""
    """PEM file of the authorities that an https hub's certificate is checked against; "" = the system's."""
    token_file: str = ""
    """File with a token on one line, readable by its owner only: this island's for a hub, or the one that all islands share
    with a Lighthouse. "" = the account's token (docs/guides/access.md)."""
    dir: str = ""
    """With "spool", the folder of the exchanged files, on a file system that all machines of the island see."""
    options: dict[str, Any] = field(default_factory=dict, metadata={"free": True})
    """The keys that a plug-in declares."""

    @property
    def traits(self) -> TransportTraits:
        return transport_traits(self.kind)

    @property
    def max_bytes_per_s(self) -> float:
        """``max_rate`` in bytes per second; 0 means no limit."""
        return self.max_rate * 1e6 / 8


@dataclass(kw_only=True, slots=True)
class MirrorConfig:
    """One [[hub.mirrors]] table: a site's spool that the hub mirrors and serves (docs/guides/spool.md)."""

    remote: Annotated[str, NOT_EMPTY]
    """The site's `transport.dir` as "HOST:FOLDER" for rsync, or the site's bucket as "rclone:NAME:BUCKET/FOLDER"."""
    island: int | None = None
    """The island that uses this spool, for which `hub init` sets up the site's end; absent = `hub init` sets up no site."""
    dir: str = ""
    """The hub's copy of the spool; "" = a folder below `spools` in the hub's folder."""
    every_s: Annotated[float, SECONDS] = 10.0
    """Seconds between two passes of the mirror."""
    bwlimit: Annotated[str, ONE_LINE] = ""
    """Bandwidth limit, for instance "20m" for 20 MiB/s; "" = none."""
    rsh: Annotated[str, ONE_LINE] = ""
    """The command by which rsync reaches HOST; "" = ssh with a time-out."""


@dataclass(kw_only=True, slots=True)
class HubConfig:
    """[hub]: the server that merges the islands' updates. All times are in seconds"""

    bind: Annotated[str, HOST_AND_PORT] = "127.0.0.1:29520"
    """HOST:PORT to listen on; port 0 takes a free one. Beyond loopback, set `cert`, or the traffic is not encrypted."""
    cert: str = ""
    """PEM file with the hub's certificate chain; enables HTTPS."""
    key: str = ""
    """PEM file of the certificate's private key, without a passphrase; "" = the key is in the file `cert`."""
    tokens: str = ""
    """TOML file of access tokens, readable by its owner only: `island-0 = "TOKEN"` and so on, `operator`, `reader`.

    "" = the hub admits the account's token in every role. The hub that `run` starts on loopback always does that, and uses
    no cert.
    """
    dir: str = ""
    """Folder of the hub's saved state; "" = the subfolder `syncer` of the run's folder."""
    save_every: Annotated[int, AT_LEAST_1] = 1
    """Committed versions between saves of anchor and momentum. The hub also saves at exit; after a crash, it replays its
    result log, or islands supply the newer state."""
    save_interval_s: Annotated[float, AT_LEAST_0] = 0.0
    """Save by elapsed time instead of `save_every`, and earlier if unsaved results fill half the result log; 0 = off."""
    write_backlog_mb: Annotated[int, AT_LEAST_0] = 4096
    """MiB of earlier outer state and results that the hub may hold in memory until they are written to disk or sent to a
    joining island. Above this limit, merges wait."""
    heartbeat_timeout_s: Annotated[float, SECONDS] = 5.0
    """Time without a heartbeat before an island is evicted and slots continue without it."""
    hang_timeout_s: Annotated[float, SECONDS] = 600.0
    """Time without training loop activity before an island is evicted, even if it sends heartbeats."""
    freeze_timeout_s: Annotated[float, FREEZE_TIMEOUT] = 120.0
    """Time after which `hub serve --restart` replaces a hub that is suspended or whose event loop is blocked; 0 = never.
    Loading, saving and merging do not count."""
    wait_s: Annotated[float | None, SECONDS] = None
    """How long a slot waits for stragglers after the first island is ready; absent = the longer of one hour and two sync
    intervals of the slowest straggler (H x its measured step time). Also the timeout for a stalled upload (absent = one
    hour)."""
    max_stretch: Annotated[float, AT_LEAST_1] = MAX_STRETCH
    """With "decoupled", the largest factor by which the hub lengthens the sync interval for an island whose link does not
    keep up; 1 = never."""
    result_log_size: Annotated[float, POSITIVE] = 1.0
    """Size limit of the log of results that islands replay to catch up, as a multiple of 8 bytes per parameter."""
    spools: Annotated[list[str], DISTINCT_FOLDERS] = field(default_factory=list)
    """Folders, mirrored from and to the `transport.dir` of islands with `transport.kind = "spool"`. "FOLDER/*" stands for
    all subfolders, including those made while the hub runs."""
    mirrors: list[MirrorConfig] = field(default_factory=list)
    """Spools whose mirrors the hub runs and restarts. They need no entry in `spools`."""
    spool_timeout_s: Annotated[float, SECONDS] = 86400.0
    """Time without contact before a spool island is evicted: the longest tolerated mirror outage."""
    relay_quota_mb: Annotated[int, AT_LEAST_1] = 1024
    """With gossip, the MiB of undelivered messages that the hub holds per sending island."""
    relay_expiry_s: Annotated[float, SECONDS] = 7200.0
    """With gossip, the time after which the hub deletes an undelivered message."""
    workers: Annotated[int, between(0, MOST_WORKERS)] = 0
    """Local worker processes, with fragments balanced across them by size; 0 = the hub does all the work."""
    worker_port: Annotated[int, between(0, 65536 - MOST_WORKERS)] = 0
    """First of the workers' consecutive ports; 0 = any free ports, if there is no firewall."""
    worker_urls: Annotated[list[str], URLS] = field(default_factory=list)
    """Instead of `workers`: addresses at which islands reach workers started with `hub serve FILE.toml --worker`."""
    worker_secret: str = ""
    """With `worker_urls`, file with the secret of the hub and these workers on one line, readable by its owner only."""


@dataclass(kw_only=True, slots=True)
class SemiSyncConfig:
    """[semi_sync]"""

    method: Annotated[str, registered(METHOD)] = "diloco"
    """Registered method, for instance "none" (plain TorchTitan), "sync" (gradients are averaged in every step), "local_sgd",
    "diloco"."""
    sync_every: Annotated[int, AT_LEAST_1] = 20
    """Sync interval (H): inner steps between two sends of one fragment. With method "sync", the steps that one `round` event
    summarizes."""
    fragments: Annotated[int, AT_LEAST_1] = 1
    """Number of parts of the model that are exchanged one after the other (P)."""
    fragment_by: Literal["tensor", "layer", "sequential"] = "tensor"
    """How the model is divided: "tensor" = into fragments of nearly equal size; "layer" = by whole layers, with every P-th
    layer in one fragment; "sequential" = into runs of consecutive layers."""
    module_fqns_per_fragment: list[list[str]] | None = None
    """Explicit fragments: a list of module names for each (TorchTitan's `module_fqns_per_model_fragment`)."""
    overlap: Annotated[int, AT_LEAST_0] = 0
    """Inner steps from sending a fragment to applying its result, while training continues (tau)."""
    mix_alpha: Annotated[float, BELOW_1] = 0.0
    """Share of the local parameters that stays when a result is applied; 0 = the new anchor replaces them."""
    max_failed_slots: Annotated[int, AT_LEAST_0] = 32
    """Consecutive failed slots before the island exits, not counting slots with nothing to merge. With method "sync", failed
    attempts at one step. 0 = no limit."""
    num_islands: Annotated[int, AT_LEAST_1] = 1
    """Number of islands that start the run. With more than four and no hub, each island merges one slice of every fragment
    and sends the result to the others."""
    found: Literal["wait_all", "majority", "any"] = "wait_all"
    """How a new run starts (is founded) if fewer than `num_islands` islands arrive within lighthouse.patience_s:
    "wait_all" = they exit, to be started again; "majority" = they start if they are a majority; "any" = they start in any
    number."""
    outer: OuterConfig = field(default_factory=OuterConfig)
    """Outer optimizer."""
    merge: MergeConfig = field(default_factory=MergeConfig)
    """Merge rule."""
    codec: CodecConfig = field(default_factory=CodecConfig)
    """Wire format."""
    optimizer_state: OptimizerStateConfig = field(default_factory=OptimizerStateConfig)
    """Averaging of the inner optimizer's moments."""
    guard: Annotated[GuardConfig, PER_ISLAND] = field(default_factory=GuardConfig)
    """Guard against abnormal deltas."""
    decoupled: DecoupledConfig = field(default_factory=DecoupledConfig)
    """Options of method "decoupled"."""
    gossip: GossipConfig = field(default_factory=GossipConfig)
    """Settings of method "gossip"."""
    apply: Literal["overwrite", "rebase"] = "overwrite"
    """What a result of "diloco" or "local_sgd" does with the steps trained during the `overlap`: "overwrite" discards them,
    as in the Streaming DiLoCo paper; "rebase" keeps them on top of the new anchor, for the fragment's next delta."""
    keep_pace: bool = False
    """With "diloco" or "local_sgd", slower islands take only the steps that fit between the syncs of the fastest, and
    skip the rest. Implies `apply = "rebase"`. Runs then depend on timing, and are not repeatable. "decoupled" always
    keeps pace (docs/guides/methods.md#unequal-islands)."""

    @property
    def traits(self) -> MethodTraits:
        return method_traits(self.method)

    @property
    def fragment_count(self) -> int:
        """The number of fragments, which explicit lists of modules override."""
        return len(self.module_fqns_per_fragment or ()) or self.fragments

    @property
    def follows_fastest(self) -> bool:
        """Whether the run's steps are those of its fastest island."""
        return self.keep_pace or self.traits.hub_clock

    @property
    def trains_during_slots(self) -> bool:
        """Whether steps can follow a send before its result: in the overlap, or after a slower island's early send."""
        return self.overlap > 0 or (self.keep_pace and self.fragment_count > 1)

    @property
    def trains_during_exchanges(self) -> bool:
        """Like `trains_during_slots`, and also true of the methods whose islands never wait for a result."""
        return self.trains_during_slots or self.traits.hub_clock

    def trains_through_faults(self, *, is_elastic: bool) -> bool:
        """Whether islands train on while a peer holds up a slot. Other runs wait, which keeps them repeatable."""
        return not self.traits.hub_clock and (self.keep_pace or is_elastic)

    @property
    def keeps_overlap(self) -> bool:
        """Whether the steps trained between a send and its result reach the model."""
        if self.traits.hub_clock:
            return self.decoupled.apply == "rebase"
        return self.keep_pace or self.apply == "rebase"


@dataclass(kw_only=True, slots=True)
class WalltimeConfig:
    """[walltime]: when the job of this island ends. In a Slurm job, the island asks Slurm, so neither `end` nor `minutes` is
    needed"""

    end: Annotated[str, POINT_IN_TIME] = ""
    """End of the job, as "2026-03-01T18:00:00" (local time unless a time zone follows) or in epoch seconds."""
    minutes: Annotated[float | None, POSITIVE] = None
    """Length of the job in minutes."""
    margin_s: Annotated[float | None, SECONDS] = None
    """Seconds before the job ends at which the island saves and exits; absent = twice the measured save time (a save may be
    in progress), plus an inner step, one of the guard's loss comparisons, and `slack_s`.
    The first save's time is estimated from its size."""
    slack_s: Annotated[float, AT_LEAST_0] = 60.0
    """Seconds added to the measured margin."""


@dataclass(kw_only=True, slots=True)
class SlurmConfig:
    """[slurm]: overrides of the site profile for `slurm submit`"""

    account: Annotated[str, ONE_WORD] = ""
    """Account to charge; "" = the user's default."""
    partition: Annotated[str, ONE_WORD] = ""
    """Partition; "" = the site's default."""
    qos: Annotated[str, ONE_WORD] = ""
    """Quality of service; "" = the site's."""
    time: Annotated[str, SLURM_TIME] = ""
    """Walltime of each job, D-HH:MM:SS or HH:MM:SS; "" = the longest that the site allows."""
    nodes: Annotated[int | None, AT_LEAST_1, RunWide(OF_THE_TABLE)] = None
    """Machines of an island whose [[islands]] table does not set it; absent = 1."""
    ranks: Annotated[int | None, AT_LEAST_1, RunWide(OF_THE_TABLE)] = None
    """Processes per machine of an island whose [[islands]] table does not set it; absent = one for each GPU."""
    directives: Annotated[list[str], SBATCH_OPTIONS] = field(default_factory=list)
    """Extra sbatch options, which override all others. On the command line, give `--slurm.directives=--name=value` once for
    each option."""
    publish_directives: Annotated[list[str], SBATCH_OPTIONS] = field(default_factory=list)
    """sbatch options of the small job that runs the remaining `milestones.command` at the run's end, such as a partition
    without GPUs. By default it has one task and 16 GB, with the training job's account, partition and QOS."""
    prepare_directives: Annotated[list[str], SBATCH_OPTIONS] = field(default_factory=list)
    """sbatch options of the job of `data prepare --submit`, such as a partition without GPUs, or `--array=0-7`. By default
    it has up to 16 cores, with the training job's account, partition, QOS and walltime."""
    setup: Annotated[list[str], SHELL_LINES] = field(default_factory=list)
    """Shell lines that each job runs before the launch, for instance `module load ...`."""
    image: str = ""
    """Container image that holds Python and this package, in the format of the site's container runtime; "" = none."""
    python: str = ""
    """Interpreter on compute nodes; "" = the image's, or without an image, the one that runs `slurm submit`."""
    tries: Annotated[int, AT_LEAST_1] = 3
    """Consecutive jobs that may end without a new checkpoint before the pending jobs are cancelled."""
    restarts: Annotated[int, AT_LEAST_0] = 3
    """Consecutive restarts inside a job that may leave no new checkpoint; 0 = a crash or a hang ends the job."""
    min_nodes: Annotated[int | None, AT_LEAST_1] = None
    """Fewest nodes on which a job continues after nodes die or fail preflight, and on which the job of `backfill` starts;
    absent = it needs all of its nodes."""
    backfill: bool = False
    """Add a job that trains in gaps of the schedule while the chain waits, with as little as `time_min` and as few as
    `min_nodes`."""
    time_min: Annotated[str, SLURM_TIME] = ""
    """Shortest walltime of the job of `backfill`, D-HH:MM:SS or HH:MM:SS; "" = the shortest job that `plan` predicts for
    links of 1 Gbit/s."""
    keep_compile_cache: bool = True
    """Carry compiled kernels from each job to the next, in the island's folder."""
    requeue: bool = False
    """Submit one job that requeues itself, instead of a chain of jobs. The site must allow requeueing."""
