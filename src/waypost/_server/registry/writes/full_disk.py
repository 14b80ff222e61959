"""Choose the writes that a leader with a full disk still accepts.

A disk counts as full when the next log segment cannot be allocated. At that point, up to half of
the current segment is still free. This reserve is spent only on writes that keep the registered
instances accurate. These writes go through the log as usual, so every API and watch sees them.

The reserve must not end between the removal of a restarting provider and its return. Removals
therefore stop first, and the instances that are registered last stay in use, like a fixed list.

Many of these writes can be repeated at will, so each tenant has two budgets: one for the writes of
its clients, and one for the writes that nodes make about its sessions and checks. A budget may
spend only half as much as is still free, so it gets at most a third of the reserve. This is a
stricter form of the rule in ``tenants``. A subject's spending counts twice, so that it leaves half
of its tenant's part to the other subjects.

A *removal* is a write that may end the use of an instance, and a *return* is the writes that make
it usable again. A *subject* is an identity that shares its tenant with others (see ``tenants``). A
write is *carried over* if it was accepted for the previous entry but did not fit into it.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from waypost._protocol.native import commands
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.catalog.tables.sessions import held_by
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.forwarding import RemoteOwner
from waypost._server.registry.writes.replica import Item, Proposal, Replica
from waypost._server.tenants import tenant_of
from waypost.model import is_resolvable

_REMOVING: Final = (
    commands.Deregister,
    commands.Detach,
    commands.DropNode,
    commands.Expire,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.Suspect,
    commands.Sweep,
)
# The commands that may use the reserve.
_ESSENTIAL: Final = (
    *_REMOVING,
    commands.ActFor,
    commands.Attach,
    commands.CloseLockSession,
    commands.DrainHost,
    commands.DropCheck,
    commands.DropTrustRule,
    commands.EndLogin,
    commands.ExpireCredentials,
    commands.LogIn,
    commands.LogOut,
    commands.MarkRestored,
    commands.Override,
    commands.PurgeRevoked,
    commands.PutCheck,
    commands.PutNode,
    commands.Register,
    commands.RegisterChecked,
    commands.ReportCheck,
    commands.RevokeIdentity,
    commands.SetMutualTls,
    commands.SetHealth,
)
# The commands with which a node removes what has expired. They are not charged to any budget if
# their subject has no owner.
_EVICTING: Final = (
    commands.Expire,
    commands.ExpireCredentials,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.Suspect,
    commands.Sweep,
)
_USABLE: Final = ("passing", "warning")
ENTRY_BYTES: Final = 1_536
"""The space that an entry needs in addition to its writes.

The entry, its commit record and the mark of its sync each fill up a sector of 512 bytes.
"""
WRITE_BYTES: Final = 32
"""The space for the sequence number and the headers of one write."""
_REMOVAL_FACTOR: Final = 8
"""A removal requires this many times the spending of its budget to be free.

Removals then end at a ninth of the reserve, which leaves twice as much for the returns.
"""
_RETURNS_BYTES: Final = 256 << 10
"""The space that removals always leave, because a new leader does not know the earlier spending.

A tenant's part of it is enough for about 50 writes.
"""

_Budget = tuple[str, bool]
"""An identity or a tenant, and whether its clients sent the write rather than a node."""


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

        The budgets in ``_charged`` have already been charged for the overhead of this entry. A
        write that did not fit in the previous entry has already been charged for its own size.
        """
        part, write, _, _, origin, protocol = item
        if not all(map(_is_essential, write)):
            return False

        first = write[0] if write else None
        identity = _identity_behind(first, catalog)
        may_remove = is_carried_over or self._has_room_for_returns(identity)
        if not may_remove and _is_removal(write, catalog):
            return False
        if not identity and isinstance(first, _EVICTING):
            return True

        is_from_client = bool(protocol) or isinstance(first, commands.ActFor)
        client = origin.client if origin else ""
        size = len(part) + len(protocol) + len(client) + WRITE_BYTES
        budgets = (identity, is_from_client), (tenant_of(identity), is_from_client)
        return self._charge(budgets, size, is_carried_over=is_carried_over)

    def _charge(self, budgets: Sequence[_Budget], size: int, *, is_carried_over: bool) -> bool:
        """Charge a write of ``size`` bytes to the budgets, or return False if there is no room."""
        spent: dict[_Budget, int] = {}
        for budget in budgets:
            spent[budget] = self._spent[budget]
            if budget not in self._charged:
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

    def _has_room_for_returns(self, identity: str) -> bool:
        """Return True if an identity may remove instances, because there is room for returns."""
        # A return may need both budgets: the client registers, and a node reports the check.
        names = {identity, tenant_of(identity)}
        by_clients = sum(self._spent[name, True] for name in names)
        by_nodes = sum(self._spent[name, False] for name in names)
        spent = max(by_clients, by_nodes)
        return self._has_room(_REMOVAL_FACTOR * spent + _RETURNS_BYTES)


def _is_essential(command: commands.Command) -> bool:
    if isinstance(command, commands.Transact):
        return not any(
            isinstance(operation, commands.KeyOperation) for operation in command.operations
        )
    return isinstance(command, _ESSENTIAL)


def _is_removal(write: Sequence[commands.Command], catalog: Catalog) -> bool:
    """Return True if a write may end the use of an instance without registering a replacement."""
    registered: set[str] = set()
    plain_commands: list[commands.Command] = []
    for command in write:
        plain = command.register if isinstance(command, commands.RegisterChecked) else command
        plain_commands.append(plain)
        if isinstance(plain, commands.Register):
            registered.add(plain.instance.service)

    for command in plain_commands:
        is_replaced = getattr(command, "service", "") in registered
        if _ends_use(command, catalog) and not is_replaced:
            return True
    return False


def _ends_use(command: commands.Command | commands.Operation, catalog: Catalog) -> bool:
    """Return True if a command may stop an instance from receiving calls."""
    match command:
        case commands.Register(instance, health=health) if health not in _USABLE:
            return _is_usable(instance.service, instance.id, catalog)
        # A drained instance must be able to leave, or its next registration would stay drained.
        case commands.Deregister():
            return _is_usable(command.service, command.id, catalog)
        case commands.Detach() | commands.Expire():
            session = catalog.sessions.find(command.session)
            if session is None:
                return False
            return any(map(is_resolvable, held_by(session, catalog.services)))
        case commands.SetHealth():
            return command.health not in _USABLE
        case commands.PutCheck() | commands.ReportCheck():
            return command.status == "critical"
        case commands.Override():
            return command.values.enabled is False or command.values.weight == 0
        case commands.Transact():
            return any(_ends_use(operation, catalog) for operation in command.operations)
        case commands.OnNode() | commands.OnService():
            return command.verb == "delete"
        case _:
            return isinstance(command, _REMOVING)


def _is_usable(name: str, instance_id: str, catalog: Catalog) -> bool:
    record = catalog.find(name, instance_id)
    return record is not None and is_resolvable(record)


def _identity_behind(command: commands.Command | None, catalog: Catalog) -> str:
    """Return the identity that sent a write or owns its subject, or "" if there is none."""
    match command:
        case commands.ActFor() | commands.LogIn():
            return command.name
        case commands.Expire() | commands.Suspect():
            return catalog.owners.owner_of((SESSION, command.session))
        case commands.ReportCheck() | commands.ReapCheck():
            return catalog.owners.owner_of((command.service, command.id))
        case _:
            return ""
