"""Compute the writes that give the target registry a copy of each instance in the source.

The reconciler compares the current state of both registries instead of replaying events, so a
missed event does no harm. It does not read the clock or perform I/O.

A comparison has three phases:

1. Read each changed service from both registries into a ``_ServiceState``.
2. Decide on the delay for removals. If many originals have disappeared together, the source
   registry may have failed, so the delay is long (``hold_s``). While it is still unclear whether
   many are disappearing, the delay is brief (``DOUBT_S``). Otherwise, there is none.
3. Plan the steps that turn each service's present copies into the wanted copies.

Invariants:

- The reconciler only modifies instances that were synced from its own source registry.
- It never syncs an instance to a registry that the instance has already passed through.

Waypost's service names are case-insensitive, but some registries treat ``orderService`` and
``orderservice`` as different services. The sync must write its copies under the spelling that the
consumers in the target registry look up.

``prepare_copy`` converts one original to the target's format. ``select_wanted`` then leaves out
the copies that would collide with each other or with the target's other entries.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Protocol

import msgspec

from waypost._compat.sync.disappearances import DOUBT_S, Disappearances, MigrationEstimate
from waypost._compat.sync.entries import (
    UNREADABLE,
    BackendEntry,
    Entries,
    Services,
    SyncStep,
    address_of,
    copy_of,
)
from waypost._compat.sync.recent_writes import RecentWrites
from waypost.errors import Invalid
from waypost.model import ServiceName

# The number of services without instances whose spelling is retained. It is enough for the services
# that restart together, and uses about 200 KB.
FORMER_SPELLINGS_MAX: Final = 1_024

# The registry in which an instance was first registered, and the instance's address.
_Origin = tuple[str, str]

# The length of a copy's path, and the path. Shorter routes sort first.
_Route = tuple[int, list[str]]

# The instance fields that the reason for an `update` step can name.
_FIELDS: Final = ("id", "name", "host", "port", "weight", "zone", "version", "tags", "ports")


class Spellings:
    def __init__(self) -> None:
        self._current: dict[ServiceName, str] = {}
        # The spellings of services without instances, oldest first. They are retained because
        # consumers still look such a service up by the same name.
        self._former: dict[ServiceName, str] = {}

    def choose(
        self, name: ServiceName, *, copies: Iterable[BackendEntry], others: Iterable[BackendEntry]
    ) -> str:
        """Choose and remember the spelling of a service. Return "" if no spelling is known.

        ``copies`` are the service's entries in the target that this sync has written, and
        ``others`` are the rest. The instances that are registered directly in the target decide. If
        there are none, the remembered spelling stays, and without one, the copies decide.
        """
        if name in self._former:
            self._current[name] = self._former.pop(name)

        remembered = self._current.get(name, "")
        direct = {entry.spelling for entry in others if not entry.source}
        if direct:
            spelling = remembered if remembered in direct else min(direct)
        elif remembered:
            spelling = remembered
        else:
            spelling = min((entry.spelling for entry in copies), default="")

        if spelling:
            self._current[name] = spelling
        return spelling

    def retire(self, name: ServiceName) -> None:
        """Move the spelling of a service that has no instances left to the former spellings."""
        if name in self._current:
            self._former[name] = self._current.pop(name)
            if len(self._former) > FORMER_SPELLINGS_MAX:
                oldest = next(iter(self._former))
                del self._former[oldest]


class BackendView(Protocol):
    """The last known state of a registry."""

    name: str
    backend_type: str
    services: Services
    lag_s: float  # The maximum time for a write to become visible in `services`, in seconds.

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
    # The copy as the target would report it, or None if the target would omit or reject it.
    stored: BackendEntry | None
    refusal: str = ""  # Why the target cannot store the copy, or "" if it can.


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


class _RemovalTimer(msgspec.Struct, gc=False):
    """The delay before a copy is removed whose original no longer exists."""

    since_s: float
    delay_s: float

    @property
    def due_s(self) -> float:
        return self.since_s + self.delay_s


class _ServiceState(msgspec.Struct):
    """The reconciler's state for one service. All dictionaries are indexed by entry key."""

    # The source's entries, except for unusable ones and those that came through the target.
    prepared: dict[str, PreparedCopy] = {}
    # The source entries that have a `problem`. They count as missing from the source.
    unusable: list[BackendEntry] = []
    copies: Entries = {}  # The target's entries that were synced from the source.
    others: Entries = {}  # The target's entries that were not synced from the source.
    removal_timers: dict[str, _RemovalTimer] = {}
    writes: RecentWrites = msgspec.field(default_factory=RecentWrites)
    migration: MigrationEstimate = msgspec.field(default_factory=MigrationEstimate)


