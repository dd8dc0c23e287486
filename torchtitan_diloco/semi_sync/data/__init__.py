"""An island's part of the run's data, and the count of its tokens."""
