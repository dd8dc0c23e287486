"""Cluster profiles: one bundled TOML file per site, with project and user overrides."""
