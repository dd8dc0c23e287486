"""A run's history, which is part of its outer state: its origin, its lineage, its rollbacks and its amendments."""
