"""The names and formats of the files that a run stores."""
