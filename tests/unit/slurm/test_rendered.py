"""The scripts that `slurm submit` writes: golden ones for four sites, and what must hold for all.

To write the golden files anew after a change on purpose: WRITE_GOLDEN=1 pytest tests/unit/slurm/test_rendered.py
"""

import json
import os
import re
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from torchtitan_diloco.cli import dispatch
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.slurm import restarts
from torchtitan_diloco.slurm.job import job_name
from torchtitan_diloco.slurm.script import TEMPLATE, common
from torchtitan_diloco.slurm.sites.profiles import load_site, site_names

GOLDEN = Path(__file__).parent / "golden"
RUN = """\
[model]
name = "qwen3"
flavor = "14B"
[transport]
kind = "hub"
urls = ["https://hub.test"]
dir = "spool"
[slurm]
account = "project"
"""
Render = Callable[..., str]


@pytest.fixture
def render(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Render:
    """render(site, *settings): what --dry-run prints. Works in an empty folder."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    Path("run.toml").write_text(RUN)

    def render(site: str, *settings: str) -> str:
        arguments = ["submit", "--site", site, "--island", "0", "--dry-run", "run.toml"]
        assert dispatch(["slurm", *arguments, *settings]) == 0
        return capsys.readouterr().out

    return render


@pytest.mark.ci
@pytest.mark.sample(2)
@pytest.mark.parametrize("nodes", [1, 4])
@pytest.mark.parametrize("site", ["marenostrum", "leonardo", "jupiter", "lumi"])
def test_the_script_of_a_site_is_the_golden_one(render: Render, site: str, nodes: int) -> None:
    image = ["--slurm.image", "/images/diloco.sif"] if nodes == 4 else ["--slurm.python", "/env/bin/python"]
    script = render(site, "--slurm.nodes", str(nodes), *image)
    head = script.removesuffix(common())
    assert head != script
    head = head.replace(
        job_name(Path("outputs/run"), 0), "run-3fa2c1-island-0"
    )  # that of a folder which is new each time
    golden = GOLDEN / f"{site}-{nodes}.sbatch"
    if os.environ.get("WRITE_GOLDEN"):
        golden.write_text(head)
    assert head == golden.read_text()


def test_options_of_sbatch_that_are_given_one_by_one_all_count(render: Render) -> None:
    script = render("leonardo", "--slurm.directives=--nice=5", "--slurm.directives=--comment=x")
    assert "#SBATCH --nice=5\n#SBATCH --comment=x\n" in script


@pytest.mark.sample(10)
@pytest.mark.parametrize("site", site_names())
def test_the_job_of_every_site_asks_for_cores(render: Render, site: str) -> None:
    assert re.search(r"^#SBATCH --(cpus-per-task=\d\d+|exclusive)$", render(site), re.MULTILINE)


@pytest.mark.parametrize(
    "profile, directive, asked",
    [
        ("cpus_per_node = 48", "--nice=1", ["48"]),
        ("cpus_per_node = 48\ncpus_per_task = 96", "--nice=1", ["96"]),
        ("", "--nice=1", ["8"]),
        ("cpus_per_node = 1", "--nice=1", []),
        ('accelerator = "none"', "--nice=1", ["4"]),
        ("cpus_per_node = 48\ncpus_per_task = 0", "--nice=1", []),
        ("cpus_per_node = 48\nexclusive = true", "--nice=1", []),
        ("cpus_per_node = 48", "--exclusive", []),
        ("cpus_per_node = 48", "--exclusive=user", ["48"]),
        ("cpus_per_task = 48", "--cpus-per-gpu=6", []),
        ("cpus_per_node = 48", "--cpus-per-task=12", ["48", "12"]),
    ],
)
def test_a_job_asks_for_its_nodes_cores(
    render: Render, profile: str, directive: str, asked: list[str]
) -> None:
    Path("sites").mkdir()
    Path("sites/own.toml").write_text(f"gpus_per_node = 4\n{profile}")
    script = render("own", f"--slurm.directives={directive}")
    assert re.findall(r"^#SBATCH --cpus-per-task=(.*)", script, re.MULTILINE) == asked


def test_the_compile_cache_can_be_turned_off(render: Render) -> None:
    assert "\nkeep_caches=\n" in render("leonardo", "--slurm.keep_compile_cache", "false")


def test_a_log_goes_where_the_run_specifies(render: Render) -> None:
    assert "exec >>" in render("leonardo").removesuffix(common())
    assert "exec >>" not in render("leonardo", "--slurm.directives=--output=mine-%j").removesuffix(common())


def test_a_short_job_is_not_drained_at_its_start(render: Render) -> None:
    assert "#SBATCH --signal=B:USR1@75\n" in render("leonardo", "--slurm.time", "0:05:00")


def test_nodes_that_were_found_broken_are_left_out_for_a_week(render: Render) -> None:
    folder = restarts.faulty_nodes_folder(RunConfig())
    for number in range(20):
        restarts.note_faulty_node(folder, f"lrdn{number:04}", "GPU 2: damaged memory")
        os.utime(folder / f"lrdn{number:04}", (time.time() - number * 3600,) * 2)
    assert f"#SBATCH --exclude={','.join(f'lrdn{n:04}' for n in range(16))}\n" in render("leonardo")
    assert restarts.excluded_nodes(folder, time.time() + 7 * 86400 - 1800) == ["lrdn0000"]
    for file in folder.iterdir():
        file.unlink()
    assert "--exclude=" not in render("leonardo")


@pytest.mark.parametrize(
    "option",
    [
        "--exclude=a[1,3],b",
        "--exclude a[1,3],b",
        "-xa[1,3],b",
        "--nice=5 -x 'a[1,3],b'",
        "--exclude=./avoided",
    ],
)
def test_the_last_exclude_has_the_nodes_of_the_site_the_user_and_preflight(
    render: Render, option: str
) -> None:
    Path("avoided").write_text("# slow\na[1,3] # since May\n\nb\n")
    Path("sites").mkdir()
    Path("sites/leonardo.toml").write_text('directives = ["--exclude=old", "--exclusive"]')
    restarts.note_faulty_node(restarts.faulty_nodes_folder(RunConfig()), "faulty", "GPU 2: damaged memory")
    script = render("leonardo", "--slurm.directives", json.dumps([option]))
    options = re.findall(r"^#SBATCH (.*)", script, re.MULTILINE)
    assert options[-1] == "--exclude=old,a[1,3],b,faulty"


def test_a_missing_file_of_excluded_nodes_is_named(render: Render, capsys) -> None:
    options = ["--slurm.directives=--exclude=a", "--slurm.directives=--exclude=./absent"]
    assert dispatch(["slurm", "submit", "run.toml", "--site=leonardo", "--dry-run", *options]) == 2
    assert "slurm.directives: --exclude names the file ./absent" in capsys.readouterr().err


@pytest.mark.sample(10)
@pytest.mark.parametrize("site", site_names())
def test_the_script_of_every_site_is_bash_for_sbatch(render: Render, site: str) -> None:
    script = render(site, "--slurm.image", "an image", "--job.name", "it's 100 % mine")
    assert script.startswith("#!/bin/bash\n")
    done = subprocess.run(["bash", "-n"], input=script, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    directives = re.findall(r"^#SBATCH (.*)$", script, re.MULTILINE)
    assert all(re.match(r"--[a-z-]+(=\S|$)", directive) for directive in directives)
    assert "--output=/dev/null" in directives and "--ntasks-per-node=1" in directives
    assert any(re.fullmatch(r"--job-name=it_s_100___mine-[0-9a-f]{6}-island-0", d) for d in directives)
    assert "localhost" not in script


def test_the_plain_file_is_the_template() -> None:
    plain = Path(__file__).parents[3] / "slurm" / "island.sbatch"
    assert TEMPLATE.resolve() == plain and plain.read_text().endswith(common())


def test_every_setting_of_the_common_part_has_a_value_in_both(render: Render) -> None:
    """Or one would be taken from the environment."""
    assigned = r"^([a-z]+)=(?!\$\{)"
    plain = set(re.findall(r"^([a-z]+)=", TEMPLATE.read_text().removesuffix(common()), re.MULTILINE))
    head = render("leonardo").removesuffix(common())
    assert plain - {"usage"} <= set(re.findall(assigned, head, re.MULTILINE))


def run_part(script: str, folder: Path, tail: str) -> str:
    """What the head of a script has made of the environment, with the site's own commands left out: the job's log."""
    head = script.removesuffix(common())
    subprocess.run(
        ["bash", "-c", f"module() {{ :; }}\n{head}\n{tail}"],
        env={"PATH": os.environ["PATH"], "SLURM_JOB_ID": "7", "TMPDIR": "/nvme/7"},
        cwd=folder,
        check=True,
    )
    return (folder / "outputs/run/island-0/logs/7.log").read_text()


def test_a_waiting_job_keeps_the_file_that_it_was_submitted_with(render: Render, tmp_path: Path) -> None:
    Path("run.toml").write_text(
        f"{RUN}# it's $HOME, `date` and\nEND_OF_TOML\n".replace("\nEND", "\n#\n# END")
    )
    script = render("leonardo")
    (tmp_path / "outputs/run/island-0/logs").mkdir(parents=True)
    assert run_part(script, tmp_path, 'cat "$config"') == Path("run.toml").read_text()


def test_a_file_that_a_full_disk_has_cut_is_not_trained_with(render: Render, tmp_path: Path) -> None:
    (tmp_path / "outputs/run/island-0/logs").mkdir(parents=True)
    (tmp_path / "outputs/run/island-0/logs/7.toml").symlink_to("/dev/full")
    assert run_part(render("leonardo"), tmp_path, 'echo "<$config>"').endswith("\n<>\n")


@pytest.mark.parametrize(
    "site, image, container, srun",
    [
        ("marenostrum", "a b.sif", ["exec", "--nv", "--bind", "/gpfs", "--bind", "/nvme/7"], []),
        ("lumi", "x.sif", ["exec", "--bind", "/pfs"], []),
        ("frontier", "x.sif", ["exec", "--rocm"], []),
        ("clariden", "diloco", [], ["--network=disable_rdzv_get", "--environment=diloco"]),
        ("cloud", "nvcr.io/x:1", [], ["--container-image=nvcr.io/x:1", "--container-workdir=PWD"]),
        ("perlmutter", "x:1", ["podman-hpc", "run", "--rm", "--gpu"], []),
        ("leonardo", "", [], []),
    ],
)  # fmt: skip
def test_an_image_is_run_as_the_site_does(
    render: Render, tmp_path: Path, site: str, image: str, container: list[str], srun: list[str]
) -> None:
    (tmp_path / "outputs/run/island-0/logs").mkdir(parents=True)
    script = render(site, f"--slurm.image={image}")
    words = run_part(script, tmp_path, r'printf "%s\n" "${container[@]}" -- "${srun[@]}"').splitlines()
    first, second = words[: words.index("--")], words[words.index("--") + 1 :]
    start = 0 if site == "perlmutter" else 1  # which program it is, this machine decides
    assert first[start : start + len(container)] == container if container else first in ([], [""])
    assert [word.replace(str(tmp_path), "PWD") for word in second if word][: len(srun)] == srun
    assert not container or first[-1] == image
    assert ("\npython=python\n" in script) == bool(image)


@pytest.mark.sample(10)
@pytest.mark.parametrize("site", site_names())
def test_nccl_and_gloo_have_interfaces_of_their_own(render: Render, site: str) -> None:
    """gloo takes one name, no list."""
    names = dict(re.findall(r"^export ([A-Z_]+_SOCKET_IFNAME)=(.*)$", render(site), re.MULTILINE))
    profile = load_site(site).site
    assert names.get("NCCL_SOCKET_IFNAME", "") == profile.nccl_ifname
    assert names.get("GLOO_SOCKET_IFNAME", "") == profile.gloo_ifname and "," not in profile.gloo_ifname


@pytest.mark.parametrize(
    ("line", "ending"),
    [("container=(own)", "\nown"), ("container+=(nice)", " x.sif nice"), ("true", " x.sif")],
)
def test_a_setup_line_can_replace_or_extend_the_container_command(
    render: Render, line: str, ending: str
) -> None:
    Path("run.toml").write_text(f'{RUN}image = "x.sif"\nsetup = ["{line}"]\n')
    lines = render("lumi").removesuffix(common()).splitlines()
    chosen = [each for each in lines if re.search(r"(container|runtime)\+?=", each)]
    command = "\n".join([*chosen, 'printf "\\n%s" "${container[*]}"'])
    assert subprocess.check_output(["bash", "-c", command], text=True).endswith(ending)
