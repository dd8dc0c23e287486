"""Decide what can be checked of a tokenizer class that job.base brings."""

from torchtitan_diloco.config.schema.catalog import own_component
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.config.tokenizer import tokenizer_digest, tokenizer_folder
from torchtitan_diloco.errors import Absent


def own_tokenizer(config: RunConfig) -> str:
    """Return the name of job.base's tokenizer class if it may encode otherwise than TorchTitan's, and otherwise ""."""
    return own_component(config, "tokenizer")


def lacks_tokenizer_files(config: RunConfig) -> bool:
    """Return whether the user's tokenizer class has no files of a format known here. Only that class can check them."""
    try:
        tokenizer_folder(config.model.hf_assets_path)
    except Absent:
        if own_tokenizer(config):
            from torchtitan_diloco.titan.generate_catalog import loads_tokenizer_files  # slow: imports torch

            return not loads_tokenizer_files(config)
    return False


def run_tokenizer_digest(config: RunConfig) -> str:
    """Return what islands compare of the tokenizer. Errors as `tokenizer_folder`."""
    return (
        "that of job.base" if lacks_tokenizer_files(config) else tokenizer_digest(config.model.hf_assets_path)
    )
