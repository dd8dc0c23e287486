"""Enter a run: at a job's start, and again after falling behind, a fork or a rollback."""
