"""The checks of a run's file and of its machines, which all commands share."""
