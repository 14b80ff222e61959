"""Compute the writes that give the target registry a copy of each instance in the source.

The reconciler compares the current state of both registries instead of replaying events, so a
missed event does no harm. It does not read the clock or perform I/O.

An instance that the sync has written to the target is a *copy* of an *original* in the source. A
copy's *path* lists the registries that the instance came through, starting with its origin. A
service's *spelling* is its name as the target registry writes it, such as ``orderService``.

Invariants:

- The reconciler only modifies instances that were synced from its own source registry.
- It never syncs an instance to a registry that the instance has already passed through.
"""

from collections.abc import Iterable, Iterator
from typing import Final, Literal, Protocol

import msgspec

from waypost._compat.sync.disappearances import DOUBT_S, Disappearances
from waypost._compat.sync.entries import (
    UNREADABLE,
    BackendEntry,
    Entries,
    Services,
    address_of,
    copy_of,
)
from waypost.errors import Invalid
from waypost.model import ServiceName

RETRY_S: Final = 10.0
"""The delay before retrying a rejected write.

Most rejections are permanent, so retrying sooner would rarely help.
"""
LOST_WRITES_MIN: Final = 2
"""The number of consecutive writes without effect after which an instance is reported.

A single write may only appear to be lost, because the target registry was slow to show it.
"""
LOST_RETRY_S: Final = 300.0
"""The delay before repeating a write that was reported to have no effect.

The usual cause is an operator's override, which can last for days. A change to the original or to
the copy ends the delay.
"""
FORMER_SPELLINGS_MAX: Final = 1_024
"""The number of services without instances whose spelling is retained.

It is enough for the services that restart together, and uses about 200 KB.
"""
_FIELDS: Final = ("id", "name", "host", "port", "weight", "zone", "version", "tags", "ports")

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


class SyncStep(msgspec.Struct, frozen=True, gc=False):
    """A difference between the source and target registries, and the action that resolves it."""

    action: Literal["add", "update", "remove", "hold", "skip"]
    entry: BackendEntry
    """The entry that the target registry currently stores, or will store after the write."""
    why: str
    copy: BackendEntry | None = None
    """The entry to write to the target registry. Only ``add`` and ``update`` steps have one."""

    def __str__(self) -> str:
        instance = self.entry.instance
        return f"{self.action} {instance.service} at {address_of(instance)}: {self.why}"


class _Prepared(msgspec.Struct, frozen=True, gc=False):
    """A source entry converted to the target's format.

    The result is cached until the entry changes.
    """

    original: BackendEntry
    copy: BackendEntry
    stored: BackendEntry | None
    """The copy as the target would report it, or None if the target would omit or reject it."""
    refusal: str = ""
    """The reason why the target cannot store the copy, or "" if it can."""


class _Written(msgspec.Struct, frozen=True, gc=False):
    """A recent write that the target registry has rejected or does not report yet."""

    step: SyncStep
    until_s: float
    """The time until which the write is not repeated."""
    refusal: str
    """The reason why the target rejected the write, or "" if it accepted the write."""
    stuck: BackendEntry | None = None
    """The copy that earlier writes have failed to update, if there is one."""

    @property
    def entry(self) -> BackendEntry | None:
        """The entry that the target registry should report, or None after a removal."""
        return self.step.entry if self.step.copy else None


class _Gone(msgspec.Struct, gc=False):
    """The removal timer for a synced instance that no longer exists in the source registry."""

    since_s: float
    wait_s: float


