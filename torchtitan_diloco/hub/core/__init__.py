"""The hub's state machines, free of I/O."""
