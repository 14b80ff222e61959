"""Find out whether another provider has registered the address of a silent instance.

An instance is *silent* when the registry no longer hears from its provider. If its host and port
are registered again after that, calls to the instance would reach the wrong program. This module
searches the catalog's history for such registrations, so that registering has no extra cost.

The generators yield the size of each record that they read, so that the ``sweeper`` can pause them.
All times are cluster times. ``serving_since_ms`` is when this node started or regained its quorum.
"""

from collections.abc import Generator, Iterator
from typing import Final, NamedTuple

from waypost._server.catalog.history import History
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.services import key_of
from waypost.model import NO_PORT, InstanceKey, Record, Revision, Silence

_RETURN_MS: Final = 2_000
"""The time within which all nodes begin their leases again after an outage."""

_Address = tuple[str, int]
"""A host and a port."""


class _Registration(NamedTuple):
    at_ms: int
    key: InstanceKey
    session: str


class AddressReuse:
    """The results of the search, which are kept so that each update reads only new history."""

    def __init__(self) -> None:
        self._latest: dict[_Address, _Registration | None] = {}
        """The latest registration at each silent instance's address, or None if none was found."""
        self._searched_until: Revision = 0
        """The revision up to which ``_latest`` covers the history."""

    def clear(self) -> None:
        """Forget all results."""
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
        self, catalog: Catalog, silent: list[InstanceKey], serving_since_ms: int
    ) -> Iterator[int]:
        """Search for the addresses of the given silent instances, and forget all others."""
        latest: dict[_Address, _Registration | None] = {}
        new_held_at_ms: list[int] = []  # One item for each instance with an unsearched address.
        for key in silent:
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
        to the time at which the silent instance last had that address.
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
                # A suspect instance is silent itself, so it is no proof of a new provider.
                if is_registration and not record.suspect and address in self._latest:
                    registration = _Registration(entry.at_ms, key_of(record), record.session)
                    self._latest[address] = registration
                yield len(row)


def last_held_at_ms(record: Record, silence: Silence, serving_since_ms: int) -> int:
    """Return the last time at which a silent instance is known to have had its address.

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
