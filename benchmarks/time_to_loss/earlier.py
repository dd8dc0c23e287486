"""Earlier results, to which `--extend` adds arms."""

import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from benchmarks.time_to_loss.experiment import ALONE, Experiment, ScaledLink
from torchtitan_diloco.errors import UserError


@dataclass(frozen=True, slots=True)
class Earlier:
    """The target of a results file, and its ``arms`` that are not measured again. ``origin`` says how it was made."""

    target: float
    arms: dict[str, Any]
    origin: dict[str, Any]


def load_earlier(
    path: Path, experiment: Experiment, link: ScaledLink, arms: Sequence[str], seeds: int
) -> Earlier:
    """Raises UserError unless new runs of ``arms`` can be compared with the file's."""
    if ALONE in arms:
        raise UserError(f"--extend keeps the target, which the arm {ALONE} defines; give --arms without it")
    now = {"experiment": asdict(experiment), "link": asdict(link), "seeds": seeds}
    try:
        results = json.loads(path.read_text())
        kept = {name: arm for name, arm in results["arms"].items() if name not in arms}
        differences = list(_differences(results, now, [ALONE, *kept]))
        origin = {key: results[key] for key in ("command", "machine", "extends") if key in results}
        earlier = Earlier(float(results["target"]), kept, origin)
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(f"--extend: {path} is not a results file of this benchmark ({error!r})") from None
    if differences:
        raise UserError(
            f"--extend: {path} was measured with other values of {', '.join(dict.fromkeys(differences))}; "
            "use the same ones, or measure all arms without --extend"
        )
    return earlier


def _differences(then: dict[str, Any], now: dict[str, Any], arms: Sequence[str]) -> Iterator[str]:
    yield from (key for key in ("link", "seeds") if then[key] != now[key])
    then, now = then["experiment"], now["experiment"]
    yield from (key for key in now if key != "arms" and then[key] != now[key])
    yield from (f"arms.{arm}" for arm in arms if {"methods": {}} | then["arms"][arm] != now["arms"][arm])