class _ServiceState(msgspec.Struct):
    """The reconciler's state for one service. All dictionaries are indexed by entry key.

    An instance *migrates* if it stops registering in the source and registers in the target
    instead. That looks like a loss in the source, but is no reason to delay the copy's removal.
    The reconciler estimates migrations from counts alone. It records how many instances each
    registry has (the *baselines*), and pairs later losses in the source with gains in the target.
    """

    prepared: dict[str, _Prepared] = {}
    """The source's entries, except for unusable ones and those that came through the target."""
    unusable: list[BackendEntry] = []
    """The source entries that have a ``problem``. Their copies are removed like missing instances.
    """
    written: dict[str, _Written] = {}
    lost: dict[str, int] = {}
    """The number of consecutive writes that the target registry accepted but never showed."""
    gone: dict[str, _Gone] = {}
    copies: Entries = {}
    """The entries in the target registry that were synced from the source registry."""
    others: Entries = {}
    """The entries in the target registry that were not synced from the source registry."""
    source_baseline: int = 0
    """The size of ``prepared`` when the baselines were last reset."""
    target_baseline: int | None = None
    """The smallest size of ``others`` since that reset, or None if a reset is due."""

    def update_baselines(self, *, has_source_grown: bool) -> None:
        """Reset the baselines if the source has gained an instance, or if there are none yet."""
        if has_source_grown or self.target_baseline is None:
            self.source_baseline = len(self.prepared)
            self.target_baseline = len(self.others)
        else:
            self.target_baseline = min(self.target_baseline, len(self.others))

    @property
    def arrivals(self) -> int:
        """The number of instances that the target has gained, not counting this sync's copies."""
        return max(0, len(self.others) - (self.target_baseline or 0))

    @property
    def migrations(self) -> int:
        """The number of instances lost by the source for which one has arrived in the target."""
        departures = self.source_baseline - len(self.prepared)
        return min(self.arrivals, departures)


