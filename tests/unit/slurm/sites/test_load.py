"""Site profile layering, value origins and validation errors."""

from pathlib import Path

import pytest

from torchtitan_diloco.errors import UserError
from torchtitan_diloco.slurm.sites.profiles import load_site, site_here, site_names


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """write(whose, name, text): a profile of the project (beside run.toml) or of the user."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    folders = {
        "project": tmp_path / "sites",
        "user": tmp_path / "config" / "torchtitan-diloco" / "sites",
    }

    def write(whose: str, name: str, text: str) -> Path:
        folders[whose].mkdir(parents=True, exist_ok=True)
        path = folders[whose] / f"{name}.toml"
        path.write_text(text)
        return path

    return write


def test_a_users_file_wins_over_a_projects_and_that_over_the_shipped_one(write, tmp_path: Path) -> None:
    project = write("project", "leonardo", 'partition = "ours"\nqos = "ours"\n')
    user = write("user", "leonardo", '\nqos = "mine"\n')
    profile = load_site("leonardo", tmp_path / "run.toml")
    assert (profile.site.gpus_per_node, profile.site.partition, profile.site.qos) == (4, "ours", "mine")
    assert str(profile.origins["partition"]) == f"{project}:1"
    assert str(profile.origins["qos"]) == f"{user}:2"
    assert str(profile.origins["gpus_per_node"]).startswith("torchtitan_diloco/slurm/sites/leonardo.toml:")
    assert str(profile.origins["gpus_per_node"]).endswith(", documented 2026-08")
    assert str(profile.origins["ssh_port"]) == "default"
    assert profile.sure("qos") and not profile.sure("binds")


def test_a_new_site_is_one_file(write, tmp_path: Path) -> None:
    write(
        "project",
        "ours",
        'hosts = ["login?.ours"]\ngpus_per_node = 2\n[[queues]]\nqos = "x"\nmax_time = "1:00:00"',
    )
    near = tmp_path / "run.toml"
    assert "ours" in site_names(near) and "ours" not in site_names()
    assert site_here("login1.ours", near) == "ours"
    (queue,) = load_site("ours", near).site.queues
    assert (queue.qos, queue.max_time, queue.min_nodes) == ("x", "1:00:00", 1)


def test_a_site_that_nobody_knows_is_refused_with_the_nearest_name() -> None:
    with pytest.raises(UserError, match=r'site "leonrdo": there is no profile .* did you mean "leonardo"'):
        load_site("leonrdo")


@pytest.mark.parametrize(
    "text, said",
    [
        ('partitionn = "x"', r":1: partitionn: unknown key; did you mean partition\?"),
        (
            '[seen.2026-08]\nqoss = "x"',
            r":2: seen\.2026-08\.qoss: unknown key; did you mean seen\.2026-08\.qos\?",
        ),
        ('gpus_per_node = "4"', r":1: gpus_per_node: must be an integer, .*without quotes"),
        ('network = "mutal"', r":1: network: must be .*did you mean \"mutual\""),
        ('[seen.lately]\nqos = "x"', r":1: seen: must hold tables named after a month, such as \[seen\.2026-08\]"),
        ("seen = 3", r":1: seen: must hold tables named after a month"),
        ('qos = "x"\n[seen.2026-08]\nqos = "y"', r":3: seen\.2026-08\.qos: is given a second time, see .*:1"),
        ('[[queues]]\nmax_time = "soon"', r':2: queues\[0\]\.max_time: must be D-HH:MM:SS, got "soon"'),
        ('[[queues]]\nmax_tme = "1:0:0"', r":2: queues\[0\]\.max_tme: unknown key; did you mean queues\[0\]\.max_time"),
        ('env = ["A=1", "B"]', r':1: env\[1\]: must be "NAME=value", got "B"'),
        ("qos = ", r":1: is not valid TOML"),
    ],
)  # fmt: skip
def test_a_mistake_is_reported_with_its_line(write, tmp_path: Path, text: str, said: str) -> None:
    file = write("project", "ours", text)
    with pytest.raises(UserError, match=said) as refused:
        load_site("ours", tmp_path / "run.toml")
    assert str(refused.value).startswith(str(file))
