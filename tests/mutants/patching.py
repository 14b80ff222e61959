"""Apply a mutant at import time, without changing any file.

A mutant specifies a module, a snippet of its source and a replacement. The module is compiled from
the modified source, so the mutant must be installed before the module is imported. The snippet must
occur exactly once. If it does not, the code has changed and the mutant needs updating.
"""

import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import Any

from .catalogue import Mutant


class _Loader(SourceFileLoader):
    def __init__(self, name: str, path: str, mutant: Mutant) -> None:
        super().__init__(name, path)
        self._mutant = mutant

    def path_stats(self, path: str | bytes) -> Any:
        raise OSError("Cached bytecode must not be used for a mutant.")

    def get_data(self, path: str) -> bytes:
        return mutated(super().get_data(path).decode(), self._mutant).encode()


class _Finder(MetaPathFinder):
    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if fullname != self._mutant.module:
            return None
        spec = PathFinder.find_spec(fullname, path, target)
        assert spec is not None
        assert spec.origin is not None
        spec.loader = _Loader(fullname, spec.origin, self._mutant)
        return spec


def mutated(source: str, mutant: Mutant) -> str:
    """Return the source with the mutant applied."""
    count = source.count(mutant.find)
    if count != 1:
        raise LookupError(
            f"The snippet of mutant {mutant.name} occurs {count} times in {mutant.module}. Update "
            "the mutant so that it matches exactly once."
        )
    return source.replace(mutant.find, mutant.put)


def install(mutant: Mutant) -> None:
    """Install an import hook that applies the mutant."""
    assert mutant.module not in sys.modules, f"{mutant.module} has already been imported."
    sys.meta_path.insert(0, _Finder(mutant))


def check_in_use(mutant: Mutant) -> None:
    """Raise LookupError unless the module was imported with the mutant applied."""
    module = sys.modules.get(mutant.module)
    if module is None or not isinstance(module.__loader__, _Loader):
        raise LookupError(
            f"The killer did not import {mutant.module} with mutant {mutant.name} applied. Choose "
            "a killer that imports the module in its own process."
        )
