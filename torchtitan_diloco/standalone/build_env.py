"""Build the Python environment for a cluster without internet access: download packages elsewhere, then install offline.

The variable PYTHON selects the interpreter (default: the one that runs this command). For `wheels`, its version must match
the cluster's. Wheels need glibc 2.28 or newer. PyTorch's default build is for CUDA 13; for ROCm or CUDA 12 set, for example,
TORCH_INDEX_URL=https://download.pytorch.org/whl/rocm7.2 (see https://pytorch.org and
docs/guides/slurm.md#install-on-a-cluster).

It installs PyTorch 2.16 and TorchTitan 0.5. With Python 3.15, or from an index that has only an earlier PyTorch, it installs
TorchTitan 0.3 instead. Without TORCH_INDEX_URL, `here` and `image` keep a supported PyTorch that is already installed, and a
supported TorchTitan beside it. For `wheels`, PACKAGEs such as "torch==2.14.*" and "torchtitan==0.3.*" select other versions.
"""

import base64
import csv
import hashlib
import io
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import textwrap
import zipfile
from pathlib import Path
from typing import Dict, List, Optional, Sequence, Tuple

USAGE = """usage: torchtitan-diloco build-env wheels FOLDER [PACKAGE...]
       python3 FOLDER/build_env.py install FOLDER VENV [PACKAGE...]
       torchtitan-diloco build-env image FILE.sif [BASE]
       torchtitan-diloco build-env here

Every action also works as `torchtitan-diloco build-env ACTION` and, in a checkout, as in
`scripts/build_env.sh install FOLDER VENV`."""
ACTIONS = {
    "wheels": (
        "FOLDER [PACKAGE...]",
        "Download all packages into FOLDER, and copy this program there as build_env.py. Run it on a machine that has "
        "internet access and the cluster's processor architecture. Each PACKAGE is an extra requirement, such as wandb.",
    ),
    "install": (
        "FOLDER VENV [PACKAGE...]",
        "Create the virtual environment VENV from the packages in FOLDER, with each extra PACKAGE. Run it on the cluster "
        "as `python3 FOLDER/build_env.py install`; it needs no network.",
    ),
    "image": (
        "FILE.sif [BASE]",
        "Build an Apptainer image with everything in it, on a machine that has internet access and the cluster's processor "
        "architecture. BASE is a base image with Python 3.13 or later, such as the centre's image with its network "
        "libraries: a local .sif file, or a name in a registry (default: python:3.13).",
    ),
    "here": (
        "",
        "Install the package into the environment of PYTHON itself, as the recipe of an image does.",
    ),
}
"""The arguments and the description of each action."""
PACKAGE = "torchtitan_diloco"
CHECKOUT_FILES = ("pyproject.toml", "README.md", "LICENSE")
INSTALLER_FILES = ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json", "uv_cache.json")
TORCH_BUILD = re.compile(r"/(cu[0-9]+|rocm[0-9.]+|xpu|cpu)/*$")
GPU_PLATFORM = """from torch.version import cuda, hip
print("ROCm" if hip else "CUDA " + cuda.split(".")[0] if cuda else "")"""
PYTHON_VERSION = "import platform; print(platform.python_version())"
TORCH_VERSION = "from importlib.metadata import version; print(version('torch'))"
TORCHTITAN_VERSION = "from importlib.metadata import version; print(version('torchtitan'))"


class UsageError(Exception):
    """The arguments or the environment are wrong. The message gives the remedy."""


