"""The Weights & Biases identity of an island: one W&B run across restarts, in one group with the other islands."""

import json
import logging
import os
import uuid
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from torchtitan_diloco.durable import write_whole

logger = logging.getLogger(__name__)

RUN_ID = "TORCHTITAN_DILOCO_RUN_ID"


def wandb_variables(
    folder: Path, run_name: str, island: int, islands: int, rank: int | None = None
) -> dict[str, str]:
    """The environment variables for TorchTitan's W&B logger.

    The user's own variables take precedence. An id or a name that several writers would share gets a suffix.

    Args:
        folder: The island's folder, which stores the identity.
        rank: This rank, if every rank logs.
    """
    env = os.environ
    writer = f"island-{island}" + ("" if rank is None else f"-rank-{rank}")
    suffix = f"-{writer}" if islands > 1 or island > 0 or rank is not None else ""
    token, group = _identity(folder / ("wandb.json" if rank is None else f"wandb-rank-{rank}.json"), run_name)
    name, run_id = env.get("WANDB_RUN_NAME") or env.get("WANDB_NAME"), env.get("WANDB_RUN_ID")
    variables = {
        "WANDB_RUN_GROUP": env.get("WANDB_RUN_GROUP") or group,
        "WANDB_RUN_NAME": name + suffix if name else f"{run_name}-{writer}",
    }
    if not (env.get("WANDB_RESUME_FROM") or env.get("WANDB_FORK_FROM")):  # these select a W&B run themselves
        variables["WANDB_RUN_ID"] = run_id + suffix if run_id else f"{token}-{writer}"
        variables["WANDB_RESUME"] = env.get("WANDB_RESUME") or "allow"
    return variables


@contextmanager
def exported(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables for the duration of the block."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(before)


def _identity(path: Path, run_name: str) -> tuple[str, str]:
    """The id prefix and the group. Job names are reused, so an id derived from the name would resume another run."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        stored = json.loads(path.read_text())
        return str(stored["token"]), str(stored["group"])
    run_id = os.environ.get(RUN_ID, run_name)
    if run_id == run_name:
        token, group = uuid.uuid4().hex[:12], run_name
    else:
        token = uuid.uuid5(uuid.NAMESPACE_OID, run_id).hex[:12]
        group = f"{run_name}-{run_id[:8]}"
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_whole(path, [json.dumps({"token": token, "group": group}).encode()])
    except OSError as error:
        logger.warning("%s cannot be written (%s); a restart may open a new W&B run", path, error.strerror)
    return token, group
