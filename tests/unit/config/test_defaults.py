"""The defaults supply only what the run supports and the user has left open."""

from pathlib import Path

import pytest

from tests.helpers.feature_flags import EXAMPLES
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.cli.init import recipes
from torchtitan_diloco.config import defaults, support
from torchtitan_diloco.config.load import ConfigError, agreement, load_config, to_toml
from torchtitan_diloco.config.run_defaults import DefaultsSource, RunDefaults
from torchtitan_diloco.config.schema.fields import get, keys
from torchtitan_diloco.config.schema.ranges import SAME_UPDATE
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.schema.semi_sync import OuterConfig
from torchtitan_diloco.config.traits import TRANSPORTS, TransportTraits, method_traits
from torchtitan_diloco.config.validation.consistency import LOCKSTEP, must_agree
from torchtitan_diloco.config.validation.warnings import interval_notes
from torchtitan_diloco.store.migrations.settings import defaults_of
from torchtitan_diloco.workflows.check import findings

SHORT = """
model.name = "llama3"
data.sources = [{ path = "corpus", prepare_from = "bundled:kjv" }]
islands = [{ id = 0, site = "cloud" }, { id = 1, site = "cloud", nodes = 2 }]
"""
HUB = '--transport.kind hub --transport.urls ["https://hub.example.org:8443"]'


@pytest.fixture(autouse=True)
def empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def load(flags="", text=SHORT):
    Path("run.toml").write_text(text)
    return load_config("run.toml", flags.split())


def warnings(resolved):
    return {note for note in resolved.notes if note.severity == "warning"}


def test_a_short_hub_file_starts_alone_and_shows_the_origin(capsys):
    config = load(HUB).config
    assert (config.semi_sync.found, config.lighthouse.first_island) == ("any", None)
    assert (config.hub.bind, config.hub.cert, config.hub.tokens) == (
        "0.0.0.0:8443",
        "hub.pem",
        "tokens.toml",
    )
    assert config.semi_sync.outer.adaptive
    assert dispatch(["validate", "run.toml", "--all", *HUB.split()]) == 0
    lines = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    assert 'data.assignment = "elastic" default' in lines


def test_a_file_needs_no_key_for_the_good_defaults():
    config = load().config
    assert config.checkpoint.enable and config.semi_sync.apply == "rebase"
    assert load("--job.edition 2").config == config


@pytest.mark.parametrize(
    "more", ["job.edition = 1", "fault_tolerance = { enable = true, semi_sync_method = 'diloco' }"]
)
def test_edition_1_has_the_earlier_mathematics_and_data_but_todays_safety(more):
    resolved = load(text=f"{SHORT}{more}")
    config = resolved.config
    assert config.semi_sync.outer == OuterConfig(adaptive=False, lr=0.7, momentum=0.9, fade_ratio=0.2)
    assert (config.semi_sync.codec.wire, config.semi_sync.apply) == ("fp32", "overwrite")
    assert (config.data.assignment, config.data.held_out, config.data.sources[0].bos) == (
        "shards",
        0,
        "always",
    )
    assert config.checkpoint.keep_latest_k == 10
    assert config.checkpoint.enable and config.lighthouse.heartbeat_timeout_s == 60
    assert resolved.origins["semi_sync.apply"] == "default of edition 1"
    assert load("--semi_sync.outer.adaptive", f"{SHORT}{more}").config.semi_sync.outer.momentum == 0.3


@pytest.mark.parametrize("key", defaults.AUTO_KEYS)
@pytest.mark.parametrize("method", ["diloco", "gossip"])
def test_auto_means_the_default(key, method):
    flags = f"--semi_sync.method {method}"
    assert load(f"{flags} --{key} auto").config == load(flags).config


def test_a_run_keeps_the_default_of_each_key_that_islands_share_an_update_or_their_data_by():
    same_update = {
        key for key in keys() if LOCKSTEP.get(key.partition(".")[0], LOCKSTEP.get(key)) == SAME_UPDATE
    }
    agreed = {key for key in keys() if must_agree(key) and not key.startswith("transport.")}
    assert same_update and agreed | same_update <= set(defaults.KEPT_KEYS)


