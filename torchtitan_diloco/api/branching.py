"""Set up a branch of a run, as the command `branch` does."""

from collections.abc import Mapping
from pathlib import Path

from torchtitan_diloco.api.calls import call


def branch(
    run: str | Path,
    output: str | Path = "anneal.toml",
    *,
    at: int | str | None = None,
    step: int | None = None,
    cooldown: int | str | None = None,
    cooldown_steps: int | None = None,
    weights: Mapping[str, float | str] | None = None,
    seq_len: int | None = None,
    port: int | None = None,
    quiet: bool = False,
) -> Path:
    """Write a branch's TOML file as ``torchtitan-diloco branch`` does, and return its path, which ``train`` takes.

    Args:
        run: The run's TOML file, or a folder that ``train`` has written.
        output: The file to create. The branch gets its name.
        at: The merged tokens of the milestone to start from, such as ``"8T"``. By default, the newest milestone.
        step: Instead of ``at``, the step of a checkpoint or milestone.
        cooldown: The tokens over which the learning rate decays, such as ``"200B"``.
        cooldown_steps: Likewise in steps, for a run without a token budget.
        weights: The weight of each source to train on, by name, or its share such as ``"30%"``. By default, the mixture
            in effect.
        seq_len: A longer sequence length, which is a multiple of that in the corpora.
        port: The port of the branch's hub or Lighthouse. By default, the next free one.
        quiet: Print only warnings.

    Raises:
        UserError: The run has no such state, an argument does not fit the run, or the file exists.
    """
    options = {
        "output": output,
        "at": at,
        "step": step,
        "cooldown": cooldown,
        "cooldown-steps": cooldown_steps,
        "weights": None
        if weights is None
        else ",".join(f"{name}={weight}" for name, weight in weights.items()),
        "seq-len": seq_len,
        "port": port,
    }
    flags = [f"--{name}={value}" for name, value in options.items() if value is not None]
    call("branch", {"flags": [str(run), *flags]}, quiet=quiet)
    return Path(output)
