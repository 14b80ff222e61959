"""Decide which copies of the source's instances the target registry of a sync should contain.

An instance that the sync writes to the target is a *copy* of an *original* in the source. A copy's
*path* lists the registries that the instance came through, starting with the one in which it was
first registered.

``prepare_copy`` converts one original to the target's format. ``select_wanted`` then leaves out
the copies that would collide with each other or with the target's other entries.
"""

from collections.abc import Iterable, Iterator
from typing import Protocol

import msgspec

from waypost._compat.sync.entries import (
    UNREADABLE,
    BackendEntry,
    Entries,
    Services,
    address_of,
    copy_of,
)
from waypost._compat.sync.steps import SyncStep
from waypost.errors import Invalid

_Origin = tuple[str, str]
"""The registry in which an instance was first registered, and the instance's address."""
_Route = tuple[int, list[str]]
"""The length of a copy's path, and the path. Shorter routes sort first."""


class BackendView(Protocol):
    """The last known state of a registry."""

    name: str
    backend_type: str
    services: Services
    lag_s: float
    """The maximum time for a write to become visible in ``services``, in seconds."""

    def stored(self, copy: BackendEntry) -> BackendEntry | None:
        """Return the entry that the registry would return after ``copy`` is written.

        Returns:
            The entry, or None if the registry omits instances with this health status.

        Raises:
            Invalid: The registry cannot store the copy.
        """
        ...


class PreparedCopy(msgspec.Struct, frozen=True, gc=False):
    """A source entry converted to the target's format."""

    original: BackendEntry
    copy: BackendEntry
    stored: BackendEntry | None
    """The copy as the target would report it, or None if the target would omit or reject it."""
    refusal: str = ""
    """The reason why the target cannot store the copy, or "" if it can."""


class WantedCopy(msgspec.Struct, frozen=True, gc=False):
    """A copy that the target registry should contain."""

    stored: BackendEntry
    copy: BackendEntry


def prepare_copy(
    original: BackendEntry, source: BackendView, target: BackendView, spelling: str
) -> PreparedCopy:
    """Convert a source entry. ``spelling`` is the service's name as the target writes it."""
    copy = copy_of(original, source.name, spelling)
    backend_type = target.backend_type

    try:
        # A registry's default name starts with its type and contains its address. The target could
        # therefore be in the path under another address, and the copy would then close a loop.
        for name in original.path:
            has_targets_type = name.startswith(f"{backend_type}-")
            if has_targets_type and backend_type != source.backend_type:
                raise Invalid(
                    f"The instance came from {name}, which may be this registry at another "
                    f"address. If so, add ?name={name} to the registry's URL."
                )

        stored = target.stored(copy)
        if stored is not None and stored.instance.service != copy.instance.service:
            raise Invalid(f"The {backend_type} backend cannot store this service name.")
        # Reject the instance if the backend would drop the path from the metadata. Without the
        # path, the sync could not recognize the instance as a copy later.
        if stored is not None and stored.path != copy.path:
            raise Invalid(f"The {backend_type} backend cannot store this instance's metadata.")
    except UNREADABLE as error:  # This includes ``Invalid``.
        return PreparedCopy(original, copy, stored=None, refusal=str(error))

    return PreparedCopy(original, copy, stored)


def select_wanted(candidates: dict[str, PreparedCopy], others: Entries) -> dict[str, WantedCopy]:
    """Return the copies of one service that the target should contain, by their key in the target.

    ``others`` has the target's entries that this sync has not written.
    """
    if not candidates:
        return {}

    shortest_routes = _shortest_routes(others.values())

    wanted: dict[str, WantedCopy] = {}
    for prepared in candidates.values():
        stored = prepared.stored
        copy = prepared.copy
        if stored is None or stored.key in others:
            continue

        # If several syncs form a ring, the same instance can reach the target by two routes. Keep
        # only the entry that passed through fewer registries.
        if shortest_routes:
            other_route = shortest_routes.get(_origin_of(copy))
            if other_route is not None and other_route < _route_of(copy):
                continue

        # A registry without instance ids can store only one instance per address, so keys can
        # collide. Prefer a healthy instance in that case.
        rival = wanted.get(stored.key)
        if rival is None or _rank(copy) > _rank(rival.copy):
            wanted[stored.key] = WantedCopy(stored, copy)
    return wanted


def report_unwritable(candidates: dict[str, PreparedCopy], others: Entries) -> Iterator[SyncStep]:
    """Yield a ``skip`` step for each copy that the target cannot store or whose key is taken."""
    for prepared in candidates.values():
        if prepared.refusal:
            yield SyncStep("skip", prepared.copy, prepared.refusal)
            continue
        if prepared.stored is None or prepared.stored.key not in others:
            continue

        # An entry with the same address makes the copy unnecessary, so nothing is missing.
        address = address_of(others[prepared.stored.key].instance)
        if address != address_of(prepared.stored.instance):
            why = f"The copy would replace the instance at {address}. Change one of the ids."
            yield SyncStep("skip", prepared.copy, why)


def _shortest_routes(entries: Iterable[BackendEntry]) -> dict[_Origin, _Route]:
    """Return the shortest route by which each original has reached the target registry."""
    shortest: dict[_Origin, _Route] = {}
    for entry in entries:
        if entry.path:
            origin = _origin_of(entry)
            route = _route_of(entry)
            shortest[origin] = min(route, shortest.get(origin, route))
    return shortest


def _origin_of(copy: BackendEntry) -> _Origin:
    return copy.origin, address_of(copy.instance)


def _route_of(copy: BackendEntry) -> _Route:
    path = copy.path
    return len(path), path


def _rank(copy: BackendEntry) -> tuple[bool, str]:
    """Return a sort key that prefers a usable copy, and breaks ties by key."""
    return copy.is_pickable, copy.key
