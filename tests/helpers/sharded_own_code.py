"""Cases of ``forked_ranks``: the team's model with code that runs only in the trainer."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from torchtitan.config.override import derive

from tests.helpers import islands
from tests.helpers import keeping_optimizers as keeping
from tests.helpers.team_project import PROJECT, Embedding, add_hook, island_config, model_of, part
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.outer.spec import MODEL_OUTPUTS

sys.path.append(str(PROJECT))

from sums import config_registry as team

FILE = f"""
job.base = "{__name__}:config"
training = {{steps = 12, disable_cuda_graphs = true}}
semi_sync = {{num_islands = 1, sync_every = 8, outer = {{adaptive = false, lr = 0.3}}}}
transport.kind = "memory"
"""


class Scaled(Embedding):
    @dataclass(kw_only=True, slots=True)
    class Config(Embedding.Config):
        pass

    def forward(self, input):  # tensor parallelism goes by this name
        return super().forward(input) * self.factor


class Marked(keeping.Sign):
    """Keeps master copies of the parameters that the hook has marked. A stand-in has no such mark."""

    def weights(self, parameter):
        return (
            parameter.copies.setdefault("w", parameter.clone()) if parameter.copies["is_kept"] else parameter
        )


def hook(optimizers, model_parts, parallel_dims):
    for model in model_parts:
        if model.tok_embeddings is not None:
            model.tok_embeddings.factor = float(os.environ["FACTOR"])
        for name, parameter in model.named_parameters():
            parameter.copies = {"is_kept": name.startswith(os.environ["KEPT"])}


def config():
    config = keeping.with_optimizer(team.small())
    part(config, "lr_scheduler").decay_ratio = 0.0
    add_hook(config, hook)
    model = model_of(config)
    model.tok_embeddings = derive(model.tok_embeddings, Scaled.Config)
    return config


def train(folder, flags=(), factor=1.0, kept="nothing"):
    """Return the outputs that the island compares, and its error if it has one."""
    Path(folder).mkdir(exist_ok=True)
    os.chdir(folder)
    os.environ.update(FACTOR=str(factor), KEPT=kept)
    keeping.Containers.factory = Marked
    file = Path(f"{os.environ['RANK']}.toml")
    file.write_text(FILE)
    file.replace("run.toml")  # another rank may be reading it
    trainer = island_config(*flags)
    error = ""
    try:
        islands.run_to_the_end(trainer)
    except UserError as raised:
        error = str(raised)
    return {"outputs": trainer.agreement[MODEL_OUTPUTS], "error": error}
