"""The guarantees of the registry, on every engine. The shared clusters end with this package."""
