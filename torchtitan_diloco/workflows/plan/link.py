"""A wide-area link, and its notation on the command line."""

import re
from dataclasses import dataclass

from torchtitan_diloco.errors import UserError

_NUMBER = r"(\d{1,13}(?:\.\d{0,9})?|\.\d{1,9})\s*"
_RATE = re.compile(_NUMBER + r"(?i:([kmgt]?))((?i:bits?)|b|B)(?:/s|ps)?")
_DELAY = re.compile(_NUMBER + r"([uµm]?)s", re.IGNORECASE)
_PREFIXES = {"": 1, "k": 1e3, "m": 1e6, "g": 1e9, "t": 1e12}


@dataclass(frozen=True, slots=True)
class Link:
    """A full-duplex link: bytes per second each way, and the one-way delay."""

    rate: float
    delay_s: float = 0.0


def parse_rate(text: str, option: str) -> float:
    """Convert "2Gbit", "100 Mbps" or "250MB/s" to bytes per second. Raises UserError naming ``option``."""
    found = _RATE.fullmatch(text.strip())
    if not found or not float(found[1]):
        raise UserError(
            f'{option}: "{text}" is not a positive rate with a unit; write 2Gbit, 2.5Gbit or 250MB/s'
        )
    return float(found[1]) * _PREFIXES[found[2].lower()] / (1 if found[3] == "B" else 8)


def parse_link(text: str) -> Link:
    """Parse "RATE" or "RATE,DELAY". Raises UserError."""
    rate, comma, delay = text.partition(",")
    bytes_per_s = parse_rate(rate, "--wan")
    if not comma:
        return Link(bytes_per_s)
    found = _DELAY.fullmatch(delay.strip())
    if not found:
        raise UserError(
            f'--wan: "{delay}" is not a delay with a unit; write the one-way delay, as in 2Gbit,25ms'
        )
    return Link(bytes_per_s, float(found[1]) * {"": 1, "m": 1e-3}.get(found[2].lower(), 1e-6))
