"""Evict the suspect instances that should no longer be kept. This code runs on the leader.

Each pass collects the inputs of the table in ``catalog.eviction`` for every suspect instance, and
proposes the evictions. Two of the inputs take work:

- The ``Census`` of the service, which counts its instances.
- Whether another provider has registered the same address since, so that calls would reach the
  wrong program. ``AddressReuse`` searches the history for that, so registering has no extra cost.

A pass may take several ticks. Its steps are generators that yield the number of bytes that they
have read, so that ``tick`` can pause the pass.

All times are cluster times. ``serving_since_ms`` is when this node started or regained its quorum.
"""

from collections.abc import Callable, Generator, Iterator
from itertools import batched
from typing import Final, NamedTuple

from waypost._base.protocol.access.trust_rules import rule_name_of
from waypost._base.protocol.native.commands import Sweep
from waypost._server.catalog.eviction import Case, Census, decide
from waypost._server.catalog.history import History
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost.model import NO_PORT, InstanceId, InstanceKey, Record, Revision, ServiceName, Silence

# The time within which all nodes begin their leases again after an outage.
_RETURN_MS: Final = 2_000

_Address = tuple[str, int]

# The time between two passes. It is short, because calls to a suspect instance may reach another
# program that now has its address.
_INTERVAL_MS: Final = 200

# The longer pause after a pass that has proposed evictions, so that they can be committed.
_RETRY_MS: Final = 1_000

# The size of the records that one tick reads, which takes a few milliseconds.
_BYTES_PER_TICK: Final = 64 << 10

# The maximum number of evictions in one command, which keeps log entries small.
_EVICTIONS_PER_WRITE: Final = 256

# How long after a start the node may still restart stored leases, which counts as hearing them.
_INHERITED_HEARD_MS: Final = 3_000


class Sweeper:
    """Proposes the evictions that the table decides."""

    def __init__(self, propose: Callable[[Sweep], None], hold_ms: int) -> None:
        self._propose = propose
        self._hold_ms = hold_ms
        # The running pass, which yields the size of each record that it reads.
        self._pass: Iterator[int] | None = None
        self._due_at_ms = 0  # The cluster time before which no new pass begins.
        self._address_reuse = AddressReuse()
        self._inherited: frozenset[InstanceKey] = frozenset()
        self._inherited_at_ms = 0

    def deny_hold_to_inherited(self, catalog: Catalog, now_ms: int) -> None:
        """Give the present instances no hold time, unless their providers are heard again."""
        self._inherited = frozenset(
            (service, instance_id)
            for service, instances in catalog.services.by_name.items()
            for instance_id in instances
        )
        self._inherited_at_ms = now_ms

    def _hold_ms_of(self, key: InstanceKey, silence: Silence) -> int:
        has_lease = silence.source in ("session", "ttl")
        has_returned = silence.heard_ms > self._inherited_at_ms + _INHERITED_HEARD_MS
        return 0 if key in self._inherited and has_lease and not has_returned else self._hold_ms

    @property
    def is_running(self) -> bool:
        """True if a pass has begun, and needs further ticks."""
        return self._pass is not None

    def stop(self) -> None:
        """Forget the running pass, because this node does not lead, or its catalog was replaced."""
        self._pass = None
        self._due_at_ms = 0
        self._address_reuse.clear()

    def tick(self, catalog: Catalog, now_ms: int, serving_for_ms: int) -> None:
        """Do some of the work. ``serving_for_ms`` is how long the node has had a quorum."""
        if self._pass is None:
            if now_ms < self._due_at_ms:
                return
            self._pass = self._run(catalog, now_ms, serving_for_ms)
            self._due_at_ms = now_ms + _INTERVAL_MS

        size = 0
        for record_size in self._pass:
            size += record_size
            if size >= _BYTES_PER_TICK:
                return
        self._pass = None

    def _run(self, catalog: Catalog, now_ms: int, serving_for_ms: int) -> Iterator[int]:
        """Run one pass, which decides about each suspect instance and proposes the evictions."""
        keys = list(catalog.services.suspects)
        serving_since_ms = now_ms - serving_for_ms
        yield from self._address_reuse.update(catalog, keys, serving_since_ms)

        censuses: dict[ServiceName, Census] = {}
        evictions: list[tuple[ServiceName, InstanceId, Revision, str]] = []
        for key in keys:
            service, instance_id = key
            if service not in censuses:
                censuses[service] = yield from _take_census(catalog, service)

            record = yield from read_record(catalog, key)
            if record is None or record.silence is None:
                continue
            # A restored instance without a session waits for the results of its checks.
            if not record.session and catalog.checks.silence_of(key) is None:
                continue

            silence = record.silence
            silent_for_ms = now_ms - silence.heard_ms
            held_at_ms = last_held_at_ms(record, silence, serving_since_ms)
            case = Case(
                record=record,
                silence=silence,
                service=censuses[service],
                silent_ms=min(silent_for_ms, serving_for_ms),
                hold_ms=self._hold_ms_of(key, silence),
                has_lost_address=self._address_reuse.has_lost_address(record, held_at_ms),
                is_revoked=_is_revoked(catalog, key),
            )
            result = decide(case)
            if result.evicts:
                silent_s = max(0, silent_for_ms) / 1000
                why = f"lease expired: silent for {silent_s:.1f} s. {result.condition}."
                evictions.append((service, instance_id, record.revision, why))

        for batch in batched(evictions, _EVICTIONS_PER_WRITE):
            self._propose(Sweep(batch))
            self._due_at_ms = now_ms + _RETRY_MS
            yield _BYTES_PER_TICK  # This ends the tick, so that each tick proposes one write.


