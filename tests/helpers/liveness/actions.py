"""What an operator does to the sites' files and folders, whether the run uses a Lighthouse or a hub."""

import shutil

BRANCH_STEP = 120


class Operator:
    """A part of a search that has ``sites``, a budget of ``tokens``, ``rng``, ``note`` and ``new_learner``.

    Attributes:
        actions: The names of those that the operator may take, or None for all.
        beginning: The value of the last weight, which no sample changes, in the model that the operator asks for.
    """

    actions = None
    beginning = runs = 0

    def allowed(self, *names):
        return [name for name in names if self.actions is None or name in self.actions]

    def write_files(self, candidates):
        """Have a run start from scratch, or from pretrained weights or as a branch at one of the ``candidates``."""
        self.runs += 1
        step = self.rng.choice([None, 0, BRANCH_STEP]) if self.allowed("warm start") else None
        holder = self.rng.choice(candidates)
        self.beginning = 0 if step is None else -self.runs
        self.note(f"a run begins, with the weights of step {step} at island {holder.island.id}")
        for site in self.sites:
            site.weights_at = () if step is None else (holder.island.id,)
            site.begun = step if site is holder else None
            site.tokens = self.tokens

    def delete_folder(self, site):
        """The site must have no running job. Its initial weights are elsewhere, and stay."""
        shutil.rmtree(site.folder, ignore_errors=True)
        site.learner = self.new_learner(site.island.id)
        for weight in site.learner.model:
            weight.data[-1] = self.beginning if site.begun is not None else 0
        site._saved, site.done = None, False
        site.untrained = site.learner

    def raise_budget(self, sites=None, more=100):
        sites = sites or self.sites
        tokens = max(site.tokens for site in self.sites) + more
        self.note(f"the files of {[site.island.id for site in sites]} get a budget of {tokens}")
        for site in sites:
            site.tokens = tokens

    def require_beginning(self, weights):
        for weight in weights:
            assert abs(weight[-1] - self.beginning) < 1e-3, "the final model has the wrong beginning"
