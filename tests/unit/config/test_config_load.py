"""Loaded values and their origins."""

import dataclasses
import pickle
from pathlib import Path

import pytest

from torchtitan_diloco.config import defaults
from torchtitan_diloco.config.load import Resolved, load_config, take_config_file
from torchtitan_diloco.config.schema.fields import get, items, keys, kinds, sections
from torchtitan_diloco.config.schema.run import DataSource, RunConfig
from torchtitan_diloco.config.validation.errors import ConfigError
from torchtitan_diloco.config.validation.ranges import RANGES, broken_ranges
from torchtitan_diloco.config.validation.rules import broken_relations
from torchtitan_diloco.errors import UserError


def load(tmp_path: Path, text: str, *overrides: str, name: str = "run.toml") -> Resolved:
    file = tmp_path / name
    file.write_text(text, encoding="utf-8", newline="")
    return load_config(file, overrides)


def test_the_defaults_break_no_rule() -> None:
    assert list(broken_ranges(RunConfig())) == []
    assert list(broken_relations(RunConfig())) == []


def test_only_optional_keys_may_be_absent_and_absence_is_their_default() -> None:
    """TOML has no null: a key left out must mean None, or a written configuration would load differently."""
    for key, kind in keys().items():
        assert kind.optional == (get(RunConfig(), key) is None), key


def test_every_range_is_about_a_key_and_every_number_has_a_range() -> None:
    assert set(RANGES) <= set(keys())
    assert {k for k, kind in keys().items() if kind.base in ("int", "float")} <= set(RANGES)


def test_the_contracted_sections_are_there() -> None:
    ours = {
        "data.seed": 0,
        "data.assignment": "shards",
        "data.loader_ranks": 0,
        "data.held_out": 0.0,
        "data.held_out_from": "blocks",
        "data.shards": 64,
        "data.shared": True,
        "data.sources": [],
        "island.id": 0,
        "island.name": "",
        "island.advertise": "",
        "island.port": 0,
        "island.amend": False,
        "island.own_sync_every": None,
        "island.stuck_after_s": 300.0,
        "lighthouse.address": "",
        "lighthouse.heartbeat_interval_s": 0.5,
        "lighthouse.heartbeat_timeout_s": 5.0,
        "lighthouse.join_timeout_s": 1.0,
        "lighthouse.quorum_interval_s": 0.2,
        "lighthouse.patience_s": 600.0,
        "lighthouse.first_island": None,
        "lighthouse.overtake": False,
        "transport.kind": "gloo",
        "transport.exchange_timeout_s": 90.0,
        "island.found_after_s": None,
        "island.offline_timeout_s": None,
        "island.unmerged_timeout_s": 0.0,
        "island.exchange_frozen": False,
        "island.buffers": "average",
        "transport.all_reduce": "gloo",
        "transport.max_rate": 0.0,
        "transport.streams": None,
        "transport.urls": [],
        "transport.ca_file": "",
        "transport.token_file": "",
        "transport.dir": "",
        "hub.bind": "127.0.0.1:29520",
        "hub.cert": "",
        "hub.key": "",
        "hub.tokens": "",
        "hub.dir": "",
        "hub.save_every": 1,
        "hub.heartbeat_timeout_s": 5.0,
        "hub.hang_timeout_s": 600.0,
        "hub.wait_s": None,
        "hub.spools": [],
        "hub.mirrors": [],
        "hub.spool_timeout_s": 86400.0,
        "hub.workers": 0,
        "hub.worker_port": 0,
        "hub.worker_urls": [],
        "hub.worker_secret": "",
        "semi_sync.method": "diloco",
        "semi_sync.sync_every": 20,
        "semi_sync.fragments": 1,
        "semi_sync.fragment_by": "tensor",
        "semi_sync.module_fqns_per_fragment": None,
        "semi_sync.overlap": 0,
        "semi_sync.mix_alpha": 0.0,
        "semi_sync.apply": "overwrite",
        "semi_sync.codec.wire": "fp32",
        "semi_sync.codec.error_feedback": False,
        "semi_sync.codec.rounding": "nearest",
        "semi_sync.codec.block": None,
        "semi_sync.codec.density": None,
        "semi_sync.codec.error_decay": 1.0,
        "semi_sync.codec.result": "wire",
        "semi_sync.codec.result_feedback": None,
        "semi_sync.max_failed_slots": 32,
        "semi_sync.keep_pace": False,
        "semi_sync.num_islands": 1,
        "semi_sync.found": "wait_all",
        "semi_sync.outer.name": "sgd",
        "semi_sync.outer.lr": 0.7,
        "semi_sync.outer.momentum": 0.9,
        "semi_sync.outer.nesterov": True,
        "semi_sync.outer.adaptive": False,
        "semi_sync.outer.fade_ratio": 0.2,
        "semi_sync.outer.schedule": "constant",
        "semi_sync.outer.min_lr_factor": 0.1,
        "semi_sync.merge.method": "mean",
        "semi_sync.merge.weight": "tokens",
        "debug.pace_step_seconds": 0.0,
        "debug.emulate_bfloat16": False,
        "debug.dump_sends": False,
        "debug.inject_faults": False,
        "checkpoint.last_save_model_only": False,
        "semi_sync.outer.beta2": 0.95,
        "semi_sync.outer.eps": 1e-08,
        "semi_sync.outer.weight_decay": 0.0,
        "semi_sync.merge.rules": [],
        "semi_sync.merge.ties_density": 0.1,
        "semi_sync.merge.dare_drop": 0.1,
        "semi_sync.merge.iso_c_block": 2560,
        "semi_sync.merge.device": "cpu",
        "semi_sync.merge.consensus": False,
        "semi_sync.optimizer_state.exp_avg": 0,
        "semi_sync.optimizer_state.exp_avg_sq": 0,
        "semi_sync.optimizer_state.wire": "bf16",
        "semi_sync.decoupled.quorum": 1,
        "semi_sync.decoupled.grace": 1.0,
        "semi_sync.decoupled.staleness_discount": 1.0,
        "semi_sync.decoupled.max_staleness": 8,
        "semi_sync.decoupled.apply": "rebase",
        "island.gateways": 1,
        "island.rewarm_steps": None,
        "semi_sync.decoupled.replay": "",
        "semi_sync.gossip.mix1": "global",
        "semi_sync.gossip.mix2": "pair",
        "semi_sync.gossip.mix2_subset": "all",
        "semi_sync.gossip.mix2_fraction": 0.43,
        "semi_sync.gossip.js_probe_every": 10,
        "semi_sync.gossip.js_threshold": 0.1,
        "semi_sync.gossip.wait_s": 3600.0,
        "semi_sync.guard.mode": "reject",
        "semi_sync.guard.threshold": 5.0,
        "semi_sync.guard.max_rejections": 5,
        "semi_sync.guard.loss_rise": 0.2,
        "semi_sync.guard.skip_bad_steps": False,
        "hub.result_log_size": 1.0,
        "hub.save_interval_s": 0.0,
        "hub.write_backlog_mb": 4096,
        "hub.relay_quota_mb": 1024,
        "hub.relay_expiry_s": 7200.0,
    }
    assert {k: get(RunConfig(), k) for k in ours} == ours


