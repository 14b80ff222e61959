"""One module for each kind of registry, named after the scheme of its URL."""
