"""The README's Lighthouse run, on TorchTitan's `llama3_8b` with a tiny model and a local copy of its dataset."""

import json
import tomllib

import tomli_w

from harness.settings import with_settings
from tests.helpers.doc_pages import blocks, commands
from torchtitan_diloco.config.parsing.toml_text import flatten
from torchtitan_diloco.util.versions import TITAN_03

README = blocks("../README.md")
(MODULE,) = (text for kind, text in README if kind == "python")
if TITAN_03:
    _FUNCTION = dict(blocks("reference/upgrading.md"))["python"]
    MODULE = _FUNCTION + MODULE[MODULE.index("# These three lines") :]
LAPTOP_FILE, CLUSTER_KEYS = (text for kind, text in README if kind == "toml")
LAPTOP_COMMANDS, (LIGHTHOUSE, _CLUSTER_COMMAND) = (
    commands(text) for kind, text in README if kind == "sh" and "torchrun" in text
)
# These runs describe their model in the file, so they need no config function.
_TORCHRUN = _CLUSTER_COMMAND.replace(
    "torchtitan.train --module my_configs --config diloco",
    "torchtitan_diloco.train --job.config_file run.toml",
)

# All else stays TorchTitan's: the streaming loader, the profiler, TensorBoard, a log every ten steps, selective activation
# checkpointing, the CUDA graph switch, and a checkpoint every 500 steps.
FILE = """
[job]
base = "llama3.llama3_8b"

[model]
hf_assets_path = "bundled:bpe2048"
vocab_size = 2048
n_layers = 1
dim = 32
n_heads = 2
n_kv_heads = 2
ffn_dim = 64

[training]
dataset_path = "c4"
seq_len = 32
"""


def write_example(folder, port):
    """Write the two files of the first example, with a free port for the Lighthouse."""
    (folder / "my_configs.py").write_text(MODULE)
    (folder / "run.toml").write_text(LAPTOP_FILE.replace("29510", str(port)))


def torchrun(island, flags="", ranks=1):
    """Return the README's command for a cluster."""
    command = _TORCHRUN.partition("#")[0].replace("_node 8", f"_node {ranks}")
    return f"{command.replace('DILOCO_ISLAND=0', f'DILOCO_ISLAND={island}')} {flags}"


def write_site(folder, port, steps, tokens, settings=()):
    """Write the run's file and the dataset."""
    (folder / "c4").mkdir(parents=True)
    for number in range(4):
        rows = (
            {"text": f"{n} men went up to the city, and {n * 7} came down again."}
            for n in range(number, 20000, 4)
        )
        (folder / f"c4/{number}.json").write_text("\n".join(map(json.dumps, rows)))
    (folder / "c4/README.md").write_text('---\nconfigs:\n- config_name: en\n  data_files: "*.json"\n---\n')
    settings = {"training.steps": steps, "training.tokens": tokens} | dict(settings)
    (folder / "run.toml").write_text(readme_file(FILE, port, settings))


def readme_file(text, port, settings):
    """Add the README's keys to a file, and then ``settings``. The shorter heartbeat timeout saves time."""
    laptop = tomllib.loads(LAPTOP_FILE)
    cluster = tomllib.loads(CLUSTER_KEYS.replace("lighthouse.example.org:29510", f"127.0.0.1:{port}"))
    keys = dict(flatten({"semi_sync": laptop["semi_sync"], **cluster}))
    keys |= {"lighthouse.heartbeat_timeout_s": 15} | settings
    return tomli_w.dumps(with_settings(tomllib.loads(text), keys))
