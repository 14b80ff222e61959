"""Remember the instances whose leases have expired, which consumers may call as a last resort.

The table also has the instances of an agent whose session has expired. They are still registered,
and are listed until the agent returns.

An instance is forgotten when no consumer has used it for ``wire.EXPIRED_MS``, and as soon as
calling it could be wrong:

- It was drained or deregistered after its lease expired, or the identity that owned it was revoked.
- Its id was registered again.
- Another provider, of any service, has registered its address.

The last two conditions are checked against the history when a consumer sends a request, so
registrations cost nothing extra. The table is not part of snapshots. A node that does not know an
instance simply does not list it.

Only consumers know the instances that a restored or blank registry has lost. The node checks them
for the same conditions, but does not store them, so a consumer cannot add instances for others.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec

from waypost._protocol.trust_rules import rule_name_of
from waypost._protocol.wire import EXPIRED_MAX, EXPIRED_MS, Expired
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.state import Applied, Catalog
from waypost._server.catalog.tables.services import key_of
from waypost._server.runtime.chunking import cooperatively
from waypost._server.tenants import CacheShares
from waypost.model import (
    Change,
    InstanceId,
    InstanceKey,
    Record,
    Revision,
    ServiceName,
    is_resolvable,
)

WITHDRAWN_MAX: Final = 4_096
"""How many withdrawals are remembered. Consumers learn of one within a second, so few suffice."""
BYTES_MAX: Final = 16 << 20
"""The size limit of the table, which is enough for about 20,000 typical instances.