def test_dataclass_fields_all_have_kinds() -> None:
    for table in {RunConfig, *sections().values(), DataSource}:
        assert set(kinds(table)) == {f.name for f in dataclasses.fields(table)} - {"options", "base_calls"}


def test_an_empty_file_is_all_defaults_and_is_named_after_the_file(tmp_path: Path) -> None:
    resolved = load(tmp_path, "", name="my-run.toml")
    expected = RunConfig()
    expected.job.name = "my-run"
    defaults.fill([expected], [()], {})
    assert resolved.config == expected and expected.checkpoint.enable
    assert set(resolved.origins) >= set(keys())
    assert set(resolved.origins.values()) == {"default"}


def test_each_value_knows_its_origin(tmp_path: Path) -> None:
    text = "# c\n[training]\nsteps = 12\nlocal_batch_size = 2\n\n[semi_sync]\nouter.lr = 1\n"
    text += "[[data.sources]]\npath = 'a'\n"
    resolved = load(tmp_path, text, "--training.steps", "7", "--checkpoint.enable")
    file = tmp_path / "run.toml"
    wanted = {
        "training.steps": "command line",
        "training.local_batch_size": f"{file}:4",
        "semi_sync.outer.lr": f"{file}:7",
        "semi_sync.outer.momentum": "default",
        "data.sources": f"{file}:8",
        "data.sources[0].path": f"{file}:9",
        "data.sources[0].weight": f"{file}:8",
        "checkpoint.enable": "command line",
        "optimizer.lr": "default",
    }
    assert {k: resolved.origins[k] for k in wanted} == wanted
    assert {key for key, _ in items(resolved.config)} <= set(resolved.origins)


def test_an_integer_will_do_for_a_number(tmp_path: Path) -> None:
    lr = load(tmp_path, "[optimizer]\nlr = 1").config.optimizer.lr
    assert (lr, type(lr)) == (1.0, float)


