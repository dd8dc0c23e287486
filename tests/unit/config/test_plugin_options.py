"""Plug-ins declare options and traits, which the configuration checks like its own keys."""

import subprocess
import sys

import pytest

from tests.helpers.plugins import FILES, REPO, scratch_packages
from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.load import ConfigError, agreement, load_config, to_toml
from torchtitan_diloco.config.parsing.reader import for_island
from torchtitan_diloco.outer.registry import EXTENSIBLE, OUTER, TRANSPORT
from torchtitan_diloco.workflows.plan import resources
from torchtitan_diloco.workflows.run.sweep.grid import read_arms

QUICKSTART = REPO / "train_configs" / "quickstart.toml"
MUON = ("--semi_sync.outer.name", "muon")
NS_STEPS = "semi_sync.outer.options.ns_steps"
TYPED = """
from dataclasses import dataclass, field
from typing import Literal
from torchtitan_diloco.outer.optim.registry import register_outer_optimizer

@dataclass
class Options:
    on: bool = True
    off: bool = False
    eps: float = 1e-8
    limit: int | None = 3
    mode: Literal["a", "b"] = "a"
    betas: list[float] = field(default_factory=lambda: [0.9, 0.99])

register_outer_optimizer("typed", options=Options, state=["m", "v"])(lambda *arguments: None)
"""
ISLANDS = """
[transport]
kind = "tunnel"
options.port = 1
[[islands]]
id = 0
[[islands]]
id = 1
transport.options.port = 2
"""


@pytest.fixture
def install(tmp_path):
    with scratch_packages(tmp_path / "packages") as install:
        install(OUTER, "muon", FILES["outer_muon.py"])
        install(OUTER, "typed", TYPED)
        install(TRANSPORT, "tunnel", FILES["tunnel_transport.py"])
        yield install


@pytest.fixture
def load(tmp_path, install):
    def load(text="", flags="", **more):
        (file := tmp_path / "run.toml").write_text(text)
        return load_config(file, flags.split(), **more)

    return load


def test_options_come_from_flags_then_the_file_then_the_defaults(load):
    text = '[semi_sync.outer]\nname = "typed"\n[semi_sync.outer.options]\neps = 1\nmode = "a"\nlimit = "none"'
    prefix = "semi_sync.outer.options"
    loaded = load(text, f"--{prefix}.mode b --{prefix}.off --no-{prefix}.on")
    expected = {"on": False, "off": True, "eps": 1.0, "limit": None, "mode": "b", "betas": [0.9, 0.99]}
    assert loaded.config.semi_sync.outer.options == expected
    origins = [loaded.origins[f"{prefix}.{name}"] for name in ("mode", "eps", "betas")]
    assert origins == ["command line", f"{loaded.path}:4", "default"]
    assert load(to_toml(loaded.config)).config == loaded.config


@pytest.mark.usefixtures("install")
def test_islands_agree_on_an_optimizers_options_even_at_their_defaults():
    assert agreement(load_config(QUICKSTART, MUON).config)[NS_STEPS] == 5
    plain = load_config(QUICKSTART).config
    assert not any("options" in key for key in agreement(plain)) and "options" not in to_toml(plain)


@pytest.mark.sample(5)
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (f"--{NS_STEPS} many", f'{NS_STEPS}: must be an integer, got "many"'),
        (f"--{NS_STEPS} 0", "command line: semi_sync.outer.options: ns_steps must be at least 1"),
        ("--semi_sync.outer.options.nsteps 2", f"did you mean {NS_STEPS}?"),
        ("--semi_sync.outer.options.pigeon 2", "unknown key; it has: ns_steps"),
        ("--semi_sync.outer.ns_steps 2", f"unknown key; did you mean {NS_STEPS}?"),
        ("--semi_sync.outer.name typed --semi_sync.outer.betas 1", "mean semi_sync.outer.options.betas?"),
        ("--semi_sync.outer.nesterow true", "did you mean semi_sync.outer.nesterov?"),
        ("--semi_sync.outer.name muonn", 'installed plug-ins: "muon", "typed"; did you mean "muon"?'),
        ("--transport.kind pigeon", 'got "pigeon"; installed plug-ins: "tunnel"'),
        ("--semi_sync.outer.pigeon 2", "the keys of a plug-in go in [semi_sync.outer.options]"),
        ("--semi_sync.outer.adaptive", "needs SGD as the outer optimizer"),
        ("--semi_sync.outer.weight_decay 0.1", 'is read only by "adamw", not by "muon"; remove it'),
        ("--semi_sync.outer.name typed --semi_sync.outer.eps 1", "set semi_sync.outer.options.eps instead"),
        ("--semi_sync.method gossip", "semi_sync.outer.name: is not supported"),
        (
            f"--semi_sync.outer.name sgd --{NS_STEPS} 2",
            'semi_sync.outer.name = "sgd" has no options; remove it',
        ),
        (f"--semi_sync.outer.name lion --{NS_STEPS} 2", "or a name that an installed package registers"),
        ("--transport.kind tunnel", 'transport.options.port: is missing; transport.kind = "tunnel" needs it'),
        ("--transport.options.port 1", 'transport.kind = "gloo" has no options'),
    ],
)
@pytest.mark.usefixtures("install")
def test_validate_reports_one_mistake_with_its_remedy(flags, message, capsys):
    assert dispatch(["validate", str(QUICKSTART), *MUON, *flags.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert message in line


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("import no_such_module", "No module named 'no_such_module'); correct the package odd-plugin"),
        ("", '"odd" is not a known outer optimizer'),
        (
            TYPED.replace('"typed"', '"odd"').replace("eps: float", "eps: dict"),
            "option of an unsupported type",
        ),
        (TYPED.replace('"typed"', '"odd"').replace('["m", "v"]', '"m"'), "state must be a list of names"),
        (TYPED.replace('"typed"', '"odd"').replace("@dataclass\n", ""), "the decorator @dataclass"),
    ],
    ids=["import", "unregistered", "type", "state", "class"],
)
def test_a_broken_plugin_is_a_configuration_error(install, load, source, message):
    install(OUTER, "odd", source)
    with pytest.raises(ConfigError) as raised:
        load(flags="--semi_sync.outer.name odd")
    (problem,) = raised.value.problems
    assert message in problem


