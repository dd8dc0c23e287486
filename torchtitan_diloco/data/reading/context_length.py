"""Find the longest sequences that a model has been trained on, through its resumes and branches."""

from itertools import chain

from torchtitan_diloco.config.parsing.islands import island_configs
from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.reading.run_sources import origin_settings, saved_settings
from torchtitan_diloco.store.model_record import LONGEST_SEQUENCE


def longest_sequence(config: RunConfig) -> int | None:
    """Return that length in tokens, including this job's. It is None if the weights have an unrecorded history."""
    for settings in chain(saved_settings(config), origin_settings(config)):
        earlier = settings.get(LONGEST_SEQUENCE)
        return max(earlier, config.training.seq_len) if earlier else None
    checkpoints = [each.checkpoint for each in (config, *island_configs(config))]
    if any(each.initial_load_path or each.initial_load_in_hf for each in checkpoints):
        return None
    return config.training.seq_len