@pytest.mark.parametrize("method", ["diloco", "sync"])
def test_an_empty_list_of_fragments_is_none_at_all(tmp_path: Path, method: str) -> None:
    """v0.2's default; rules, islands that compare settings and the partition must see one thing."""
    text = f'[semi_sync]\nmethod = "{method}"\nmodule_fqns_per_fragment = []'
    assert load(tmp_path, text).config.semi_sync.module_fqns_per_fragment is None
    config = RunConfig()
    config.semi_sync.fragments, config.semi_sync.module_fqns_per_fragment = 200, []
    assert [involved[0] for involved, _ in broken_relations(config)] == ["semi_sync.fragments"]


def test_windows_line_ends_and_byte_order_mark(tmp_path: Path) -> None:
    file = tmp_path / "w.toml"
    file.write_bytes(b"\xef\xbb\xbf[training]\r\n\r\nsteps = 5\r\n")
    resolved = load_config(file)
    assert resolved.config.training.steps == 5
    assert resolved.origins["training.steps"] == f"{file}:3"


@pytest.mark.parametrize(
    ("argv", "key", "expected"),
    [
        (["--training.steps", "7"], "training.steps", 7),
        (["--training.steps=7", "--training.steps=1_000"], "training.steps", 1000),
        (["--training.local-batch-size", "3"], "training.local_batch_size", 3),
        (["--checkpoint.load_step", "-1"], "checkpoint.load_step", -1),
        (["--optimizer.lr", "3e-4"], "optimizer.lr", 3e-4),
        (["--optimizer.lr=1"], "optimizer.lr", 1.0),
        (["--debug.deterministic"], "debug.deterministic", True),
        (["--debug.deterministic", "--training.steps", "3"], "debug.deterministic", True),
        (["--semi_sync.outer.nesterov", "false"], "semi_sync.outer.nesterov", False),
        (["--semi_sync.outer.nesterov=False"], "semi_sync.outer.nesterov", False),
        (["--no-semi_sync.outer.nesterov"], "semi_sync.outer.nesterov", False),
        (["--semi_sync.outer.no-nesterov"], "semi_sync.outer.nesterov", False),
        (["--checkpoint.no_initial_load_model_only"], "checkpoint.initial_load_model_only", False),
        (["--debug.seed", "None"], "debug.seed", None),
        (["--compile.components", "model, loss"], "compile.components", ["model", "loss"]),
        (["--checkpoint.exclude_from_loading", '["a,b"]'], "checkpoint.exclude_from_loading", ["a,b"]),
        (["--compile.components="], "compile.components", []),
        (
            ["--parallelism.module_fqns_per_model_part", '[["a"], []]'],
            "parallelism.module_fqns_per_model_part",
            [["a"], []],
        ),
        (
            ["--data.sources", '[{"path": "a", "weight": 2}]'],
            "data.sources",
            [DataSource(path="a", weight=2.0)],
        ),
        (
            ["--model.converters", "quantize.linear.float8, quantize.grouped_mm.mx"],
            "model.converters",
            ["quantize.linear.float8", "quantize.grouped_mm.mx"],
        ),
        (["--model.converters="], "model.converters", []),
        (["--job.description=--x"], "job.description", "--x"),
        (["--job.description", ""], "job.description", ""),
    ],
)
def test_command_line_forms(tmp_path: Path, argv: list[str], key: str, expected: object) -> None:
    text = "[training]\nsteps = 3\n[debug]\nseed = 5\n[[data.sources]]\npath = 'z'\n[[data.sources]]\npath = 'y'\n"
    resolved = load(tmp_path, text, *argv)
    found = get(resolved.config, key)
    assert found == expected
    assert type(found) is type(expected)
    assert resolved.origins[key] == "command line"


def test_sources_of_the_command_line_replace_those_of_the_file(tmp_path: Path) -> None:
    resolved = load(tmp_path, "[[data.sources]]\npath = 'z'\nweight = 3", "--data.sources", '[{"path": "a"}]')
    assert resolved.origins["data.sources[0].path"] == "command line"
    assert resolved.origins["data.sources[0].weight"] == "command line"


