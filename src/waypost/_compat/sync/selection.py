"""Select the services that a sync covers, and warn about copies that the sync leaves out."""

import logging
from collections.abc import Iterable, Sequence
from fnmatch import fnmatchcase

from waypost._compat.sync.backend import Backend
from waypost._compat.sync.entries import BackendEntry
from waypost.model import NACOS_NAME_KEY, ServiceName, dotted_name

log = logging.getLogger("waypost.sync")


class ServiceSelection:
    """The services that match the ``--service`` glob patterns, or all if there are no patterns."""

    def __init__(self, patterns: Sequence[str], backends: Sequence[Backend]) -> None:
        self._patterns = [pattern.lower() for pattern in patterns]
        self._backends = backends
        # The `--service` patterns that matched each service. Matches are cached, so that a service
        # remains selected after its last instance is removed.
        self._matches: dict[ServiceName, list[str]] = {}

    def select(self, names: Iterable[ServiceName]) -> list[ServiceName]:
        return [name for name in names if self.includes(name)]

    def includes(self, name: ServiceName) -> bool:
        """Return True if a pattern matches the service's Waypost, Nacos or Dubbo name."""
        if not self._patterns or name in self._matches:
            return True

        patterns = self._patterns_matching(name)
        if patterns:
            self._matches[name] = patterns
        return bool(patterns)

    def _patterns_matching(self, name: ServiceName) -> list[str]:
        aliases = {name, dotted_name(name)}
        for backend in self._backends:
            for entry in backend.services.get(name, {}).values():
                aliases.add(entry.instance.meta.get(NACOS_NAME_KEY, name).lower())

        def is_match(pattern: str) -> bool:
            return any(fnmatchcase(alias, pattern) for alias in aliases)

        return [pattern for pattern in self._patterns if is_match(pattern)]

    def warn_of_unused_patterns(self) -> None:
        for backend in self._backends:
            self.select(backend.services)  # This call records the matches.

        used = {pattern for patterns in self._matches.values() for pattern in patterns}
        unused = set(self._patterns) - used
        for pattern in sorted(unused):
            log.warning("The pattern --service %s matches no service in either registry.", pattern)


def warn_of_other_names(source: Backend, target: Backend) -> None:
    """Warn if the target has instances from another registry of the same type as the source.

    A registry's default name is derived from its URL. If the URL has changed, the instances that
    were synced under the old name are no longer updated or removed.
    """
    names = {entry.source for entries in target.services.values() for entry in entries.values()}
    for name in sorted(names - {source.name}):
        if name.startswith(f"{source.backend_type}-"):
            text = (
                "Registry %s also has copies from %s. If that is the same registry as %s, "
                "add ?name=%s to its URL."
            )
            log.warning(text, target.name, name, source.name, name)


def copies_in(holder: Backend, name: ServiceName, origin: Backend) -> list[BackendEntry]:
    """Return the entries of a service that were synced from ``origin`` to ``holder``."""
    return [entry for entry in holder.services[name].values() if entry.source == origin.name]


def warn_of_copies(origin: Backend, holder: Backend, names: Iterable[ServiceName]) -> None:
    """Warn if ``holder`` has copies from ``origin`` in the given services, which are not synced."""
    abandoned = [name for name in sorted(names) if copies_in(holder, name, origin)]
    if abandoned:
        text = (
            "Registry %s has copies from %s that this sync does not update: %s. Unless "
            "another sync updates them, run 'waypost sync remove' with --service for each."
        )
        log.warning(text, holder.name, origin.name, ", ".join(abandoned))