class Reconciler:
    """Computes the writes that bring a target registry in line with a source registry.

    The caller gets the steps from ``steps`` or ``steps_by_service``, applies them, and reports each
    result to ``wrote``. While ``is_waiting`` is true, it must ask again even if nothing changes.
    """

    def __init__(self, source: BackendView, target: BackendView, hold_s: float) -> None:
        self._source = source
        self._target = target
        # The delay for removals after many originals have disappeared together.
        self._hold_s = hold_s
        self._services: dict[ServiceName, _ServiceState] = {}
        self._spellings = Spellings()
        # The services with a recent write or a delayed removal, which need a later comparison.
        self._waiting: set[ServiceName] = set()
        # The services that must be compared again because the target just rejected an update.
        self._outdated: set[ServiceName] = set()
        self._disappearances = Disappearances()
        self._is_first = True  # True until the instances have been counted for the first time.
        # Whether the source has been unreachable since the previous comparison.
        self._source_was_away = False

    @property
    def is_waiting(self) -> bool:
        """Whether a retry, a write confirmation or a delayed removal is pending."""
        return bool(self._waiting)

    def steps(
        self, changed: Iterable[ServiceName], now_s: float
    ) -> dict[ServiceName, list[SyncStep]]:
        """Return the sync actions for changed services. The first call must list all services."""
        return dict(filter(None, self.steps_by_service(changed, now_s)))

    def steps_by_service(
        self, changed: Iterable[ServiceName], now_s: float
    ) -> Iterator[tuple[ServiceName, list[SyncStep]] | None]:
        """Yield the sync actions one service at a time, so that the caller can pause in between.

        This generator first reads all changed services, and yields None after each service. Only
        then does it compare them, because the decision to remove an instance depends on how many
        instances have disappeared in total.
        """
        names = self._take_due_services(changed, now_s)
        for name in names:
            self._read(name, now_s)
            yield None  # There is no result yet, but the caller may pause.

        delay_s = self._update_removal_delay(now_s)
        # A delay above the brief ``DOUBT_S`` means that many instances have disappeared together.
        # Pending removals probably have the same cause, so extend their delay too.
        if delay_s > DOUBT_S:
            names.update(self._extend_removal_delays(delay_s))

        for name in sorted(names):
            steps = self._plan_service(self._services[name], delay_s, now_s)
            self._keep_waiting_or_forget(name)
            yield name, steps

    def wrote(self, step: SyncStep, now_s: float, refusal: str = "") -> None:
        """Record the result of a write, so that the same write is not repeated immediately.

        ``refusal`` is the reason why the target rejected the write, or "" if it accepted the write.
        """
        name = step.entry.instance.service
        writes = self._services[name].writes
        self._waiting.add(name)

        if refusal:
            writes.add_rejected(step, now_s, refusal)
            if step.action == "update":
                self._outdated.add(name)
        else:
            present = self._target.services.get(name, {}).get(step.entry.key)
            writes.add_accepted(step, now_s, lag_s=self._target.lag_s, present=present)

    def note_outage(self, *, of_source: bool) -> None:
        """Discard the pending writes and the instance counts after a registry was unreachable.

        The registry may have lost its data. Comparing against the old counts could then wrongly
        suggest that instances had migrated from the source to the target.
        """
        self._source_was_away = of_source
        for service in self._services.values():
            service.writes.clear()
            service.migration.discard_baselines()

    def _take_due_services(self, changed: Iterable[ServiceName], now_s: float) -> set[ServiceName]:
        """Return the services that must be compared now, and empty ``_outdated``."""
        names = set(changed)
        names.update(name for name in self._waiting if self._is_due(name, now_s))
        names = names | self._outdated
        self._outdated = set()
        return names

    def _is_due(self, name: ServiceName, now_s: float) -> bool:
        service = self._services[name]
        deadlines_s = service.writes.deadlines_s()
        deadlines_s += [timer.due_s for timer in service.removal_timers.values()]
        return min(deadlines_s, default=now_s) <= now_s

    def _read(self, name: ServiceName, now_s: float) -> None:
        """Update a service's state from both registries and from the recent writes."""
        service = self._services.setdefault(name, _ServiceState())
        self._read_target(name, service)
        self._read_source(name, service)

        service.migration.update(in_source=len(service.prepared), in_target=len(service.others))
        service.writes.forget_finished(service.copies, service.others, now_s)
        service.writes.assume_accepted(service.copies)

    def _read_target(self, name: ServiceName, service: _ServiceState) -> None:
        """Divide the target's entries into the copies of this sync and all others."""
        service.copies = {}
        service.others = {}
        for key, entry in self._target.services.get(name, {}).items():
            if entry.source == self._source.name:
                service.copies[key] = entry
            else:
                service.others[key] = entry

    def _read_source(self, name: ServiceName, service: _ServiceState) -> None:
        """Convert the source's entries to the target's format, unless they are unchanged."""
        spelling = self._spellings.choose(
            name, copies=service.copies.values(), others=service.others.values()
        )
        before = service.prepared
        service.prepared = {}
        service.unusable = []

        for key, entry in self._source.services.get(name, {}).items():
            cached = before.get(key)
            if entry.problem:
                service.unusable.append(entry)
            elif cached and cached.original == entry and cached.copy.spelling == spelling:
                service.prepared[key] = cached
            elif self._target.name not in entry.path:
                service.prepared[key] = prepare_copy(entry, self._source, self._target, spelling)

    def _update_removal_delay(self, now_s: float) -> float:
        """Record the current instance counts, and return the delay for new removals."""
        services = self._services.values()
        migrated = sum(service.migration.migrated for service in services)
        after_outage = self._source_was_away
        self._source_was_away = False

        # On the first run, there is no earlier count of source instances to compare with. Use the
        # number of instances that a previous sync wrote to the target. That sync may have been
        # delaying their removal after an outage of the source, so assume that there was one.
        if self._is_first:
            self._is_first = False
            after_outage = True
            copy_count = sum(len(service.copies) for service in services)
            self._disappearances.record(copy_count, migrated, now_s)

        original_count = sum(len(service.prepared) for service in services)
        self._disappearances.record(original_count, migrated, now_s)

        if self._disappearances.is_mass(now_s, after_outage=after_outage):
            return self._hold_s
        if self._disappearances.is_in_doubt(now_s):
            return min(self._hold_s, DOUBT_S)
        return 0.0

    def _extend_removal_delays(self, delay_s: float) -> set[ServiceName]:
        """Delay the pending removals by at least ``delay_s``, and return the affected services."""
        extended: set[ServiceName] = set()
        for name in self._waiting:
            for timer in self._services[name].removal_timers.values():
                if timer.delay_s < delay_s:
                    timer.delay_s = delay_s
                    extended.add(name)
        return extended

    def _plan_service(self, service: _ServiceState, delay_s: float, now_s: float) -> list[SyncStep]:
        """Return a service's steps, taking the results of its recent writes into account."""
        steps = [
            service.writes.unless_rejected(step, service.copies)
            for step in self._compare(service, delay_s, now_s)
        ]
        return steps + service.writes.report_lost(steps)

    def _compare(self, service: _ServiceState, delay_s: float, now_s: float) -> Iterator[SyncStep]:
        """Yield a step for each difference between the present and the wanted copies."""
        for entry in service.unusable:
            yield SyncStep("skip", entry, entry.problem)
        yield from report_unwritable(service.prepared, service.others)

        wanted = select_wanted(service.prepared, service.others)
        for key, each in wanted.items():
            stored = each.stored
            present = service.copies.get(key)
            if present is None:
                yield SyncStep("add", stored, f"it exists only in {self._source.name}", each.copy)
            elif present != stored:
                yield SyncStep("update", stored, _what_differs(present, stored), each.copy)

        unwanted = sorted(service.copies.keys() - wanted.keys())
        yield from self._removals(service, unwanted, delay_s, now_s)

    def _removals(
        self, service: _ServiceState, unwanted: list[str], delay_s: float, now_s: float
    ) -> Iterator[SyncStep]:
        """Yield the steps for the copies with the ``unwanted`` keys, and update their timers."""
        source = self._source.name
        running_timers = service.removal_timers
        service.removal_timers = {}
        if not unwanted:
            return

        ids_in_source = {prepared.copy.instance.id for prepared in service.prepared.values()}
        if service.migration.arrivals >= len(unwanted):
            # At least as many instances were registered directly in the target as are being
            # removed, so the service has probably migrated to the target. Remove the old addresses
            # without delay.
            delay_s = 0.0

        for key in unwanted:
            entry = service.copies[key]
            timer = running_timers.get(key) or _RemovalTimer(now_s, delay_s)
            if entry.instance.id in ids_in_source:
                yield SyncStep("remove", entry, f"it changed in {source} or is unhealthy")
            elif timer.due_s <= now_s:
                yield SyncStep("remove", entry, f"it no longer exists in {source}")
            else:
                service.removal_timers[key] = timer
                # Report only the long delay after a mass disappearance, not ``DOUBT_S``.
                if timer.delay_s == self._hold_s:
                    why = f"most instances in {source} disappeared suddenly"
                    yield SyncStep("hold", entry, why)

    def _keep_waiting_or_forget(self, name: ServiceName) -> None:
        """Record whether a service needs a later comparison, and forget it if nothing is left."""
        service = self._services[name]
        self._waiting.discard(name)
        if service.writes.has_pending or service.removal_timers:
            self._waiting.add(name)
        elif not (service.prepared or service.copies or service.others):
            del self._services[name]
            self._spellings.retire(name)


def _what_differs(present: BackendEntry, wanted: BackendEntry) -> str:
    old = present.instance
    new = wanted.instance
    pairs: list[tuple[str, object, object]] = [("health", present.health, wanted.health)]
    pairs += [(name, getattr(old, name), getattr(new, name)) for name in _FIELDS]
    pairs += [(f"meta {key}", old.meta.get(key), new.meta.get(key)) for key in old.meta | new.meta]
    return "; ".join(
        f"{name} is {has!r} and should be {should!r}"
        for name, has, should in pairs
        if has != should
    )
