"""Give each site of a draft its share of the corpus."""

from torchtitan_diloco.util.units import size
from torchtitan_diloco.workflows.init.cluster.planner import Planner
from torchtitan_diloco.workflows.init.draft import Draft
from torchtitan_diloco.workflows.init.inputs import Inputs
from torchtitan_diloco.workflows.plan.corpus_shares import MARGIN, propose
from torchtitan_diloco.workflows.plan.estimate import estimate


def add_shares(draft: Draft, planner: Planner, inputs: Inputs) -> None:
    """Write the shares that `plan` proposes into the [[islands]] tables. Raises UserError."""
    scenario = planner.scenario(draft)
    (source,) = draft.get("data.sources")
    proposals = propose(scenario, estimate(scenario), inputs.queued)
    for each in proposals:
        draft.put_for_island(each.island, "data.sources", [source | {"share": each.share}])
    listed = ", ".join(
        f"{site} {size(each.bytes)}" for site, each in zip(inputs.sites, proposals, strict=True)
    )
    draft.remarks.append(
        f"Shares: {listed}, with a margin of {MARGIN - 1:.0%}, if the run reads the corpus once. For a larger corpus, "
        "`plan` proposes smaller shares where its first part is prepared."
    )