def test_earlier_runs_have_a_value_for_each_kept_key():
    """A new kept key needs the value that describes the runs from before it, in store/migrations."""
    assert load().defaults.values.keys() - {defaults.BEGAN_UNWEIGHTED} == defaults_of({}, {}).keys()


def test_a_begun_run_keeps_its_warm_up_and_its_outer_rate():
    flags = ["--training.steps=100", "--semi_sync.merge.method=rda"]
    new = load(" ".join(flags)).defaults
    of_1_0 = new.values | {"lr_scheduler.warmup_steps": 200, "semi_sync.outer.lr": 0.7}
    config = load_config("run.toml", flags, defaults=RunDefaults(of_1_0, DefaultsSource.RUN)).config
    assert (config.lr_scheduler.warmup_steps, config.semi_sync.outer.lr) == (200, 0.7)
    extended = load_config("run.toml", ["--training.steps=5000"], defaults=new.as_begun()).config
    assert extended.lr_scheduler.warmup_steps == 25


def test_a_transport_of_a_plug_in_need_not_keep_pace(monkeypatch):
    monkeypatch.setitem(TRANSPORTS, "pigeon", TransportTraits(hub_link=True))
    config = RunConfig()
    config.transport.kind = "pigeon"
    config.training.tokens = 10**9
    defaults.fill([config], [()], {})
    assert config.semi_sync.apply == "rebase" and not config.semi_sync.keep_pace


@pytest.mark.sample(10)
@pytest.mark.parametrize(
    "flags, key, value",
    [
        ("--semi_sync.outer.adaptive false", "semi_sync.outer.momentum", 0.5),
        ("--semi_sync.merge.method rda", "semi_sync.outer.momentum", 0.5),
        ("--semi_sync.merge.method rda", "semi_sync.outer.lr", 0.35),
        ("--semi_sync.merge.method rda --semi_sync.outer.name adamw", "semi_sync.outer.lr", 0.01),
        ("--training.steps 200", "lr_scheduler.warmup_steps", 50),
        ("--training.steps 20 --lr_scheduler.total_steps 400", "lr_scheduler.warmup_steps", 100),
        ("--training.steps 1000", "lr_scheduler.warmup_steps", 200),
        ("--training.steps 100 --job.base llama3.llama3_8b", "lr_scheduler.warmup_steps", 25),
        ("--semi_sync.method gossip", "semi_sync.outer.momentum", 0.5),
        ("--semi_sync.outer.name adamw", "semi_sync.outer.momentum", 0.9),
        ("--semi_sync.outer.name adamw", "semi_sync.outer.lr", 0.01),
        ("--training.steps 1000", "semi_sync.keep_pace", False),
        ("--training.tokens 1B", "semi_sync.keep_pace", True),
        ("", "island.rewarm_steps", 20),
        ("--semi_sync.method gossip", "lighthouse.heartbeat_timeout_s", 60),
        (f"{HUB} --semi_sync.method gossip", "hub.heartbeat_timeout_s", 60),
        (f"{HUB} --semi_sync.method gossip --lighthouse.heartbeat_timeout_s 3", "hub.heartbeat_timeout_s", 3),
        (
            f"{HUB} --semi_sync.method gossip --hub.heartbeat_timeout_s 99",
            "lighthouse.heartbeat_timeout_s",
            99,
        ),
        ("--semi_sync.outer.adaptive false", "semi_sync.outer.fade_ratio", 0.2),
        ("--semi_sync.outer.adaptive true", "semi_sync.outer.momentum", 0.5),
        ("--semi_sync.outer.momentum 0.3", "semi_sync.outer.momentum", 0.3),
        ("--semi_sync.outer.fade_ratio 0.2", "semi_sync.outer.fade_ratio", 0.2),
        ("--training.tokens 1B --semi_sync.apply overwrite", "semi_sync.keep_pace", False),
        ("--semi_sync.found wait_all", "lighthouse.first_island", None),
        ("--transport.streams none", "transport.streams", None),
        ("--transport.exchange_timeout_s 30", "lighthouse.heartbeat_timeout_s", 15),
        ("--checkpoint.enable false", "milestones.interval", 0),
        ("--checkpoint.interval 7000", "milestones.interval", 14000),
        ("--data.held_out 0", "validation.enable", False),
        (f"{HUB} --hub.save_every 1", "hub.save_interval_s", 0),
        (f"{HUB} --hub.tokens own.toml", "hub.cert", ""),
        ("--job.base llama3.llama3_8b", "validation.sequences", 0),
        ("--job.base llama3.llama3_8b", "checkpoint.enable", True),
        ("--job.base llama3.llama3_70b", "activation_checkpoint.mode", "full"),
    ],
)
def test_a_choice_is_kept_also_in_the_run_folders_copy(flags, key, value):
    config = load(flags).config
    assert get(config, key) == value
    assert load(text=to_toml(config)).config == config


