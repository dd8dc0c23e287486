"""Make a site's corpora from the ``[[data.sources]]`` of a run's file."""
