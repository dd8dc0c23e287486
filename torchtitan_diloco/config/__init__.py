"""The TOML configuration: schema, parsing and validation."""
