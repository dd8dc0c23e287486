"""Turn documents into a tokenized, packed corpus."""