class Reconciler:
    """Computes the writes that bring a target registry in line with a source registry."""

    def __init__(self, source: BackendView, target: BackendView, hold_s: float) -> None:
        self._source = source
        self._target = target
        self._hold_s = hold_s
        self._services: dict[ServiceName, _ServiceState] = {}
        self._spellings: dict[ServiceName, str] = {}
        """The target registry's spelling of each service name."""
        self._former_spellings: dict[ServiceName, str] = {}
        """The spellings of services without instances, oldest first.

        They are retained because consumers still look such a service up by the same name.
        """
        self._waiting: set[ServiceName] = set()
        """The services with a recent write or a delayed deletion, which need a later comparison."""
        self._outdated: set[ServiceName] = set()
        """The services that must be compared again because the target just rejected an update."""
        self._disappearances = Disappearances()
        self._is_first = True
        """True until the instances have been counted for the first time."""
        self._source_was_away = False
        """Whether the source has been unreachable since the previous comparison."""

    @property
    def is_waiting(self) -> bool:
        """Whether a retry, a write confirmation or a delayed deletion is pending."""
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
        then does it compare them, because the decision to delete an instance depends on how many
        instances have disappeared in total.
        """
        names = self._take_due_services(changed, now_s)
        for name in names:
            self._read(name, now_s)
            yield None  # There is no result yet, but the caller may pause.

        wait_s = self._update_deletion_delay(now_s)
        # A delay above ``DOUBT_S`` means that many instances have disappeared together. Deletions
        # that are already pending probably have the same cause, so extend their delay too.
        if wait_s > DOUBT_S:
            names.update(self._extend_deletions(wait_s))

        for name in sorted(names):
            steps = self._plan_service(self._services[name], wait_s, now_s)
            self._keep_waiting_or_forget(name)
            yield name, steps

    def _take_due_services(self, changed: Iterable[ServiceName], now_s: float) -> set[ServiceName]:
        """Return the services that must be compared now, and empty ``_outdated``."""
        names = set(changed)
        names.update(name for name in self._waiting if self._is_due(name, now_s))
        names = names | self._outdated
        self._outdated = set()
        return names

    def _plan_service(self, service: _ServiceState, wait_s: float, now_s: float) -> list[SyncStep]:
        """Return a service's steps, and update its removal timers and counts of lost writes."""
        steps = [_unless_refused(step, service) for step in self._compare(service, wait_s, now_s)]
        if service.lost:
            writes = _unfinished_writes(steps, service)
            # A count is obsolete once its write is no longer needed.
            service.lost = {key: count for key, count in service.lost.items() if key in writes}
            steps += _report_lost_writes(writes, service)
        return steps

    def _keep_waiting_or_forget(self, name: ServiceName) -> None:
        """Note whether a service needs a later comparison, and forget it if nothing is left."""
        service = self._services[name]
        self._waiting.discard(name)
        if service.written or service.gone:
            self._waiting.add(name)
        elif not (service.prepared or service.copies or service.others):
            self._forget(name)

    def _extend_deletions(self, wait_s: float) -> set[ServiceName]:
        """Delay the pending deletions by at least ``wait_s``, and return the affected services."""
        extended: set[ServiceName] = set()
        for name in self._waiting:
            for gone in self._services[name].gone.values():
                if gone.wait_s < wait_s:
                    gone.wait_s = wait_s
                    extended.add(name)
        return extended

    def _forget(self, name: ServiceName) -> None:
        del self._services[name]
        if name in self._spellings:
            self._former_spellings[name] = self._spellings.pop(name)
            if len(self._former_spellings) > FORMER_SPELLINGS_MAX:
                oldest = next(iter(self._former_spellings))
                del self._former_spellings[oldest]

    def wrote(self, step: SyncStep, now_s: float, refusal: str = "") -> None:
        """Record the result of a write, so that the same write is not repeated immediately."""
        name = step.entry.instance.service
        key = step.entry.key
        service = self._services[name]
        wait_s = RETRY_S if refusal else self._target.lag_s
        written = _Written(step, now_s + wait_s, refusal)

        was_often_lost = service.lost.get(key, 0) >= LOST_WRITES_MIN
        if step.action == "update" and was_often_lost and not refusal:
            present = self._target.services.get(name, {}).get(key)
            if present is not None:
                written = _Written(step, until_s=now_s + LOST_RETRY_S, refusal="", stuck=present)

        service.written[key] = written
        self._waiting.add(name)
        if refusal and step.action == "update":
            self._outdated.add(name)

    def note_outage(self, *, of_source: bool) -> None:
        """Discard the pending writes and the instance counts after a registry was unreachable.

        The registry may have lost its data. Comparing against the old counts could then wrongly
        suggest that instances had migrated from the source to the target.
        """
        self._source_was_away = of_source
        for service in self._services.values():
            service.written.clear()
            service.lost.clear()
            service.target_baseline = None

    def _is_due(self, name: ServiceName, now_s: float) -> bool:
        service = self._services[name]
        ends = [written.until_s for written in service.written.values()]
        ends += [gone.since_s + gone.wait_s for gone in service.gone.values()]
        return min(ends, default=now_s) <= now_s

    def _read(self, name: ServiceName, now_s: float) -> None:
        """Update a service's state from both registries and from the recent writes."""
        service = self._services.setdefault(name, _ServiceState())
        count_before = len(service.prepared)
        self._read_target(name, service)
        self._read_source(name, service)

        service.update_baselines(has_source_grown=len(service.prepared) > count_before)
        _apply_recent_writes(service, now_s)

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
        spelling = self._spelling(name, service)
        before = service.prepared
        service.prepared = {}
        service.unusable = []

        for key, entry in self._source.services.get(name, {}).items():
            known = before.get(key)
            if entry.problem:
                service.unusable.append(entry)
            elif known is not None and known.original == entry and known.copy.spelling == spelling:
                service.prepared[key] = known
            elif self._target.name not in entry.path:
                service.prepared[key] = self._prepare(entry, spelling)

    def _spelling(self, name: ServiceName, service: _ServiceState) -> str:
        """Return the spelling of the service name that consumers use in the target registry.

        Some registries treat ``orderService`` and ``orderservice`` as different services. The
        instances that are registered directly in the target decide. If there are none, the
        remembered spelling stays, and without one, the existing copies decide. The result is
        remembered, and is "" if no spelling is known.
        """
        if name in self._former_spellings:
            self._spellings[name] = self._former_spellings.pop(name)

        known = self._spellings.get(name, "")
        direct = {entry.spelling for entry in service.others.values() if not entry.source}
        if direct:
            spelling = known if known in direct else min(direct)
        elif known:
            spelling = known
        else:
            spelling = min((entry.spelling for entry in service.copies.values()), default="")

        if spelling:
            self._spellings[name] = spelling
        return spelling

    def _prepare(self, entry: BackendEntry, spelling: str) -> _Prepared:
        copy = copy_of(entry, self._source.name, spelling)
        backend_type = self._target.backend_type

        try:
            for name in entry.path:
                has_targets_type = name.startswith(f"{backend_type}-")
                if has_targets_type and backend_type != self._source.backend_type:
                    raise Invalid(
                        f"The instance came from {name}, which may be this registry at another "
                        f"address. If so, add ?name={name} to the registry's URL."
                    )

            stored = self._target.stored(copy)
            if stored is not None and stored.instance.service != copy.instance.service:
                raise Invalid(f"The {backend_type} backend cannot store this service name.")
            # Reject the instance if the backend would drop the sync marker from the metadata.
            # Without the marker, the sync could not recognize the instance later.
            if stored is not None and stored.path != copy.path:
                raise Invalid(f"The {backend_type} backend cannot store this instance's metadata.")
        except UNREADABLE as error:
            return _Prepared(entry, copy, stored=None, refusal=str(error))

        return _Prepared(entry, copy, stored)

    def _update_deletion_delay(self, now_s: float) -> float:
        """Record the current instance counts, and return how long new deletions must wait."""
        services = self._services.values()
        counts = self._disappearances
        moved = sum(service.migrations for service in services)
        was_away = self._source_was_away
        self._source_was_away = False

        # On the first run, there is no earlier count of source instances to compare with. Use the
        # number of instances that a previous sync wrote to the target. That sync may have been
        # delaying their removal after an outage of the source, so assume that there was one.
        if self._is_first:
            self._is_first = False
            was_away = True
            counts.note(sum(len(service.copies) for service in services), moved, now_s)
        counts.note(sum(len(service.prepared) for service in services), moved, now_s)

        if counts.is_mass(now_s, after_outage=was_away):
            return self._hold_s
        return min(self._hold_s, DOUBT_S) if counts.is_in_doubt(now_s) else 0.0

    def _compare(self, service: _ServiceState, wait_s: float, now_s: float) -> Iterator[SyncStep]:
        source = self._source.name
        wanted = _wanted(service)
        yield from _skipped(service)

        for key, (stored, copy) in wanted.items():
            present = service.copies.get(key)
            if present is None:
                yield SyncStep("add", stored, f"it exists only in {source}", copy)
            elif present != stored:
                yield SyncStep("update", stored, _what_differs(present, stored), copy)

        unwanted = sorted(service.copies.keys() - wanted.keys())
        yield from self._removals(service, unwanted, wait_s, now_s)

    def _removals(
        self, service: _ServiceState, unwanted: list[str], wait_s: float, now_s: float
    ) -> Iterator[SyncStep]:
        """Yield the steps for the copies with the ``unwanted`` keys, and update their timers."""
        source = self._source.name
        before = service.gone
        service.gone = {}
        if not unwanted:
            return

        ids_in_source = {prepared.copy.instance.id for prepared in service.prepared.values()}
        if service.arrivals >= len(unwanted):
            # At least as many instances were registered directly in the target as are being
            # removed, so the service has probably migrated to the target. Remove the old addresses
            # without delay.
            wait_s = 0.0

        for key in unwanted:
            entry = service.copies[key]
            gone = before.get(key) or _Gone(now_s, wait_s)
            if entry.instance.id in ids_in_source:
                yield SyncStep("remove", entry, f"it changed in {source} or is unhealthy")
            elif gone.since_s + gone.wait_s <= now_s:
                yield SyncStep("remove", entry, f"it no longer exists in {source}")
            else:
                service.gone[key] = gone
                # Report only the long delay after a mass disappearance, not ``DOUBT_S``.
                if gone.wait_s == self._hold_s:
                    yield SyncStep(
                        "hold", entry, f"most instances in {source} disappeared suddenly"
                    )


