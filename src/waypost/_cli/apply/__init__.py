"""The commands that keep the configuration in TOML files."""
