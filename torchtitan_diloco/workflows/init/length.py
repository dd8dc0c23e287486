"""Fit the length and the validation of a draft to the tokens of its text."""

from torchtitan_diloco.config.traits import method_traits
from torchtitan_diloco.data.reading.held_out import held_out_count
from torchtitan_diloco.errors import UserError
from torchtitan_diloco.workflows.init.draft import Draft

EPOCHS = 3
PRETRAINED_EPOCHS = 1
"""A pretrained model begins to memorize a text in the second epoch."""
PRETRAINED_STEPS = 40
"""Keeps a first run of a small pretrained model to some minutes on a CPU."""
SCORED = 64
PRETRAINED_SCORED = 16
"""Sequences of one validation."""
FEWEST_SEQUENCES = 48
SHORTEST_SEQUENCE = 16
"""A short text gets shorter sequences, so that there are some to hold out and enough steps to learn."""
HELD_OUT_RANGE = (0.005, 0.1)


def fit_length(draft: Draft, tokens: int, *, is_pretrained: bool) -> None:
    """Set the sequence length, the held-out share and the steps. Raises UserError if the text fills no batch."""
    seq_len = draft.get("training.seq_len")
    while tokens < FEWEST_SEQUENCES * seq_len and seq_len > SHORTEST_SEQUENCE:
        seq_len //= 2
    sequences = tokens // seq_len
    islands = draft.get("semi_sync.num_islands") or len(draft.get("islands"))
    batch = islands * draft.get("training.local_batch_size")
    if sequences <= 2 * batch:
        raise UserError(
            f"--text: {tokens} tokens are too few to train on; give at least {(2 * batch + 1) * seq_len}"
        )
    scored = PRETRAINED_SCORED if is_pretrained else SCORED
    share = min(max(round(scored / sequences, 3), HELD_OUT_RANGE[0]), HELD_OUT_RANGE[1])
    steps_per_epoch = (sequences - held_out_count(sequences, share)) / batch

    recipe_steps = draft.get("training.steps")
    epochs, most = (PRETRAINED_EPOCHS, PRETRAINED_STEPS) if is_pretrained else (EPOCHS, recipe_steps)
    syncs_every_step = method_traits(draft.get("semi_sync.method", "diloco")).per_step
    interval = 1 if syncs_every_step else draft.get("semi_sync.sync_every", 1)
    fitting = int(epochs * steps_per_epoch) // interval * interval
    steps = max(min(fitting, most), 2 * interval)
    extent = f"{steps / steps_per_epoch:.2g} epochs of the text"

    draft.put("training.seq_len", seq_len)
    draft.put("training.steps", steps, extent)
    if budget := draft.get("training.tokens"):
        draft.put(
            "training.tokens", min(int(budget), steps * batch * seq_len), "the run ends when these are merged"
        )
    draft.put("lr_scheduler.warmup_steps", min(draft.get("lr_scheduler.warmup_steps"), steps // 4))
    draft.put("data.held_out", share, "share of the text that is kept for validation")
    draft.put("validation.enable", True)
    draft.put("validation.freq", max(2, steps // 4 // interval) * interval)
    draft.put("validation.sequences", scored)
    advice = f" The text is enough for training.steps = {fitting}." * (fitting > steps)
    draft.remarks.append(f"Length: {steps} steps, which are {extent}.{advice}")
