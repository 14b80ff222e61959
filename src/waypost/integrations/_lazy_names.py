"""Imports the public names of a library's package when they are first used.

The package also contains the library's patch, which ``waypost run`` imports into every process that
uses the library. Most of those processes never need the adapter, which is slow to import.
"""

import sys
from collections.abc import Callable
from importlib import import_module


def lazy_names(package: str, /, **modules: str) -> Callable[[str], object]:
    """Return a ``__getattr__`` for a package, which imports each name on its first use.

    ``modules`` maps each name to its module, as in ``serve="._sync_server"``.
    """

    def load(name: str) -> object:
        if name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")

        module = import_module(modules[name], package)
        names = vars(sys.modules[package])
        if name not in names:  # The import itself defines the name of a submodule.
            names[name] = getattr(module, name)
        return names[name]

    return load