def _skipped(service: _ServiceState) -> Iterator[SyncStep]:
    """Yield a ``skip`` step for each source instance that the sync does not attempt to write."""
    for entry in service.unusable:
        yield SyncStep("skip", entry, entry.problem)
    for prepared in service.prepared.values():
        if prepared.refusal:
            yield SyncStep("skip", prepared.copy, prepared.refusal)
            continue
        if prepared.stored is None or prepared.stored.key not in service.others:
            continue

        # An entry with the same address makes the copy unnecessary, so nothing is missing.
        address = address_of(service.others[prepared.stored.key].instance)
        if address != address_of(prepared.stored.instance):
            why = f"The copy would replace the instance at {address}. Change one of the ids."
            yield SyncStep("skip", prepared.copy, why)


def _apply_recent_writes(service: _ServiceState, now_s: float) -> None:
    """Adjust ``service.copies`` for the writes that the target registry does not show yet."""
    for key, written in list(service.written.items()):
        present = service.copies.get(key)
        stuck_copy_has_changed = written.stuck is not None and written.stuck != present

        if present == written.entry or key in service.others:
            # The write has taken effect, or another instance now uses the key.
            del service.written[key]
            service.lost.pop(key, None)
        elif written.until_s <= now_s or stuck_copy_has_changed:
            # Stop waiting, so that the next comparison repeats the write.
            del service.written[key]
            service.lost[key] = 0 if written.refusal else service.lost.get(key, 0) + 1
        elif written.refusal:
            continue
        elif written.entry is None:
            del service.copies[key]
        else:
            service.copies[key] = written.entry


