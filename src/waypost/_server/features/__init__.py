"""The features that are built on the registry, one module or package each."""
