"""Evict the silent instances that should no longer be kept. This code runs on the leader.

An instance is *silent* when the registry no longer hears from its provider. The decision table in
``catalog.eviction`` says whether to keep it. A *pass* collects the inputs of that table for every
silent instance, and proposes the evictions. Two of the inputs take work:

- The *census* of the service, which counts its instances.
- Whether another provider has registered the same address since (see ``address_reuse``).

A pass may take several ticks. Its steps are generators that yield the number of bytes that they
have read, so that ``tick`` can pause the pass.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Final

from waypost._protocol.access.trust_rules import rule_name_of
from waypost._protocol.native.commands import Sweep
from waypost._server.catalog.eviction import Case, Census, decide
from waypost._server.catalog.rows import unpack
from waypost._server.catalog.state import Catalog
from waypost._server.registry.sessions.address_reuse import (
    AddressReuse,
    last_held_at_ms,
    read_record,
)
from waypost.model import InstanceId, InstanceKey, Revision, ServiceName, Silence

_INTERVAL_MS: Final = 200
"""The time between two passes.

It is short, because calls to a silent instance may reach another program that now has its address.
"""
_RETRY_MS: Final = 1_000
"""The longer pause after a pass that has proposed evictions, so that they can be committed."""
_BYTES_PER_TICK: Final = 64 << 10
"""The size of the records that one tick reads, which takes a few milliseconds."""
_EVICTIONS_PER_WRITE: Final = 256
"""The maximum number of evictions in one command, which keeps log entries small."""
_INHERITED_HEARD_MS: Final = 3_000
"""How long after a start the node may still restart stored leases, which counts as hearing them."""


class Sweeper:
    """Proposes the evictions that the table decides."""

    def __init__(self, propose: Callable[[Sweep], None], hold_ms: int) -> None:
        self._propose = propose
        self._hold_ms = hold_ms
        self._pass: Iterator[int] | None = None
        """The running pass, which yields the size of each record that it reads."""
        self._due_at_ms = 0
        """The cluster time before which no new pass begins."""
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
        """Run one pass, which decides about each silent instance and proposes the evictions."""
        keys = list(catalog.services.silent)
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

        for start in range(0, len(evictions), _EVICTIONS_PER_WRITE):
            self._propose(Sweep(tuple(evictions[start : start + _EVICTIONS_PER_WRITE])))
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
