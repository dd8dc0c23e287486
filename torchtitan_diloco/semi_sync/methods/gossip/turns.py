"""Numbering of the exchanges. Every island passes through the stages of a round in this order."""

from torchtitan_diloco.net.inbox import Status

MIX1, PROBE, MIX2, RANKING = range(4)  # ranking takes one stage per block
STAGES = 10_000


def turn_of(round_: int, stage: int = MIX1) -> int:
    return round_ * STAGES + stage


def round_of(status: Status) -> int:
    return status.turn // STAGES