class Source:
    """The copy of the package that this program belongs to: a checkout, or an installed wheel.

    Attributes:
        root: The folder that holds the package.
        constraints: The file that names the tested versions.
        metadata: The .dist-info folder of an installed wheel; None in a checkout.
    """

    def __init__(self) -> None:
        """Raises UsageError if this file was copied out of the package."""
        package = Path(__file__).resolve().parent.parent
        self.root = package.parent
        self.constraints = package / "assets" / "constraints.txt"
        installed = sorted(self.root.glob(f"{PACKAGE}-*.dist-info"))
        self.metadata: Optional[Path] = installed[0] if len(installed) == 1 else None
        if package.name != PACKAGE or not (self.metadata or (self.root / "pyproject.toml").exists()):
            raise UsageError(
                "only `install` works without the package; run this action in a checkout, or where the package's wheel "
                "is installed"
            )

    def supported(self, name: str) -> str:
        """Return the package's requirement on a dependency, such as "torch>=2.14,<2.17"."""
        file = self.metadata / "METADATA" if self.metadata else self.root / "pyproject.toml"
        pattern = rf'^(?:Requires-Dist: | *")({name}[<>=][^"\n]*)'
        return str(re.findall(pattern, file.read_text(encoding="utf-8"), re.MULTILINE)[0])

    def tested(self, name: str) -> str:
        """Return the constraint on a package for the chosen interpreter. Of several lines, the last that applies wins."""
        pattern = rf'(?m)^({name}==[\d.*]+)(?:; python_version >= "(.*)")?'
        lines = re.findall(pattern, self.constraints.read_text(encoding="utf-8"))
        return str([pin for pin, since in lines if not since or is_python_at_least(since)][-1])

    def torchtitan_for(self, torch: str) -> str:
        """Return the requirement on TorchTitan for a version of PyTorch. TorchTitan itself declares none."""
        if series(torch) >= series(self.tested("torch")):
            return self.tested("torchtitan")
        oldest = min(series(self.supported("torchtitan")))
        return "torchtitan=={}.{}.*".format(*oldest)

    def copy_to(self, folder: Path) -> List[str]:
        """Copy what a build needs, so that leftovers of one build do not end up in the next. Return the names."""
        names = [PACKAGE, *([self.metadata.name] if self.metadata else CHECKOUT_FILES)]
        for name in names:
            if (self.root / name).is_dir():
                shutil.copytree(self.root / name, folder / name, ignore=shutil.ignore_patterns("__pycache__"))
            else:
                shutil.copy(self.root / name, folder / name)
        return names

    def repack(self, folder: Path) -> Path:
        """Write the installed files to a wheel in ``folder``, and return it. The package is pure Python."""
        assert self.metadata is not None
        wheel, record = folder / f"{self.metadata.stem}-py3-none-any.whl", io.StringIO()
        rows = csv.writer(record, lineterminator="\n")
        with zipfile.ZipFile(wheel, "w", zipfile.ZIP_DEFLATED) as archive:
            for path in sorted([*(self.root / PACKAGE).rglob("*"), *self.metadata.rglob("*")]):
                relative = path.relative_to(self.root)
                if path.is_dir() or "__pycache__" in relative.parts:
                    continue
                if path.parent == self.metadata and path.name in INSTALLER_FILES:
                    continue
                data, entry = path.read_bytes(), zipfile.ZipInfo(relative.as_posix())
                entry.external_attr = path.stat().st_mode << 16
                archive.writestr(entry, data, zipfile.ZIP_DEFLATED)
                digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
                rows.writerow([entry.filename, f"sha256={digest}", len(data)])
            rows.writerow([f"{self.metadata.name}/RECORD", "", ""])
            archive.writestr(f"{self.metadata.name}/RECORD", record.getvalue())
        return wheel


def call(*command: object, env: Optional[Dict[str, str]] = None, cwd: Optional[Path] = None) -> None:
    """Raises CalledProcessError, or UsageError if the program is missing."""
    try:
        subprocess.run([str(word) for word in command], env=env, cwd=cwd, check=True)
    except OSError as error:
        raise UsageError(
            f"cannot run {command[0]}: {error.strerror}; install it, or load its module"
        ) from None


def python() -> str:
    return os.environ.get("PYTHON") or sys.executable


def is_python_at_least(version: str) -> bool:
    """Return whether the chosen interpreter has this version, such as "3.15", or a later one."""
    return series(output_of(PYTHON_VERSION)) >= series(version)


def require_python() -> None:
    """Raise UsageError if the chosen interpreter is too old for the package."""
    try:
        call(python(), "-c", "import sys; sys.exit(sys.version_info < (3, 13))")
    except subprocess.CalledProcessError:
        raise UsageError(
            f"{python()} is older than Python 3.13; load a newer one's module, or set PYTHON"
        ) from None


def torch_index() -> str:
    """Return the index of the chosen PyTorch build, or "" for the default build."""
    extra = [url for url in os.environ.get("PIP_EXTRA_INDEX_URL", "").split() if TORCH_BUILD.search(url)]
    return os.environ.get("TORCH_INDEX_URL") or (extra[0] if extra else "")


def torch_wheels(folder: Path) -> List[str]:
    """Return the name of the PyTorch wheel in a folder, if any. Raises UsageError if there are several."""
    names = sorted(path.name for path in folder.glob("torch-*.whl"))
    if len(names) > 1:
        raise UsageError(f"{folder} has several builds of PyTorch ({' '.join(names)}); use an empty folder")
    return names


