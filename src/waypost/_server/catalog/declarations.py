"""Apply a configuration, which changes all of its declarations or none."""

from collections.abc import Mapping
from typing import TypeVar

from msgspec.structs import replace

from waypost._protocol.commands import Apply, Outcome
from waypost._protocol.declarations import DeclaredNamespace, DeclaredService
from waypost._server.catalog.lanes import announce
from waypost._server.catalog.state import Catalog
from waypost.model import namespace_of

_Declared = TypeVar("_Declared", DeclaredService, DeclaredNamespace)


def apply(catalog: Catalog, command: Apply) -> Outcome:
    table = catalog.declarations
    services = _update(table.services, command.services, command)
    namespaces = _update(table.namespaces, command.namespaces, command)
    with_lanes = (name for name in catalog.services.lanes if namespace_of(name) in namespaces)
    for name in sorted({*services, *with_lanes}):
        announce(catalog, name)
    return len(services) + len(namespaces)


def _update(
    stored: dict[str, _Declared], wanted: Mapping[str, _Declared], command: Apply
) -> set[str]:
    """Store the wanted declarations of one kind, and return the names that have changed."""
    changed = set[str]()
    for name, declared in wanted.items():
        if stored.get(name) != (new := replace(declared, source=command.source)):
            stored[name] = new
            changed.add(name)
    if command.prunes:
        for name in [
            n for n, d in stored.items() if d.source == command.source and n not in wanted
        ]:
            del stored[name]
            changed.add(name)
    return changed