def test_a_trainer_takes_its_file_from_the_command_line() -> None:
    argv = ["--training.steps", "3", "--job.config_file", "a.toml", "--debug.deterministic"]
    assert take_config_file(argv) == ("a.toml", ["--training.steps", "3", "--debug.deterministic"])
    assert take_config_file(["--job.config-file=b.toml"]) == ("b.toml", [])
    for wrong in ([], ["--job.config_file"], ["--job.config_file=a", "--job.config_file=b"]):
        with pytest.raises(UserError, match=r"--job\.config_file"):
            take_config_file(wrong)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            "training.steps = 50\nlr_scheduler.warmup_steps = 200",
            "lr_scheduler.warmup_steps (200) covers all 50 steps",
        ),
        (
            "[semi_sync]\nsync_every = 99999",
            "semi_sync.sync_every (99999) is more than training.steps (10000): the islands exchange only once, at the last",
        ),
        ("[training]\ndataset = 'c4'\n[[data.sources]]\npath = 'x'", "training.dataset: not used, because"),
        (
            "[training.dataloader]\nnum_workers = 1\nprefetch_factor = 2\n[[data.sources]]\npath = 'x'",
            "training.dataloader.num_workers and training.dataloader.prefetch_factor: not used, because",
        ),
        ("checkpoint.enable = false", "checkpoint.enable = false"),
        ('[semi_sync]\nnum_islands = 2\nfound = "any"', "only the longer history is kept"),
        (
            "[checkpoint]\nenable = true\nlast_save_model_only = true",
            "a finished run cannot be continued from its last checkpoint",
        ),
        ("", 'training.dataset = "c4_test" is read by TorchTitan\'s own loader, which keeps no ledger'),
        ('[semi_sync]\nmethod = "none"\nnum_islands = 2', "the 2 islands train on their own"),
        (
            "[semi_sync]\nnum_islands = 2\noverlap = 1\n[data]\nshared = false\nassignment = 'shards'\n"
            "[[data.sources]]\npath = 'x'",
            "an island reads only one shard in 2 (semi_sync.num_islands), even of a source that no other island has",
        ),
    ],
)
def test_notes_report_what_one_might_not_expect(tmp_path: Path, text: str, expected: str) -> None:
    assert [n for n in load(tmp_path, text).notes if expected in n]


def test_each_setting_that_has_no_effect_without_an_exchange_is_named(tmp_path: Path) -> None:
    text = '[semi_sync]\nmethod = "none"\nnum_islands = 1\nfragments = 4\noverlap = 2\n[semi_sync.codec]\nwire = "int8"'
    said = [
        note.partition(":")[0] for note in load(tmp_path, text).notes if "which exchanges nothing" in note
    ]
    assert said == ["semi_sync.fragments", "semi_sync.overlap", "semi_sync.codec.wire"]
    text = text.replace('"none"', '"diloco"')
    assert not [note for note in load(tmp_path, text).notes if "which exchanges nothing" in note]


def test_a_run_without_an_exchange_is_not_told_to_remove_keys_that_its_file_lacks(tmp_path):
    text = '[semi_sync]\nmethod = "none"\nouter.adaptive = true'
    (note,) = [note for note in load(tmp_path, text).notes if "semi_sync.outer" in note]
    assert "[semi_sync.outer] is not used" in note


def test_an_error_keeps_its_problems_in_another_process():
    copy = pickle.loads(pickle.dumps(ConfigError(["first", "second"])))  # noqa: S301
    assert (copy.problems, str(copy)) == (["first", "second"], "first\nsecond")


def test_callbacks_are_optional_and_need_a_module_and_a_function(tmp_path: Path) -> None:
    assert RunConfig().job.callbacks == []
    assert load(tmp_path, 'job.callbacks = ["a.b:c"]').config.job.callbacks == ["a.b:c"]
    for name in ("hooks", "hooks.py:record", "my/hooks:record"):
        with pytest.raises(ConfigError, match="my_module:my_function"):
            load(tmp_path, f'job.callbacks = ["{name}"]')


def test_a_dictionary_of_overrides_means_what_the_file_would(tmp_path: Path) -> None:
    text = "training.steps = 300\noptimizer.lr = 1e-5\ncheckpoint.enable = true\n"
    text += 'data.sources = [{ path = "a,b" }]\njob.description = "--x=y"'
    written = load(tmp_path, text).config
    file = load(tmp_path, "debug.seed = 1").path
    overrides = {
        "training.steps": 300,
        "optimizer": {"lr": 1e-5},
        "checkpoint.enable": True,
        "data.sources": [{"path": Path("a,b")}],
        "job.description": "--x=y",
        "debug.seed": None,
    }
    assert load_config(file, overrides).config == written


@pytest.mark.parametrize(
    "overrides, message",
    [
        ({"training.step": 1}, "did you mean"),
        ({"training.steps": 1.5}, "must be an integer"),
        ("--training.steps 1", "give a dictionary"),
        (["--training.steps", 1], "give a dictionary"),
    ],
)
def test_wrong_overrides_from_python_are_explained(tmp_path: Path, overrides, message: str) -> None:
    with pytest.raises(UserError, match=message):
        load_config(load(tmp_path, "").path, overrides)