The tenant that uses the most space loses its oldest instances first.
"""
_OVERHEAD_BYTES: Final = 600
"""The estimated memory that an instance uses in addition to its encoded record."""


class _Expired(msgspec.Struct):
    row: Row
    address: tuple[str, int]
    node: str
    session: str
    owner: str
    revision: Revision
    expired_ms: int
    used_ms: int
    """The cluster time of the expiry, or of the last request from a consumer that uses it."""
    checked_ms: int
    """The cluster time from which the history has not been searched for this instance yet."""


class ExpiredInstances:
    """The recently expired instances that may still be running at their addresses."""

    def __init__(self, catalog: Callable[[], Catalog]) -> None:
        self._catalog = catalog
        self._oldest_first: OrderedDict[InstanceKey, _Expired] = OrderedDict()
        self._by_service: dict[ServiceName, dict[InstanceId, _Expired]] = {}
        self._shares = CacheShares[InstanceKey](BYTES_MAX)
        self._checked: Revision = 0
        """The revision up to which the history has been searched."""
        self._checking = asyncio.Lock()
        self._withdrawn: OrderedDict[InstanceKey, int] = OrderedDict()
        """The cluster times at which instances were withdrawn while they were not registered."""
        self._revoked: Revision = 0
        """The revision of the latest revocation."""
        self._now_ms = 0

    def __len__(self) -> int:
        return len(self._oldest_first)

    def applied(self, applied: Applied) -> None:
        """Add the instances that a log entry evicted, and forget those that it withdrew."""
        for record, owner in applied.evicted:
            self._forget(key_of(record))
            if is_resolvable(record):
                self._add(record, owner)
        for key in applied.withdrawn:
            self._forget(key)
            self._withdrawn[key] = self._catalog().now_ms
            self._withdrawn.move_to_end(key)
            if len(self._withdrawn) > WITHDRAWN_MAX:
                self._withdrawn.popitem(last=False)
        if applied.has_revocation:
            self._revoked = self._catalog().revision
        if applied.has_new_access:
            table = self._catalog().identities
            for key, expired in list(self._oldest_first.items()):
                is_untrusted = (rule := rule_name_of(expired.owner)) and rule not in table.rules
                if is_untrusted or (expired.owner and expired.owner not in table.by_name):
                    self._forget(key)

    def forget_old(self, now_ms: int) -> None:
        """Forget the instances whose time is up at a given cluster time."""
        self._now_ms = now_ms
        while self._withdrawn and now_ms >= next(iter(self._withdrawn.values())) + EXPIRED_MS:
            self._withdrawn.popitem(last=False)
        while self._oldest_first:
            key, oldest = next(iter(self._oldest_first.items()))
            if now_ms < oldest.used_ms + EXPIRED_MS:
                return
            self._forget(key)

    def clear(self) -> None:
        """Forget all instances, because a snapshot has replaced entries that may concern them."""
        for key in list(self._oldest_first):
            self._forget(key)

    async def of(self, service: ServiceName) -> tuple[Revision, list[Record]]:
        """Return a recent revision, and the expired instances of a service at that revision."""
        if service not in self._by_service:
            return self._catalog().revision, []
        async with self._checking:
            revision = self._catalog().revision
            if self._checked < self._catalog().history.revision:
                await self._search_history()
                self._checked = revision
        listed = self._by_service.get(service, {}).values()
        return revision, [unpack(each.row) for each in listed if each.revision <= revision]

    async def for_consumer(self, request: Expired) -> tuple[Revision, list[Record]]:
        """Retain the instances that a consumer uses, and return those that it may call."""
        for instance_id in request.in_use[:EXPIRED_MAX]:
            if (
                expired := self._oldest_first.get(key := (request.service, instance_id))
            ) is not None:
                expired.used_ms = max(expired.used_ms, self._now_ms)
                self._oldest_first.move_to_end(key)
        revision, records = await self.of(request.service)
        lost = [each for each in request.lost[:EXPIRED_MAX] if key_of(each)[0] == request.service]
        # The owner of a lost instance is unknown, so any revocation may concern it.
        if lost and self._revoked <= request.since:
            records += await self._without_withdrawn(lost, request.since)
        return revision, records

    async def _without_withdrawn(self, lost: list[Record], since: Revision) -> list[Record]:
        """Return the lost instances that were not withdrawn, and whose id and address are free."""
        catalog = self._catalog()
        history = catalog.history
        changes: Iterable[Change] = ()
        if not since or since < history.floor:
            changes = _latest_changes(catalog)
        # The earlier entries come from the backup, so they are older than the consumer's records.
        entries = (each for each in history.entries(since) if each.at_ms >= catalog.restored_ms)
        changes = chain(changes, (change for entry in entries for change in entry.unpacked()))
        keys, addresses = set(map(key_of, lost)), set(map(_address_of, lost))
        async for change in cooperatively(changes):
            keys.discard(key_of(change.record))
            if change.kind != "down" and not change.record.suspect:
                addresses.discard(_address_of(change.record))
        keys = {key for key in keys if key not in self._withdrawn}
        return [each for each in lost if key_of(each) in keys and _address_of(each) in addresses]

    def on_node(self, node: str) -> Iterator[Record]:
        """Yield the expired instances on a node, which is their host if they name none."""
        rows = [each.row for each in self._oldest_first.values() if each.node == node]
        return map(unpack, rows)

    async def _search_history(self) -> None:
        """Forget the instances whose id or address was registered since they were last healthy."""
        catalog = self._catalog()
        history, now_ms, table = catalog.history, catalog.now_ms, self._oldest_first.copy()
        if not table:
            return
        floor_ms = history.floor_ms if history.floor else -1
        since_ms = max(floor_ms + 1, min(each.checked_ms for each in table.values()))
        changes: Iterable[Change] = history.at_or_after(since_ms) or ()
        if any(each.checked_ms <= floor_ms < each.expired_ms for each in table.values()):
            # An address may have been taken while its provider was silent.
            changes = chain(_latest_changes(catalog), changes)
        lost: set[InstanceKey] = set()
        gone: set[InstanceKey] = set()
        at_address: dict[tuple[str, int], list[InstanceKey]] = {}
        async for key, expired in cooperatively(table.items()):
            at_address.setdefault(expired.address, []).append(key)
            if floor_ms >= max(expired.checked_ms, expired.expired_ms):
                lost.add(key)  # The history no longer shows what happened to the instance.
        async for change in cooperatively(changes):
            record, changed = change.record, key_of(change.record)
            if changed in table and change.revision > table[changed].revision:
                # The TTL checks behind a dead agent expire too, which reveals nothing new.
                if (change.kind, record.health) != ("changed", "critical"):
                    gone.add(changed)
            elif change.kind == "up":
                gone.discard(changed)  # Earlier users of the address do not matter.
            if change.kind == "down" or record.suspect:
                continue
            for key in at_address.get(_address_of(record), ()):
                expired = table[key]
                # One process may provide several services at the same address.
                is_sibling = (
                    bool(record.session)
                    and record.session == expired.session
                    and change.revision <= expired.revision
                )
                if key != changed and not is_sibling and change.at_ms >= expired.checked_ms:
                    gone.add(key)
        for key in gone | lost:
            if self._oldest_first.get(key) is table[key]:
                self._forget(key)
        for expired in table.values():
            expired.checked_ms = now_ms

    def _add(self, record: Record, owner: str) -> None:
        catalog, instance = self._catalog(), record.instance
        expired = _Expired(
            row=pack(record),
            address=_address_of(record),
            node=instance.node or instance.host,
            session=record.session,
            owner=owner,
            revision=catalog.revision,
            expired_ms=catalog.now_ms,
            used_ms=catalog.now_ms,
            checked_ms=record.since_ms,
        )
        of_service = self._by_service.setdefault(instance.service, {})
        of_service[instance.id] = self._oldest_first[key_of(record)] = expired
        self._shares.put(owner, key_of(record), _OVERHEAD_BYTES + len(expired.row))
        if len(of_service) > EXPIRED_MAX:
            self._forget((instance.service, next(iter(of_service))))
        while self._shares.sizes.total > BYTES_MAX:
            self._forget(self._shares.next_to_evict())

    def _forget(self, key: InstanceKey) -> None:
        expired = self._oldest_first.pop(key, None)
        if expired is not None:
            self._shares.remove(expired.owner, key)
            del self._by_service[key[0]][key[1]]
            if not self._by_service[key[0]]:
                del self._by_service[key[0]]


def _address_of(record: Record) -> tuple[str, int]:
    return record.instance.host, record.instance.port


def _latest_changes(catalog: Catalog) -> Iterator[Change]:
    """Yield the latest change of each registered instance, without using the history."""
    for service in list(catalog.services.by_name):
        for record in catalog.records(service):
            yield Change(record.revision, "changed", record, record.since_ms)
