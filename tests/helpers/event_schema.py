"""What events.jsonl and state.json must look like: every kind with its fields and their types, nothing else."""

import math
import re
from collections.abc import Callable, Iterable
from typing import Any

Check = Callable[[Any], bool]

WHOLE: Check = lambda v: isinstance(v, int) and not isinstance(v, bool) and v >= 0
POSITIVE: Check = lambda v: WHOLE(v) and v > 0
NUMBER: Check = lambda v: isinstance(v, int | float) and not isinstance(v, bool) and math.isfinite(v)
SECONDS: Check = lambda v: NUMBER(v) and v >= 0
TEXT: Check = lambda v: isinstance(v, str) and bool(v)
FLAG: Check = lambda v: isinstance(v, bool)
SHA256: Check = lambda v: isinstance(v, str) and re.fullmatch("[0-9a-f]{64}", v) is not None


def maybe(check: Check) -> Check:
    return lambda v: v is None or check(v)


def each(check: Check) -> Check:
    return lambda v: isinstance(v, list) and all(map(check, v))


COMMON = {"t": SECONDS, "event": TEXT, "island": WHOLE, "incarnation": TEXT, "step": WHOLE}
KINDS: dict[str, dict[str, Check]] = {
    "start": {},
    "branch": {"path": TEXT, "warnings": each(TEXT)},
    "rewind": {},
    "mixture": {"weights": lambda v: isinstance(v, dict) and all(map(SECONDS, v.values()))},
    "join": {"slot": WHOLE},
    # -1: from the hub.
    "heal": {
        "source": lambda v: v == -1 or WHOLE(v),
        "bytes": POSITIVE,
        "seconds": SECONDS,
        "version": WHOLE,
    },
    "inner": {"loss": NUMBER, "tokens": POSITIVE, "seconds": SECONDS, "lr": SECONDS},
    "validation": {"loss": maybe(NUMBER), "perplexity": maybe(NUMBER)},
    "round": {
        "round": WHOLE,
        "fragment": WHOLE,
        "version": WHOLE,
        "method": TEXT,
        "participants": each(WHOLE),
        "weights": each(SECONDS),
        "tokens": WHOLE,
        "bytes_sent": WHOLE,
        "bytes_received": WHOLE,
        "exchange_s": SECONDS,
        "stall_s": SECONDS,
        "committed": FLAG,
        "digest": maybe(SHA256),
    },
    "consensus": {"round": WHOLE, "js": maybe(NUMBER), "l2": maybe(NUMBER), "cosine": maybe(NUMBER)},
    "checkpoint": {"path": TEXT, "seconds": SECONDS, "bytes": POSITIVE, "durable": FLAG},
    "milestone": {"path": TEXT, "bytes": POSITIVE},
    "waiting": {"for": lambda v: TEXT(v) or (bool(v) and each(WHOLE)(v)), "since": SECONDS, "why": TEXT},
    "drain": {"reason": TEXT, "phase": TEXT, "deadline": maybe(SECONDS)},
    "leave": {"reason": TEXT},
    "amend": {
        "id": TEXT,
        "slot": POSITIVE,
        "changes": lambda v: (
            isinstance(v, dict) and all(each(lambda _: True)(w) and len(w) == 2 for w in v.values())
        ),
    },
    "account": {
        "counts": lambda v: v["trained"] >= v["merged"] + sum(v["lost"].values()) and WHOLE(v["steps"])
    },
    "stages": {"stages": each(lambda v: POSITIVE(v["at_tokens"]) and maybe(WHOLE)(v["step"]))},
    "budget": {"tokens": POSITIVE, "merged": WHOLE},
    "alert": {"kind": TEXT, "message": lambda v: isinstance(v, str)},
    "outlier": {"round": WHOLE, "fragment": WHOLE, "rejected": FLAG, "message": TEXT},
    "unmerged": {
        "seconds": SECONDS,
        "limit_s": SECONDS,
        "action": lambda v: v in ("reconnect", "restart", "merged"),
    },
    "guard": {"state": lambda v: v in ("healthy", "waiting", "probation")},
    "comparison": {
        "loss": maybe(NUMBER),
        "global_loss": maybe(NUMBER),
        "seconds": SECONDS,
        "state": lambda v: v in ("healthy", "untested", "waiting", "rejected", "probation"),
    },
    "job": {"nodes": WHOLE, "job_start": maybe(SECONDS)},
    "skip": {"count": POSITIVE},
    "error": {"kind": TEXT, "message": TEXT},
    "end": {"tokens": WHOLE},  # 0 from a job that has no count
}
OPTIONAL: dict[str, dict[str, Check]] = {
    "rewind": {"generation": WHOLE, "to": WHOLE},
    "budget": {"configured": POSITIVE},
    "start": {"method": TEXT, "num_islands": POSITIVE, "site": maybe(TEXT), "async_checkpoint": FLAG}
    | {
        "transport": TEXT,
        "sync_every": POSITIVE,
        "fragments": POSITIVE,
        "overlap": WHOLE,
        "optimizer": lambda v: isinstance(v, dict),
        "package_version": TEXT,
        "weighting": TEXT,
        "deadline": maybe(SECONDS),
        "jobs_left": maybe(WHOLE),
        "nodes": POSITIVE,
        "job_start": maybe(SECONDS),
        "run_steps": maybe(POSITIVE),
        "last_step": maybe(POSITIVE),
    },
    "alert": {"source": TEXT, "absent_publisher": WHOLE},
    "drain": {"is_planned": lambda v: isinstance(v, bool)},
    "waiting": {"brief": TEXT, "is_download": lambda v: isinstance(v, bool)},
    "outlier": {"norm": SECONDS},
    "inner": {"mfu": SECONDS, "deadline": SECONDS, "steps": POSITIVE},
    "validation": {
        "tokens": WHOLE,
        "checksum": WHOLE,
        "sources": lambda v: all(maybe(NUMBER)(s["loss"]) and POSITIVE(s["tokens"]) for s in v.values()),
        "weights": lambda v: all(map(NUMBER, v.values())),
    },
    "consensus": {"fragment": WHOLE, "norm_ratio": maybe(NUMBER), "js_error": SECONDS},
    "round": {
        "empty": FLAG,
        "flush_s": SECONDS,
        "phase_s": lambda v: all(map(each(SECONDS), v.values())) and len(set(map(len, v.values()))) <= 1,
        "missed": each(WHOLE),
        "total_tokens": WHOLE,
        "delta_norm": SECONDS,
        "update_norm": SECONDS,
        "local_delta_norm": SECONDS,
        "local_steps": POSITIVE,
        "late_s": each(lambda pair: WHOLE(pair[0]) and SECONDS(pair[1])),
        "stride": NUMBER,
        "rejected": each(WHOLE),
    },
}
STATE = {
    "state": lambda v: v in ("running", "done", "resume", "fatal"),
    "reason": lambda v: isinstance(v, str),
    "phase": lambda v: isinstance(v, str),
    "cause": lambda v: v in ("", "hub"),
    "step": WHOLE,
    "island": WHOLE,
    "incarnation": TEXT,
    "pid": POSITIVE,
    "t": SECONDS,
}


def problems(events: Iterable[dict[str, Any]]) -> list[str]:
    """One line for everything that is not as in the contract."""
    found = []
    for event in events:
        kind = event.get("event")
        if kind not in KINDS:
            found.append(f"unknown kind {kind!r}")
        else:
            optional = {name: check for name, check in OPTIONAL.get(kind, {}).items() if name in event}
            found += [f"{kind}: {problem}" for problem in _fields(event, COMMON | KINDS[kind] | optional)]
    return found


def state_problems(state: dict[str, Any]) -> list[str]:
    return _fields(state, STATE)


def _fields(value: dict[str, Any], schema: dict[str, Check]) -> list[str]:
    found = [f"{name} is missing" for name in schema.keys() - value.keys()]
    found += [f"{name} is not in the contract" for name in value.keys() - schema.keys()]
    found += [f"{n} = {value[n]!r}" for n, check in schema.items() if n in value and not check(value[n])]
    return found
