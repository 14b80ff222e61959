"""Find the Dubbo applications that consumers in the target registry cannot discover.

Dubbo 3 registers an application instead of its interfaces. A consumer finds the application through
a mapping from interfaces to applications, which is stored outside the instances and is not synced.

Source: Dubbo's ``MetadataServiceNameMapping``.
"""

import logging
from typing import Final

from waypost._compat.nacos.names import PUBLIC, name_of
from waypost._compat.sync.backend import Backend
from waypost._compat.sync.entries import BackendEntry, SyncStep

log = logging.getLogger("waypost.sync")

# Metadata keys that identify an instance of a Dubbo application.
_APPLICATION_KEYS: Final = ("dubbo.endpoints", "dubbo.metadata.revision")


async def missing_mappings(source: Backend, target: Backend) -> list[SyncStep]:
    """Return a ``skip`` step for each application whose mapping the target registry lacks."""
    steps: list[SyncStep] = []
    for namespace, applications in sorted(_applications(source, target).items()):
        present = await _mapping_of(target, namespace)
        if present is None:
            continue

        expected = await _mapping_of(source, namespace) or {}
        for name, entry in sorted(applications.items()):
            missing = sorted(expected.get(name, set[str]()) - present.get(name, set[str]()))
            if missing or name not in present:
                why = (
                    f"Dubbo consumers cannot find {name}, because {target.name} has no service "
                    f"mapping to it from {', '.join(missing) or 'any interface'}. The sync does "
                    "not copy the mapping, so publish it there or set "
                    "dubbo.application.register-mode=all on the providers. If the mapping "
                    "exists, allow the sync to read it."
                )
                steps.append(SyncStep("skip", entry, why))
    return steps


def _applications(source: Backend, target: Backend) -> dict[str, dict[str, BackendEntry]]:
    """Return one instance of each application that needs a mapping, by namespace and name."""
    entries: list[BackendEntry] = []
    for service in filter(source.is_selected, source.services):
        # Skip the copies that came through the target, because they are never synced back to it.
        entries += [
            entry for entry in source.services[service].values() if target.name not in entry.path
        ]

    # Consumers fall back to interfaces if an application also registers those.
    with_interfaces = {
        entry.instance.meta.get("application")
        for entry in entries
        if entry.instance.meta.get("side") == "provider"
    }

    applications: dict[str, dict[str, BackendEntry]] = {}
    for entry in entries:
        if entry.instance.meta.keys().isdisjoint(_APPLICATION_KEYS):
            continue

        if in_nacos := name_of(entry.instance):
            namespace = in_nacos.namespace
            name = entry.spelling or in_nacos.name
        else:
            namespace = PUBLIC
            name = entry.written_service
        if name not in with_interfaces:
            applications.setdefault(namespace, {})[name] = entry
    return applications


async def _mapping_of(backend: Backend, namespace: str) -> dict[str, set[str]] | None:
    """Fetch the interfaces of each application, or return None if they are unknown."""
    try:
        mapping = await backend.dubbo_mapping(namespace)
    except Exception as error:  # noqa: BLE001 - each library has its own exceptions
        log.warning("Cannot check Dubbo's service mapping in %s: %s", backend.name, error)
        return None
    if mapping is None:
        return None

    interfaces: dict[str, set[str]] = {}
    for interface, names in mapping.items():
        for name in names.split(","):
            interfaces.setdefault(name.strip(), set()).add(interface)
    return interfaces