def _wanted(service: _ServiceState) -> dict[str, tuple[BackendEntry, BackendEntry]]:
    """Return the synced instances that the target registry should contain, by key.

    Each value is a pair of the entry as the target would report it and the entry to write.
    """
    if not service.prepared:
        return {}

    # If several syncs form a ring, the same instance can reach the target by two routes. Keep only
    # the entry that passed through fewer registries.
    shortest = _shortest_routes(service.others.values())

    wanted: dict[str, tuple[BackendEntry, BackendEntry]] = {}
    for prepared in service.prepared.values():
        stored = prepared.stored
        copy = prepared.copy
        if stored is None or stored.key in service.others:
            continue

        if shortest:
            route = _route_of(copy)
            other_route = shortest.get(_origin_of(copy))
            if other_route is not None and other_route < route:
                continue

        # A registry without instance ids can store only one instance per address, so keys can
        # collide. Prefer a healthy instance in that case.
        if stored.key in wanted:
            _, rival = wanted[stored.key]
            if _rank(copy) <= _rank(rival):
                continue
        wanted[stored.key] = stored, copy
    return wanted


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
    return copy.path[0], address_of(copy.instance)


def _route_of(copy: BackendEntry) -> _Route:
    path = copy.path
    return len(path), path


def _rank(copy: BackendEntry) -> tuple[bool, str]:
    """Return a sort key that prefers a usable copy, and breaks ties by key."""
    return copy.is_pickable, copy.key


def _unless_refused(step: SyncStep, service: _ServiceState) -> SyncStep:
    """Return the step, or a substitute if the target has recently rejected the same write."""
    written = service.written.get(step.entry.key)
    if written is None or not written.refusal:
        return step

    was_removal = written.entry is None
    if was_removal:
        return SyncStep("skip", step.entry, written.refusal)

    repeats_rejected_write = step.copy is not None and step.entry == written.entry
    if repeats_rejected_write:
        return _instead_of_rejected(step, service, written.refusal)
    return step


def _instead_of_rejected(step: SyncStep, service: _ServiceState, refusal: str) -> SyncStep:
    """Skip a rejected addition or update, or remove the old copy if it would mislead consumers.

    The old copy misleads them if they call it at an address that they should no longer use.
    """
    present = service.copies.get(step.entry.key)
    if present is not None:
        old_address = _called_at(present)
        if old_address and old_address != _called_at(step.entry):
            return SyncStep("remove", present, f"the update was rejected: {refusal}")
    return SyncStep("skip", step.entry, refusal)


def _unfinished_writes(steps: list[SyncStep], service: _ServiceState) -> dict[str, SyncStep]:
    """Return, by key, the accepted writes that are not visible yet and the steps not skipped."""
    pending = [written.step for written in service.written.values() if not written.refusal]
    return {step.entry.key: step for step in pending + steps if step.action != "skip"}


def _report_lost_writes(writes: dict[str, SyncStep], service: _ServiceState) -> list[SyncStep]:
    """Return a ``skip`` step for each write that repeatedly has no effect.

    The steps only report the problem. The writes themselves are still retried.
    """
    return [
        SyncStep(
            "skip",
            step.entry,
            f"The registry accepts the request to {step.action} the copy, but the request has no "
            f"effect ({step.why}). Check whether an operator has disabled or overridden "
            f"{address_of(step.entry.instance)} there.",
        )
        for key, step in writes.items()
        if service.lost.get(key, 0) >= LOST_WRITES_MIN
    ]


def _called_at(entry: BackendEntry) -> str:
    """Return the address at which consumers call an entry, or "" if they do not call it."""
    return address_of(entry.instance) if entry.is_pickable else ""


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
