"""The runs of the benchmark, by name."""

from dataclasses import replace

from benchmarks.added_sites.runs import FRAGMENTS, SYNC_EVERY, Island, Run, queue_calendar
from benchmarks.quality_study.settings import Settings, section

STEPS = 2400
LARGE = Island((4,))
UNEQUAL_STEPS = (LARGE, Island((0, 4), 4.0), Island((0, 0, 4), 4.0))
UNEQUAL_BATCHES = (LARGE, Island((0, 1)), Island((0, 0, 1)))
QUEUED = tuple(
    replace(island, step_s=min(3.0, island.step_s), jobs=jobs)
    for island, jobs in zip(UNEQUAL_STEPS, queue_calendar(STEPS), strict=True)
)
OUTAGE = ((0.4 * STEPS, 0.4 * STEPS + 8 * SYNC_EVERY),)
CUT_OFF = tuple((begin, begin + 12 * SYNC_EVERY) for begin in range(100, STEPS - 300, 14 * SYNC_EVERY))
"""An island that reaches the hub for two of every 14 sync intervals."""

STREAMED = {
    "method": "decoupled",
    "sync_every": SYNC_EVERY,
    "module_fqns_per_fragment": FRAGMENTS,
    "overlap": 1,
    "found": "any",
    "codec.wire": "int4",
}
# A stack of vectors looks like a matrix, so the norms need their rule spelled out.
ISO_C = {"merge.method": "iso_c", "merge.rules": [{"match": "norm", "method": "mean"}]}
RDA = {"merge.method": "rda", "merge.rules": [{"match": "norm|tok_embeddings|lm_head", "method": "mean"}]}
MUON = {"optimizer.name": "Muon"}
PLAIN = {"semi_sync.method": "none"}


def outer(lr: float, momentum: float, **more: object) -> Settings:
    return section("semi_sync", STREAMED | {"outer.lr": lr, "outer.momentum": momentum} | more)


ADAPTIVE = outer(0.8, 0.3, **{"outer.adaptive": True, "decoupled.max_staleness": 32})
RULES = {
    "adaptive": (ADAPTIVE, (0.007, 0.010)),
    "mean, 1.0 / 0.5": (outer(1.0, 0.5), (0.005, 0.007)),
    "RDA, 0.4 / 0.9": (outer(0.4, 0.9, **RDA), (0.002, 0.0035)),
}
"""The outer settings of the islands, with the inner rates to try. RDA leaves the embeddings to the mean."""

OTHER_RATES = {("unequal steps", "mean, 1.0 / 0.5"): (0.007, 0.010, 0.014)}
OMITTED = {
    ("alone", "mean, 1.0 / 0.5"),
    ("alone, outage", "mean, 1.0 / 0.5"),
    ("unequal batches", "RDA, 0.4 / 0.9"),
}


def _one_model(name: str, island: Island, steps: int, scale: float) -> dict[str, Run]:
    """Return a baseline without an outer loop, with a fixed one and with ours. A larger batch ``scale``s the rates."""
    variants = {
        "no outer loop": (PLAIN, (0.008, 0.011, 0.015)),
        "mean, 0.7 / 0.5": (outer(0.7, 0.5), (0.006, 0.008)),
        "adaptive": RULES["adaptive"],
    }
    return {
        f"{name}: {variant}": Run((island,), steps, tuple(round(scale * rate, 4) for rate in rates), settings)
        for variant, (settings, rates) in variants.items()
    }


def all_runs() -> dict[str, Run]:
    """Name each run "case: settings". The baselines come first, because a share means little if their gap is small."""
    parallel, queued = Island((4, 1, 1)), round(Run(QUEUED, STEPS, ()).possible_sequences / 6)
    cut = lambda islands: tuple(replace(island, outages=OUTAGE) for island in islands)
    fleets = {"unequal steps": UNEQUAL_STEPS, "unequal batches": UNEQUAL_BATCHES, "queue calendar": QUEUED}
    fleets |= {"alone": (LARGE,), "alone, outage": cut([LARGE])}
    runs = _one_model("alone", LARGE, STEPS, 1.0) | _one_model("data parallel", parallel, STEPS, 1.25)
    runs |= _one_model("data parallel, calendar", parallel, queued, 1.1)
    for case, fleet in fleets.items():
        for rule, (settings, rates) in RULES.items():
            if (case, rule) not in OMITTED:
                runs[f"{case}: {rule}"] = Run(fleet, STEPS, OTHER_RATES.get((case, rule), rates), settings)
    rates, late = RULES["adaptive"][1], (LARGE, Island((0, 4), 2.0, outages=CUT_OFF))
    iso_c = ADAPTIVE | section("semi_sync", ISO_C)
    return runs | {
        "unequal steps, outage: adaptive": Run(cut(UNEQUAL_STEPS), STEPS, rates, ADAPTIVE),
        "late island: adaptive": Run(late, STEPS, rates, ADAPTIVE),
        "late island: adaptive, max_staleness = 8": Run(
            late, STEPS, rates, ADAPTIVE | {"semi_sync.decoupled.max_staleness": 8}
        ),
        "Iso-C, alone: adaptive": Run((LARGE,), STEPS, rates, iso_c),
        "Iso-C, data parallel: adaptive": Run((parallel,), STEPS, (0.010, 0.014), iso_c),
        "Iso-C, unequal steps: adaptive": Run(UNEQUAL_STEPS, STEPS, rates, iso_c),
        "Muon, alone: no outer loop": Run((LARGE,), STEPS, (0.006, 0.009, 0.013), PLAIN | MUON),
        "Muon, data parallel: no outer loop": Run((parallel,), STEPS, (0.007, 0.011, 0.016), PLAIN | MUON),
        "Muon, unequal steps: adaptive": Run(UNEQUAL_STEPS, STEPS, (0.006, 0.009), ADAPTIVE | MUON),
    }
