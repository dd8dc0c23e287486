"""Follow a run from its event logs and reports, and pass its progress on to users and their tools."""