def test_islands_agree_although_one_has_its_own_settings():
    text = SHORT.replace("nodes = 2", 'semi_sync.sync_every = 50, checkpoint.async_mode = "disabled"')
    first, second = (load(f"--island.id {i} --training.tokens 1B", text).config for i in range(2))
    assert agreement(first) == agreement(second) and not first.semi_sync.keep_pace
    assert (first.checkpoint.async_mode, second.checkpoint.async_mode) == ("async", "disabled")


def test_a_site_can_be_added_since_the_data_is_elastic():
    assert len(load("--semi_sync.num_islands 1").config.islands) == 2


MINIMAL = """
model.name = "llama3"
semi_sync.num_islands = 2
data.sources = [{ path = "corpus", prepare_from = "bundled:kjv" }]
"""
ADDRESSES = {
    "gloo": "--lighthouse.address http://127.0.0.1:1",
    "hub": '--transport.urls ["http://127.0.0.1:1"]',
}


@pytest.mark.sample(20)
@pytest.mark.parametrize("has_address", [False, True])
@pytest.mark.parametrize(
    "method, route",
    [
        pytest.param(method, route, id=f"{method}, {route.kind} {route.flags}")
        for method in support.METHODS
        for route in support.ROUTES
        if route.carries(method_traits(method))
    ],
)
def test_a_minimal_file_gets_no_note_about_a_default(method, route, has_address):
    address = ADDRESSES.get(route.kind, "") * has_address
    resolved = load(
        f"--semi_sync.method {method} --transport.kind {route.kind} {route.flags} {address}", MINIMAL
    )
    assert [each for each in findings.check(resolved) if each.key not in resolved.written] == []


def test_sync_waits_for_a_peer_almost_as_long_as_its_ranks_wait_for_each_other():
    config = load("--semi_sync.method sync", MINIMAL).config
    assert (config.transport.exchange_timeout_s, config.lighthouse.heartbeat_timeout_s) == (270, 60)
    config = load("--semi_sync.method sync --comm.train_timeout_seconds 100", MINIMAL).config
    assert (config.transport.exchange_timeout_s, config.lighthouse.heartbeat_timeout_s) == (90, 45)


@pytest.mark.parametrize("edition", [{}, {"edition": 2}])
def test_a_gossip_run_of_an_earlier_release_keeps_its_mathematics(edition):
    recorded = {"job": edition, "semi_sync": {"method": "gossip", "outer": {"momentum": 0.9}}}
    Path("run.toml").write_text(MINIMAL)
    stored = RunDefaults(defaults_of(recorded, {}), DefaultsSource.RUN)
    config = load_config("run.toml", {"semi_sync.method": "gossip"}, defaults=stored).config
    assert (config.semi_sync.sync_every, config.semi_sync.outer.momentum) == (100, 0.9)
    assert config.island.buffers == "outer_step"


@pytest.mark.ci
@pytest.mark.parametrize("name", recipes())
def test_every_recipe_loads_without_a_warning(name):
    assert warnings(load(text=recipes()[name])) == set()