def pin_torch(
    source: Source, folder: Path, options: Sequence[str] = (), chosen: str = ""
) -> Tuple[str, List[str]]:
    """Select the tested PyTorch, or the requirement that the user has ``chosen``.

    A build from another index is downloaded first, from that index alone, because pip takes the newest version of all.

    Returns:
        The version, and the arguments that make pip take it.
    """
    index = torch_index()
    download = ["-m", "pip", "download", "--no-deps", "--only-binary", ":all:", *options]
    if not index and chosen:
        call(python(), *download, "--dest", folder, chosen)
        return torch_wheels(folder)[0].split("-")[1], []
    if not index:
        return source.tested("torch"), [source.tested("torch")]
    env = {
        key: value
        for key, value in os.environ.items()
        if key not in ("PIP_EXTRA_INDEX_URL", "PIP_FIND_LINKS")
    }
    # The tested version is the newest that is supported. The index of an older GPU platform ends before it.
    wanted = chosen or source.supported("torch")
    try:
        call(python(), *download, "--index-url", index, "--dest", folder, wanted, env=env)
    except subprocess.CalledProcessError:
        raise UsageError(
            f"cannot get {wanted} from {index}; set TORCH_INDEX_URL to an index that has it for this Python"
        ) from None
    version, build = torch_wheels(folder)[0].split("-")[1], TORCH_BUILD.search(index)
    if build and f"+{build[1]}" not in version:
        raise UsageError(
            f"pip took torch {version}, which is not the build of {index}; remove other indexes from pip's configuration"
        )
    return version, ["--extra-index-url", index, "--find-links", str(folder), f"torch=={version}"]


def wheels(name: str, *packages: str) -> None:
    source, folder = Source(), Path(name)
    require_python()
    folder.mkdir(parents=True, exist_ok=True)
    if source.metadata:
        source.repack(folder)
    else:
        with tempfile.TemporaryDirectory() as copy:
            source.copy_to(Path(copy))
            call(python(), "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, copy)
    # Wheels for this machine's glibc may be too new for the cluster.
    tags = ["manylinux2014", *(f"manylinux_2_{minor}" for minor in range(17, 29))]
    platforms = [word for tag in tags for word in ("--platform", f"{tag}_{platform.machine()}")]
    chosen = next((each for each in packages if re.match(r"torch *[<>=~!]", each)), "")
    torch, pinned = pin_torch(source, folder, platforms, chosen)
    if not any(re.match(r"torchtitan *[<>=~!]", each) for each in packages):
        pinned.append(source.torchtitan_for(torch))
    download = ["-m", "pip", "download", "--only-binary", ":all:", *platforms]
    call(python(), *download, "--dest", folder, "--find-links", folder, *pinned, PACKAGE, *packages)
    torch_wheels(folder)
    shutil.copyfile(__file__, folder / "build_env.py")
    command = ["python3", str(folder / "build_env.py"), "install", str(folder), "VENV", *packages]
    print(f"copy {folder} to the cluster, and run there: {' '.join(map(shlex.quote, command))}")


def install(folder: str, venv: str, *packages: str) -> None:
    if not any(Path(folder).glob(f"{PACKAGE}-*")):
        raise UsageError(
            f"{folder} has no wheel of {PACKAGE}; give the folder that `build-env wheels` has filled"
        )
    torch_wheels(Path(folder))
    require_python()
    call(python(), "-m", "venv", venv)
    interpreter = os.path.abspath(os.path.join(venv, "bin", "python"))
    call(interpreter, "-m", "pip", "install", "--no-index", "--find-links", folder, PACKAGE, *packages)
    print(
        f'installed; source {venv}/bin/activate, or name it in the run\'s file: slurm.python = "{interpreter}"'
    )


def base_image(base: str) -> Tuple[str, str]:
    """Return Apptainer's bootstrap agent for a base image, and the image's name for it. Raises UsageError."""
    agent, separator, name = base.partition("://")
    if separator:
        return agent, name
    if not (base.endswith(".sif") or base.startswith(("/", ".")) or os.path.isfile(base)):
        return "docker", base
    if not os.path.exists(base):
        raise UsageError(f"the base image {base} does not exist; give a .sif file, or a name in a registry")
    return "localimage", os.path.abspath(base)


def image(file: str, base: str = "") -> None:
    source = Source()
    agent, base = base_image(base or "python:3.13")
    arguments = {
        "base": base,
        "index": os.environ.get("PIP_EXTRA_INDEX_URL", ""),
        "torch_index": torch_index(),
    }
    # Singularity refuses an empty build argument, so those are taken out of the recipe instead.
    given = {key: value for key, value in arguments.items() if value.strip()}
    options = [word for key, value in given.items() for word in ("--build-arg", f"{key}={value}")]
    runtime = next(filter(shutil.which, ("apptainer", "singularity")), "apptainer")
    build = [runtime, "build", *options, os.path.realpath(file)]
    with tempfile.TemporaryDirectory() as copy:
        # An installed package has its metadata in place of the checkout's files.
        files = "".join(f"    {name} /opt/{PACKAGE}/\n" for name in source.copy_to(Path(copy)))
        recipe = (source.root / PACKAGE / "assets" / "slurm" / "image.def").read_text(encoding="utf-8")
        recipe = re.sub(r"(?m)^%files\n(?: .*\n)+", lambda _: "%files\n" + files, recipe)
        recipe = recipe.replace("Bootstrap: docker", f"Bootstrap: {agent}")
        recipe = re.sub(r"(?m)^%arguments\n(?: .*\n)+", "", recipe)
        for key in arguments.keys() - given.keys():
            recipe = recipe.replace("{{ " + key + " }}", "")
        Path(copy, "image.def").write_text(recipe, encoding="utf-8")
        call(*build, "image.def", cwd=Path(copy))


def output_of(code: str) -> str:
    """Return what the chosen interpreter prints for this code."""
    command = [python(), "-c", code]
    return subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL).stdout.decode().strip()


