"""Ration the last free space of the log while the leader's disk is full.

A disk counts as full when the next log segment cannot be allocated. At that point, up to half of
the current segment is still free. This space is the *reserve*. A write may use it if it passes
three tests:

1. The write is needed to keep the registered instances accurate (see ``essential_writes``).
2. If the write removes an instance from use, enough space is left to register instances again.
   Otherwise, the reserve could end in the middle of a provider's restart, and the provider would
   stay unregistered. Removals therefore stop first, and the remaining instances stay in use.
3. The sender's budget is not used up. Each *tenant* (a group of identities, see ``tenants``) has
   two budgets: one for the writes of its clients, and one for the writes that nodes make about its
   sessions and checks. A budget may spend only half as much as is still free, so it gets at most a
   third of the reserve.

An identity that shares its tenant with others also has budgets of its own. Its spending is added to
the tenant's and thus counts twice, which leaves half of the tenant's part to the other identities.

The accepted writes go through the log as usual, so every API and watch sees them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from waypost._protocol.native import commands
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.essential_writes import (
    EVICTING,
    identity_behind,
    is_essential,
    is_removal,
)
from waypost._server.registry.writes.remote_owner import RemoteOwner
from waypost._server.registry.writes.replica import Item, Proposal, Replica
from waypost._server.tenants import tenant_of

ENTRY_BYTES: Final = 1_536
"""The space that an entry needs in addition to its writes.

The entry, its commit record and the mark of its sync each fill up a sector of 512 bytes.
"""
WRITE_BYTES: Final = 32
"""The space for the sequence number and the headers of one write."""
_REMOVAL_FACTOR: Final = 8
"""A removal requires this many times the spending of its budget to be free.

Removals then end at a ninth of the reserve, which leaves twice as much for registering again.
"""
_REREGISTRATION_BYTES: Final = 256 << 10
"""The space that removals always leave, because a new leader does not know the earlier spending.

A tenant's part of it is enough for about 50 writes.
"""


class _Budget(NamedTuple):
    """The key under which spending is counted."""

    party: str
    """An identity or a tenant."""
    is_from_client: bool
    """True for the writes that the party's clients send, and False for those that nodes make."""


class Reserve:
    """Divides the reserve among tenants, from the time at which the disk became full."""

    def __init__(self, has_room: Callable[[int], bool]) -> None:
        self._has_room = has_room
        """Returns whether the log still has the given number of bytes free."""
        self._spent: Counter[_Budget] = Counter()
        """The bytes that each budget has used since the disk became full."""
        self._charged: Counter[_Budget] = Counter()
        """The part of ``_spent`` that the latest batch has added."""

    def refund(self) -> None:
        """Cancel the charges of the latest batch, because the log has not stored it."""
        self._spent -= self._charged
        self._charged.clear()

    def reject_others(self, replica: Replica) -> None:
        """Fail the writes of the open batch that may not use the reserve, and count the rest."""
        accepted: list[Item] = []
        if replica.has_open_batch:
            self._charged.clear()
        while replica.has_open_batch:  # The owner of a failed write may offer other writes at once.
            accepted += self._select(replica.take_open(), replica.catalog)

        for item in accepted:
            replica.offer(*item)
        replica.mark_admitted()

    def _select(self, batch: Proposal, catalog: Catalog) -> Iterator[Item]:
        """Yield the writes that may use the reserve, and fail the others."""
        items = batch.items
        allowed = [
            self._admit(item, catalog, is_carried_over=number < batch.admitted)
            for number, item in enumerate(items)
        ]

        # The writes that a follower forwarded together get one response, so they fail together.
        failing: set[RemoteOwner] = set()
        for item, is_allowed in zip(items, allowed, strict=True):
            _, _, owner, _, _, _ = item
            if not is_allowed and isinstance(owner, RemoteOwner):
                failing.add(owner)

        for item, is_allowed in zip(items, allowed, strict=True):
            _, _, owner, request_id, _, _ = item
            fails_with_others = isinstance(owner, RemoteOwner) and owner in failing
            if is_allowed and not fails_with_others:
                yield item
            else:
                owner.failed(request_id, refusal(None, is_writable=False, is_in_doubt=False))

    def _admit(self, item: Item, catalog: Catalog, *, is_carried_over: bool) -> bool:
        """Charge a write to its budget and return True, unless the write is not allowed.

        A write is *carried over* if it was accepted for the previous log entry but did not fit into
        it. Such a write has already been charged for its own size.
        """
        encoded, write, _, _, origin, protocol = item
        if not all(map(is_essential, write)):
            return False

        first = write[0] if write else None
        identity = identity_behind(first, catalog)
        may_remove = is_carried_over or self._has_room_to_reregister(identity)
        if not may_remove and is_removal(write, catalog):
            return False
        if not identity and isinstance(first, EVICTING):
            return True  # The node removes something without an owner, so no budget applies.

        is_from_client = bool(protocol) or isinstance(first, commands.ActFor)
        client = origin.client if origin else ""
        size = len(encoded) + len(protocol) + len(client) + WRITE_BYTES
        budgets = [_Budget(identity, is_from_client), _Budget(tenant_of(identity), is_from_client)]
        return self._charge(budgets, size, is_carried_over=is_carried_over)

    def _charge(self, budgets: Sequence[_Budget], size: int, *, is_carried_over: bool) -> bool:
        """Charge a write of ``size`` bytes to the budgets, or return False if there is no room."""
        # Compute the spending of each budget with this write, but do not store it yet.
        spent: dict[_Budget, int] = {}
        for budget in budgets:
            spent[budget] = self._spent[budget]
            if budget not in self._charged:  # Each budget pays once for the entry's overhead.
                spent[budget] += ENTRY_BYTES
            if not is_carried_over:
                spent[budget] += size

        if is_carried_over:
            # The budget has allowed this write, but other writes may have used the space since.
            needed = size + ENTRY_BYTES
        else:
            needed = 2 * sum(spent.values())  # A budget may spend half as much as is still free.
        if not self._has_room(needed):
            return False

        for budget, total in spent.items():
            self._charged[budget] += total - self._spent[budget]
            self._spent[budget] = total
        return True

    def _has_room_to_reregister(self, identity: str) -> bool:
        """Return True if an identity could still register instances again after removing them."""
        # That may need both budgets: the client registers, and a node reports the health check.
        parties = {identity, tenant_of(identity)}
        by_clients = sum(self._spent[_Budget(party, is_from_client=True)] for party in parties)
        by_nodes = sum(self._spent[_Budget(party, is_from_client=False)] for party in parties)
        spent = max(by_clients, by_nodes)
        return self._has_room(_REMOVAL_FACTOR * spent + _REREGISTRATION_BYTES)
