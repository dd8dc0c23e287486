"""The TOML sections as dataclasses."""
