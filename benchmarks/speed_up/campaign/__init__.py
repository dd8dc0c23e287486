"""A week of queues, walltime stops and crashes at three unequal sites, with real processes."""
