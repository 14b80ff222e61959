"""Evict the silent instances that should no longer be kept. This code runs on the leader.

An instance is *silent* when the registry no longer hears from its provider. The decision table in
``catalog.eviction`` says whether to keep it. A *pass* collects the inputs of that table for every
silent instance, and proposes the evictions. Two of the inputs take work:

- The *census* of the service, which counts its instances.
- Whether another provider has registered the same address since. The pass searches the history for
  such registrations, so that registering has no extra cost.

A pass may take several ticks. Its steps are generators that yield the number of bytes that they
have read, so that ``tick`` can pause the pass.

``returned_ms`` is the time at which this node started or last regained its quorum.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Final, NamedTuple

from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import Sweep
from waypost._server.catalog.eviction import Case, Census, decide
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost.model import NO_PORT, InstanceId, InstanceKey, Record, Revision, ServiceName, Silence

_INTERVAL_MS: Final = 200
"""The time between two passes. It bounds the calls that reach the new owner of an address."""
_RETRY_MS: Final = 1_000
"""The longer pause after a pass that has proposed evictions, so that they can be committed."""
_RETURN_MS: Final = 2_000
"""The time within which all nodes begin their leases again after an outage."""
_BYTES_PER_TICK: Final = 64 << 10
"""The size of the records that one tick reads, which takes a few milliseconds."""
_EVICTIONS_PER_WRITE: Final = 256
"""The maximum number of evictions in one command, which keeps log entries small."""

_Address = tuple[str, int]
"""A host and a port."""


class _Registration(NamedTuple):
    """The latest registration at an address."""

    at_ms: int
    """The time of the registration, or 0 if the history has shown none at this address."""
    key: InstanceKey
    session: str


class Sweeper:
    """Proposes the evictions that the table decides."""

    def __init__(self, propose: Callable[[Sweep], None], hold_ms: int) -> None:
        self._propose = propose
        self._hold_ms = hold_ms
        self._pass: Iterator[int] | None = None
        """The running pass, which yields the size of each record that it reads."""
        self._due_ms = 0
        """The cluster time before which no new pass begins."""
        self._latest: dict[_Address, _Registration] = {}
        """The latest registration at the address of each silent instance."""
        self._searched: Revision = 0
        """The revision up to which ``_latest`` covers the history."""

    @property
    def is_running(self) -> bool:
        """True if a pass has begun, and needs further ticks."""
        return self._pass is not None

    def stop(self) -> None:
        """Forget the running pass, because this node does not lead, or its catalog was replaced."""
        self._pass = None
        self._due_ms = 0
        self._latest = {}

    def tick(self, catalog: Catalog, now_ms: int, serving_ms: int) -> None:
        """Do some of the work. ``serving_ms`` is the time for which the node has had a quorum."""
        if self._pass is None:
            if now_ms < self._due_ms:
                return
            self._pass = self._run(catalog, now_ms, serving_ms)
            self._due_ms = now_ms + _INTERVAL_MS

        size = 0
        for record_size in self._pass:
            size += record_size
            if size >= _BYTES_PER_TICK:
                return
        self._pass = None

    def _run(self, catalog: Catalog, now_ms: int, serving_ms: int) -> Iterator[int]:
        """Run one pass, which decides about each silent instance and proposes the evictions."""
        keys = list(catalog.services.silent)
        returned_ms = now_ms - serving_ms
        yield from self._search_history(catalog, keys, returned_ms)

        censuses: dict[ServiceName, Census] = {}
        evictions: list[tuple[ServiceName, InstanceId, Revision, str]] = []
        for key in keys:
            service, instance_id = key
            if service not in censuses:
                censuses[service] = yield from _take_census(catalog, service)

            record = yield from _read(catalog, key)
            if record is None or record.silence is None:
                continue
            # A restored instance without a session waits for the results of its checks.
            if not record.session and catalog.checks.silence_of(key) is None:
                continue

            silence = record.silence
            silent_ms = now_ms - silence.heard_ms
            owned_ms = _owned_ms(record, silence, returned_ms)
            case = Case(
                record=record,
                silence=silence,
                service=censuses[service],
                silent_ms=min(silent_ms, serving_ms),
                hold_ms=self._hold_ms,
                has_lost_address=self._has_lost_address(record, owned_ms),
                is_revoked=_is_revoked(catalog, key),
            )
            result = decide(case)
            if result.evicts:
                silent_s = max(0, silent_ms) / 1000
                why = f"lease expired: silent for {silent_s:.1f} s. {result.condition}."
                evictions.append((service, instance_id, record.revision, why))

        for start in range(0, len(evictions), _EVICTIONS_PER_WRITE):
            self._propose(Sweep(tuple(evictions[start : start + _EVICTIONS_PER_WRITE])))
            self._due_ms = now_ms + _RETRY_MS
            yield _BYTES_PER_TICK  # This ends the tick, so that each tick proposes one write.

    def _has_lost_address(self, record: Record, owned_ms: int) -> bool:
        """Return True if another provider registered the record's address after ``owned_ms``."""
        registration = self._latest.get((record.instance.host, record.instance.port))
        if registration is None or record.instance.port == NO_PORT:
            return False

        is_same_session = registration.session != "" and registration.session == record.session
        is_own = registration.key == key_of(record) or is_same_session
        return registration.at_ms > max(owned_ms, 0) and not is_own

    def _search_history(
        self, catalog: Catalog, keys: list[InstanceKey], returned_ms: int
    ) -> Iterator[int]:
        """Update ``_latest`` for the addresses of some silent instances."""
        latest: dict[_Address, _Registration] = {}
        new_since_ms: list[int] = []  # For each new address, the time from which to search.
        for key in keys:
            record = yield from _read(catalog, key)
            if record is not None and record.silence is not None:
                address = record.instance.host, record.instance.port
                if address in self._latest:
                    latest[address] = self._latest[address]
                else:
                    latest[address] = _Registration(at_ms=0, key=key, session="")
                    new_since_ms.append(_owned_ms(record, record.silence, returned_ms))

        # Continue where the last search ended. For an address that is new in ``latest``, go back to
        # the time at which its instance last had it.
        history = catalog.history
        after = self._searched
        if new_since_ms:
            before = history.revision_before(min(new_since_ms))
            after = min(after, before) if self._latest else before

        self._latest = latest
        self._searched = history.revision
        if not latest:
            return

        for entry in history.entries(after):
            for _, kind, _, row in entry.changes:
                other = unpack(row)
                address = other.instance.host, other.instance.port
                # An id that moves to another address gets an incarnation of at least this revision.
                has_moved = kind == "changed" and other.instance.incarnation >= entry.revision
                is_new = kind == "up" or has_moved
                if is_new and not other.suspect and address in latest:
                    latest[address] = _Registration(entry.at_ms, key_of(other), other.session)
                yield len(row)