@pytest.mark.slow
@pytest.mark.parametrize("method", support.METHODS)
@pytest.mark.parametrize("text", [SHORT, "semi_sync.num_islands = 2"], ids=["sources", "own loader"])
def test_no_valid_combination_gains_an_error_or_a_warning(method, text):
    checked = 0
    for route in support.ROUTES:
        for example in ("", *EXAMPLES.values()):
            flags = f"--semi_sync.method {method} --transport.kind {route.kind} {route.flags} {example}"
            try:
                before = load(f"{flags} --job.edition 1", text)
            except ConfigError:
                continue
            assert warnings(load(flags, text)) <= warnings(before), flags
            checked += 1
    assert checked


@pytest.mark.parametrize(
    "flag", ["job.edition=3", 'transport.urls=["https://[h:x"]', "checkpoint.interval=-1"]
)
def test_a_wrong_value_gives_one_error(flag):
    with pytest.raises(ConfigError) as caught:
        load(f"--transport.kind hub --{flag}")
    (problem,) = caught.value.problems
    assert flag.partition("=")[0] in problem


@pytest.mark.sample(4)
@pytest.mark.parametrize(
    ("flags", "is_noted"),
    [
        ("", False),
        ("--semi_sync.sync_every 60", True),
        (f"{HUB} --semi_sync.method decoupled --semi_sync.sync_every 100", True),
        ("--semi_sync.sync_every 50", False),
        (
            "--semi_sync.num_islands 1 --semi_sync.sync_every 100",
            True,
        ),  # the second table is a site that joins later
        ("--semi_sync.method sync --semi_sync.sync_every 100", False),
    ],
)
def test_an_interval_at_which_added_sites_may_not_pay_gets_a_note(flags, is_noted):
    found = findings.check(load(flags))
    severities = [each.severity for each in found if each.key == "semi_sync.sync_every"]
    assert severities == ["note"] * is_noted


@pytest.mark.parametrize(
    ("flags", "steps"), [("fragments 20", 20), ("fragments 21", 100), ("overlap 19", 20), ("overlap 20", 100)]
)
def test_the_default_interval_has_room_for_the_fragments_and_the_overlap(flags, steps):
    assert load(f"--semi_sync.{flags}").config.semi_sync.sync_every == steps


@pytest.mark.parametrize(
    "change",
    [
        "method sync", "method gossip", "method local_sgd", "outer.adaptive false", "outer.name adamw", "outer.name sgd",
        "codec.wire fp32", "codec.wire bf16", "merge.method rda", "num_islands 1",
    ],
)  # fmt: skip
def test_a_stored_default_that_lapses_is_not_reported_as_a_setting_in_vain(change, tmp_path):
    file = tmp_path / "plain.toml"
    file.write_text('model.name = "llama3"\nsemi_sync = { method = "diloco", num_islands = 2 }')
    stored = RunDefaults(load_config(file).defaults.values, DefaultsSource.RUN)
    flags = f"--semi_sync.{change}".split()
    if change.startswith(("method", "outer.name")):
        flags += ["--semi_sync.outer.adaptive", "false"]
    resolved = load_config(file, flags, defaults=stored)
    assert [
        note for note in resolved.notes if "has no effect" in note and note.key not in resolved.written
    ] == []


def test_a_lone_island_may_have_any_interval():
    assert not any(interval_notes(load("--semi_sync.num_islands 1", text='model.name = "llama3"').config))


@pytest.mark.parametrize("flags", ["", HUB])
def test_a_new_cluster_run_gets_no_note(flags):
    found = findings.check(load(f"{flags} --semi_sync.sync_every 20"))
    assert [each for each in found if each.severity == "note"] == []


@pytest.mark.parametrize("edition, bos", [(1, "always"), (2, "auto")])
def test_a_sites_own_folder_and_source_are_no_error_elsewhere(edition, bos):
    own = 'job.dump_folder = "$ONLY_THERE/runs", data.sources = [{ path = "corpus", prepare_from = "bundled:kjv" }]'
    resolved = load(f"--job.edition {edition}", SHORT.replace("nodes = 2", own))
    assert [each for each in findings.check(resolved) if each.severity == "error"] == []
    assert resolved.config.islands[1].settings["data.sources"][0].bos == bos