def gpu_platform() -> str:
    """Return the GPU platform of the installed PyTorch, if any."""
    return output_of(GPU_PLATFORM)


def series(text: str) -> List[Tuple[int, int]]:
    """Return the major and minor number of each version in a text."""
    return [(int(major), int(minor)) for major, minor in re.findall(r"(\d+)\.(\d+)[\w.+]*", text)]


def keeps_torch(source: Source, gpus: str) -> bool:
    """Return whether the installed PyTorch stays, since it may be the centre's own build.

    Raises UsageError if pip's default build would replace one for other ``gpus``.
    """
    version = output_of(TORCH_VERSION)
    if torch_index() or not series(version):
        return False
    lowest, limit = sorted(series(source.supported("torch")))
    # Vendors' images have versions such as 2.14.0a0, which pip counts as older than 2.14 and replaces.
    is_too_early = series(version)[0] == lowest and re.match(r"\d+\.\d+\.0(a|b|rc|\.dev)", version)
    if lowest <= series(version)[0] < limit and not is_too_early:
        print(f"keeping the installed torch {version}; the tested version is {source.tested('torch')}")
        return True
    if gpus in ("ROCm", "CUDA 12"):
        raise UsageError(
            f"the installed torch {version} for {gpus} is not supported, and pip's default build is for CUDA 13; set "
            "TORCH_INDEX_URL to the index for your GPUs"
        )
    return False


def has_supported_torchtitan(source: Source) -> bool:
    lowest, limit = sorted(series(source.supported("torchtitan")))
    return any(lowest <= version < limit for version in series(output_of(TORCHTITAN_VERSION)))


def here() -> None:
    require_python()
    source, before = Source(), gpu_platform()
    with tempfile.TemporaryDirectory() as download:
        if not keeps_torch(source, before):
            torch, pinned = pin_torch(source, Path(download))
            pinned.append(source.torchtitan_for(torch))
        elif has_supported_torchtitan(source):
            pinned = []
        else:
            pinned = [source.torchtitan_for(output_of(TORCH_VERSION))]
        package = source.repack(Path(download)) if source.metadata else source.root
        call(python(), "-m", "pip", "install", package, *pinned)
    if before and not torch_index() and before != gpu_platform():
        raise UsageError(
            f"pip has replaced PyTorch for {before} with its default build; set TORCH_INDEX_URL to the index for your GPUs"
        )


def help_text() -> str:
    actions = (
        textwrap.fill(text, 110, initial_indent=f"  {name:<9}", subsequent_indent=" " * 11)
        for name, (_, text) in ACTIONS.items()
    )
    return "\n\n".join((USAGE, "\n".join(actions), __doc__ or ""))


def parse(argv: Sequence[str]) -> Tuple[str, Sequence[str]]:
    """Return the action and its arguments. Raises UsageError."""
    action, words = argv[0] if argv else "", argv[1:]
    if any(not path or path.startswith("-") for path in words[: 2 if action == "install" else 1]):
        raise UsageError(f"build-env {action} takes paths, and no options; see --help")
    if action not in ACTIONS:
        raise UsageError(f"give one of the actions {', '.join(ACTIONS)}\n{USAGE}")
    syntax = ACTIONS[action][0]
    least, most = len(syntax.partition("[")[0].split()), len(words if "..." in syntax else syntax.split())
    if not least <= len(words) <= most:
        raise UsageError(f"build-env {action} takes {syntax or 'no arguments'}\n{USAGE}")
    return action, words


def run(argv: Sequence[str]) -> int:
    if "-h" in argv or "--help" in argv:
        print(help_text())
        return 0
    action, words = parse(argv)
    try:
        if action == "wheels":
            wheels(*words)
        elif action == "install":
            install(*words)
        elif action == "image":
            image(*words)
        else:
            here()
    except subprocess.CalledProcessError as error:
        return max(error.returncode, 1)  # the program has printed the reason
    except OSError as error:
        raise UsageError(f"{error.filename}: {error.strerror}; check the path and its permissions") from None
    return 0


if __name__ == "__main__":
    try:
        sys.exit(run(sys.argv[1:]))
    except UsageError as error:
        print(f"error: {error}", file=sys.stderr)
        sys.exit(2)
