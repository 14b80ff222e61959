"""Patches a library when it is imported. A patch that fails never stops the program."""

from importlib import import_module
from types import ModuleType

import wrapt

from waypost._client.application import SafeLogger

log = SafeLogger("waypost.integrations")

_patched: set[tuple[str, str]] = set()


def install_on_import(library: str, patch: str, *arguments: object) -> None:
    """Call ``install(module, *arguments)`` of the module ``patch`` once ``library`` is imported."""

    def install(module: ModuleType) -> None:
        try:
            import_module(patch).install(module, *arguments)
        except Exception as error:  # noqa: BLE001
            log.warning(
                "Waypost cannot instrument this version of %s (%s). Install a version that "
                "docs/reference/support.md lists.",
                library,
                error,
            )

    if (library, patch) not in _patched:
        _patched.add((library, patch))
        wrapt.register_post_import_hook(install, library)
