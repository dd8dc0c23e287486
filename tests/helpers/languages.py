"""The event log of a run with many sources."""

from harness.event_logs import EventLog

NAMES = [f"language-{number:03d}" for number in range(150)]
FIRST = dict.fromkeys(NAMES, 1.0)
FORGOTTEN = NAMES[-1]
"""The source that the second stage drops, and whose loss then rises."""
STAGES = [
    {"number": 2, "at_tokens": 1000, "weights": dict.fromkeys(NAMES[:-1], 1.0), "listed": {FORGOTTEN: 0.0}},
    {
        "number": 3,
        "at_tokens": 10**6,
        "weights": dict.fromkeys(NAMES[:-1], 1.0),
        "listed": {},
        "batch_scale": 2,
    },
]


def multilingual(log: EventLog, validations: int = 6) -> EventLog:
    """Validate every ten steps. The second stage begins after the third validation."""
    log.event("mixture", weights=FIRST).event("stages", stages=STAGES)
    for index in range(validations):
        if index == 3:
            log.event("stages", stages=[STAGES[0] | {"step": log.step}, STAGES[1]])
            log.event("mixture", weights=STAGES[0]["weights"])
        losses = {name: 3 + 1 / (1 + index) + number / 1000 for number, name in enumerate(NAMES)}
        losses[FORGOTTEN] += 40 * min(3, max(0, index - 2))
        sources = {name: {"loss": value, "tokens": 8} for name, value in losses.items()}
        mean = sum(losses.values()) / len(losses)
        log.train(10).event("validation", loss=mean, tokens=1200, checksum=1, sources=sources, weights=FIRST)
    return log