def _take_census(catalog: Catalog, service: ServiceName) -> Generator[int, None, Census]:
    """Count the instances of a service, and yield the size of each record that is read."""
    census = Census(catalog.routing(service))
    for row in catalog.rows(service):
        census.add(unpack(row))
        yield len(row)
    return census


def _is_revoked(catalog: Catalog, key: InstanceKey) -> bool:
    """Return True if a workload has lost its tokens for another reason than their expiry."""
    owner = catalog.owners.owner_of(key)
    identity = catalog.identities.by_name.get(owner)
    if identity is None or not rule_name_of(owner):
        return False
    return not identity.credentials and not identity.expired


class _Registration(NamedTuple):
    at_ms: int
    key: InstanceKey
    session: str


class AddressReuse:
    """The results of the search, which are kept so that each update reads only new history."""

    def __init__(self) -> None:
        # The latest registration at each suspect instance's address, or None if none was found.
        self._latest: dict[_Address, _Registration | None] = {}
        self._searched_until: Revision = 0  # The revision up to which `_latest` covers the history.

    def clear(self) -> None:
        self._latest = {}

    def has_lost_address(self, record: Record, held_at_ms: int) -> bool:
        """Return True if another provider registered the record's address after ``held_at_ms``."""
        registration = self._latest.get((record.instance.host, record.instance.port))
        if registration is None or record.instance.port == NO_PORT:
            return False

        is_same_session = registration.session != "" and registration.session == record.session
        is_own = registration.key == key_of(record) or is_same_session
        return registration.at_ms > max(held_at_ms, 0) and not is_own

    def update(
        self, catalog: Catalog, suspects: list[InstanceKey], serving_since_ms: int
    ) -> Iterator[int]:
        """Search for the addresses of the given suspect instances, and forget all others."""
        latest: dict[_Address, _Registration | None] = {}
        new_held_at_ms: list[int] = []  # One item for each instance with an unsearched address.
        for key in suspects:
            record = yield from read_record(catalog, key)
            if record is None or record.silence is None:
                continue
            address = record.instance.host, record.instance.port
            latest[address] = self._latest.get(address)
            if address not in self._latest:
                new_held_at_ms.append(last_held_at_ms(record, record.silence, serving_since_ms))

        history = catalog.history
        start = self._start_revision(history, new_held_at_ms)
        self._latest = latest
        self._searched_until = history.revision
        if latest:
            yield from self._scan(history, start)

    def _start_revision(self, history: History, new_held_at_ms: list[int]) -> Revision:
        """Return the revision after which the history must be searched.

        The search for the known addresses continues where it ended. For a new address, it goes back
        to the time at which the suspect instance last had that address.
        """
        if not new_held_at_ms:
            return self._searched_until

        start_for_new = history.revision_before(min(new_held_at_ms))
        if not self._latest:
            return start_for_new
        return min(self._searched_until, start_for_new)

    def _scan(self, history: History, start: Revision) -> Iterator[int]:
        """Record the registrations after revision ``start`` at the addresses in ``_latest``."""
        for entry in history.entries(start):
            for _, kind, _, row in entry.changes:
                record = unpack(row)
                address = record.instance.host, record.instance.port
                # An instance that changes its address gets a new incarnation number, and a new
                # number is never lower than the current revision.
                has_moved = kind == "changed" and record.instance.incarnation >= entry.revision
                is_registration = kind == "up" or has_moved
                # Another suspect instance is no proof of a new provider.
                if is_registration and not record.suspect and address in self._latest:
                    registration = _Registration(entry.at_ms, key_of(record), record.session)
                    self._latest[address] = registration
                yield len(row)


def last_held_at_ms(record: Record, silence: Silence, serving_since_ms: int) -> int:
    """Return the last time at which a suspect instance is known to have had its address.

    That is normally the last contact. After an outage, however, all leases begin again although no
    provider has been heard. A contact at about that time is therefore no evidence, and the time at
    which the instance's health last changed (``since_ms``) is used instead.
    """
    if silence.source == "restore":
        return silence.heard_ms  # This is the time of the restore, and does not come from a lease.

    was_lease_restarted = abs(silence.heard_ms - serving_since_ms) < _RETURN_MS
    if was_lease_restarted and record.since_ms < serving_since_ms:
        return min(record.since_ms, silence.heard_ms)
    return silence.heard_ms


def read_record(catalog: Catalog, key: InstanceKey) -> Generator[int, None, Record | None]:
    """Return an instance's record if it still exists, and yield the record's size."""
    name, instance_id = key
    service = catalog.services.by_name.get(name)
    row = None if service is None else service.rows.get(instance_id)
    if row is None:
        return None

    yield len(row)
    return unpack(row)
