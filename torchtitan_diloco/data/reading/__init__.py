"""Choose and read the samples of an island."""