def _take_census(catalog: Catalog, service: ServiceName) -> Generator[int, None, Census]:
    """Count the instances of a service, and yield the size of each record that is read."""
    census = Census(catalog.routing(service))
    for row in catalog.rows(service):
        census.add(unpack(row))
        yield len(row)
    return census


def _owned_ms(record: Record, silence: Silence, returned_ms: int) -> int:
    """Return the last time at which an instance is known to have had its address.

    That is normally the last contact. However, all leases begin again when the registry returns,
    although no provider has been heard. A contact at about that time is therefore no evidence, and
    the record's own ``since_ms`` is used.
    """
    is_restarted = silence.source != "restore" and abs(silence.heard_ms - returned_ms) < _RETURN_MS
    if is_restarted and record.since_ms < returned_ms:
        return min(record.since_ms, silence.heard_ms)
    return silence.heard_ms


def _read(catalog: Catalog, key: InstanceKey) -> Generator[int, None, Record | None]:
    """Return an instance's record if it still exists, and yield the record's size."""
    name, instance_id = key
    service = catalog.services.by_name.get(name)
    row = None if service is None else service.rows.get(instance_id)
    if row is None:
        return None

    yield len(row)
    return unpack(row)


def _is_revoked(catalog: Catalog, key: InstanceKey) -> bool:
    """Return True if a workload has lost its tokens for another reason than their expiry."""
    owner = catalog.owners.owner_of(key)
    identity = catalog.identities.by_name.get(owner)
    if identity is None or not rule_name_of(owner):
        return False
    return not identity.credentials and not identity.expired
