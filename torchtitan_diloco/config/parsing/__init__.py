"""Parse TOML files and command-line overrides."""