def test_an_option_outside_its_table_in_a_file_is_suggested(load):
    text = ISLANDS.replace("transport.options.port", "transport.port")
    with pytest.raises(ConfigError) as raised:
        load(f'{text}[semi_sync.outer]\nname = "typed"\nbetas = [0.8]')
    assert [problem.partition(": ")[2] for problem in raised.value.problems] == [
        "islands[1].transport.port: unknown key; did you mean transport.options.port?",
        "semi_sync.outer.betas: unknown key; did you mean semi_sync.outer.options.betas?",
    ]


@pytest.mark.sample(4)
@pytest.mark.parametrize("setting", sorted(EXTENSIBLE))
def test_an_unknown_name_lists_the_installed_plugins(install, load, setting):
    install(setting, "carrier", "")
    with pytest.raises(ConfigError, match=r'installed plug-ins: "carrier".*did you mean "carrier"'):
        load(flags=f"--{setting} carrier2")


@pytest.mark.usefixtures("install")
def test_validate_lists_options_after_the_keys_of_their_section(capsys):
    assert dispatch(["validate", str(QUICKSTART), "--all", *MUON]) == 0
    listed = [line.split()[0] for line in capsys.readouterr().out.splitlines()]
    assert listed[listed.index(NS_STEPS) - 1].startswith("semi_sync.outer.")


def test_islands_have_their_own_transport_options_but_one_optimizer(load):
    config = load(ISLANDS).config
    assert [for_island(config, i).transport.options for i in (0, 1)] == [{"port": 1}, {"port": 2}]
    assert load(to_toml(config), "--island.id 1").config.transport.options == {"port": 2}
    assert load(ISLANDS, "--island.id 1 --transport.options.port 3").config.transport.options == {"port": 3}
    with pytest.raises(ConfigError, match="cannot differ between islands"):
        load(f"{ISLANDS}{NS_STEPS} = 2", " ".join(MUON))


def test_traits_decide_what_a_plugin_transport_accepts(install, load):
    demanding = "--semi_sync.method decoupled --island.gateways 2"
    assert load(ISLANDS, demanding).config.transport.traits.uses_hub
    with pytest.raises(ConfigError, match='must be "gloo" or "hub" with gossip'):
        load(ISLANDS, "--semi_sync.method gossip")
    bare = FILES["tunnel_transport.py"].replace('"tunnel", traits=TransportTraits(hub_link=True)', '"bare"')
    install(TRANSPORT, "bare", bare)
    with pytest.raises(ConfigError, match=r"(?s)has no hub.*island.gateways"):
        load(ISLANDS, f"--transport.kind bare {demanding}")


@pytest.mark.ci
def test_readers_of_a_finished_run_need_no_plugins(load):
    text = (
        ISLANDS.replace("tunnel", "absent")
        + "[semi_sync]\nmethod = 'decoupled'\nouter = {name = 'lion', options.b = 1}"
    )
    assert load(text, needs_plugins=False).config.semi_sync.outer.name == "lion"
    with pytest.raises(ConfigError, match="installed package"):
        load(text)


@pytest.mark.sample(3)
@pytest.mark.parametrize(
    "line", ["rollback {} --list", "export {} -o out --format hf", "eval {}", "status {}"]
)
def test_commands_that_read_a_run_find_its_folder_without_its_plugin(line, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "run.toml").write_text("semi_sync.outer = {name = 'lion', options.b = 1}")
    assert dispatch(line.format("run.toml").split()) == 2
    error = capsys.readouterr().err
    assert "outputs/run" in error and "lion" not in error


def test_plan_counts_the_state_and_the_temporaries(load):
    def memory(name):
        config = load(flags=f"--transport.kind hub --semi_sync.outer.name {name}").config
        return resources.hub_memory(config, 1000), resources.gateway_memory(config, 1000)

    for name, tensors in {"sgd": 2, "adamw": 3, "muon": 2, "typed": 3}.items():
        for items in memory(name):
            assert items["outer state"] == 4000 * tensors and ("outer step" in items) == (name == "muon")


def test_a_sweep_can_vary_an_option(tmp_path):
    (file := tmp_path / "arms.toml").write_text(f"[muon]\ngrid.{NS_STEPS} = [3, 5]")
    assert read_arms(file)[0].axes == {NS_STEPS: ["3", "5"]}


def test_validate_and_plan_import_no_torch_without_a_plugin():
    code = f"""
import sys
from torchtitan_diloco.cli import dispatch
flags = [{str(QUICKSTART)!r}, "--semi_sync.outer.name", "adamw", "--transport.kind", "hub"]
assert dispatch(["validate", *flags]) == 0 == dispatch(["plan", *flags, "--step-s", "1", "--wan", "1Gbit,5ms"])
assert "torch" not in sys.modules
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
