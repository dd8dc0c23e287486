"""Compare the tokens that a run and its branch train on and hold out."""

import numpy as np

from torchtitan_diloco.config.schema.run import RunConfig
from torchtitan_diloco.data.divided.parts import DividedCorpus
from torchtitan_diloco.data.reading.excerpt import as_text
from torchtitan_diloco.data.reading.framing import IGNORED
from torchtitan_diloco.data.reading.held_out import split
from torchtitan_diloco.data.reading.samples import held_out_placement, open_samples


def predictions(sequences):
    """Return each input with its label, [2, N], without padding."""
    pairs = np.stack([sequences.inputs.ravel(), sequences.labels.ravel()])
    return pairs[:, pairs[1] != IGNORED]


def all_predictions(samples):
    return predictions(samples.read(np.arange(len(samples))))


def parts_of(samples):
    return list(samples.parts.values()) if isinstance(samples, DividedCorpus) else [samples]


def opened(config: RunConfig, source):
    """Return a source's whole corpus, its training part and its held-out part."""
    whole = open_samples(source, config.model.hf_assets_path, config.training.seq_len)
    return whole, *split(whole, config.data.held_out, held_out_placement(config))


def assert_held_out_is_kept(run: RunConfig, branch: RunConfig) -> None:
    """Both hold out the same tokens, and the branch trains only on the run's training tokens and on the rest of a row."""
    of_run = {source.path: source for source in run.data.sources}
    for source in (each for each in branch.data.sources if each.path in of_run):
        run_whole, run_training, run_held_out = opened(run, of_run[source.path])
        _, training, held_out = opened(branch, source)
        np.testing.assert_array_equal(all_predictions(held_out), all_predictions(run_held_out))
        for whole, before, now in zip(*map(parts_of, (run_whole, run_training, training)), strict=True):
            text = as_text(whole)
            allowed = [all_predictions(before)]
            if (end := len(text) * text.seq_len) < text.predictions:
                allowed.append(predictions(text.read_span(end, text.predictions)))
            trained = all_predictions(now)
            expected = np.hstack(allowed)
            np.testing.assert_array_equal(
                trained, expected[:, np.arange(trained.shape[1]) % expected.shape[1]]
            )
            # It neither repeats nor leaves out much more than the rounding to whole sequences.
            assert abs(trained.shape[1] - expected.shape[1]) <= 2 * (text.seq_len + branch.training.seq_len)
