"""Check a parsed configuration."""
