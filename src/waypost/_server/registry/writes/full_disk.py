"""Ration the last free space of the log while the leader's disk is full.

A disk counts as full when the next log segment cannot be allocated. At that point, up to half of
the current segment is still free, and serves as a reserve. A write may use the reserve if it passes
three tests:

1. The write keeps the registered instances or the access to them accurate.
2. If it may stop an instance from receiving calls, ``free >= 8 * spent + 256 KiB`` must hold.
   Otherwise, the space could run out in the middle of a provider's restart, after the old instance
   was removed and before the new one is registered.
3. ``free >= 2 * spent`` must hold, where ``spent`` includes the write itself. Otherwise, one sender
   could use up the reserve, and nobody else could register or log in.

``free`` is what is left of the reserve, and ``spent`` is what the sender has used since the disk
became full. For example, take a reserve of 9 MiB and a single sender. It can remove instances until
it has spent almost 1 MiB (8 MiB are free), and its other writes stop at 3 MiB (6 MiB are free).

``spent`` is the sum of what the sender's identity and its tenant have used. One workload that keeps
restarting is therefore stopped before the others that log in through the same trust rule. An
identity that is its own tenant is charged only once.

The accepted writes go through the log as usual, so every API and watch sees them.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from waypost._base.protocol.native import commands
from waypost._base.protocol.native.commands import ActFor, Command, Origin
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.catalog.tables.sessions import held_by
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.forwarding import RemoteReceiver
from waypost._server.registry.writes.replica import OutcomeReceiver, Proposal, Replica
from waypost._server.tenants import tenant_of
from waypost.model import is_resolvable

# The commands that remove instances from use. ``_ends_use`` refines this for some of them.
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
# The commands that keep the registered instances or the access to them accurate.
_ALLOWED: Final = (
    *_REMOVING,
    commands.ActFor,
    commands.AllOrNothing,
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
# The commands with which a node removes what has expired.
_EVICTING: Final = (
    commands.Expire,
    commands.ExpireCredentials,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.Suspect,
    commands.Sweep,
)
# The health states in which an instance receives calls.
_USABLE: Final = ("passing", "warning")

# The space that an entry needs in addition to its writes. The entry, its commit record and the mark
# of its sync each fill up a sector of 512 bytes.
ENTRY_BYTES: Final = 1_536

_WRITE_BYTES: Final = 32  # The space for the sequence number and the headers of one write.

# A write requires `free >= 2 * spent`, so one tenant cannot use up the space of the others.
_WRITE_FACTOR: Final = 2

# Removing an instance requires `free >= 8 * spent`, so it stops well before registering one does.
_REREGISTRATION_FACTOR: Final = 8

# The space that removing an instance always leaves, because a new leader does not know the earlier
# spending. A tenant's part of it is enough for about 50 writes.
_REREGISTRATION_BYTES: Final = 256 << 10


def _may_use_reserve(command: commands.Command) -> bool:
    """Return True if a command may use the reserve. A transaction may if it touches no keys."""
    if isinstance(command, commands.Transact):
        return not any(
            isinstance(operation, commands.KeyOperation) for operation in command.operations
        )
    return isinstance(command, _ALLOWED)


def _ends_use_without_replacement(write: Sequence[commands.Command], catalog: Catalog) -> bool:
    """Return True if a write may end the use of an instance without registering a replacement."""
    registered_services: set[str] = set()
    plain_commands: list[commands.Command] = []  # Each RegisterChecked becomes its Register.
    for command in write:
        plain = command.register if isinstance(command, commands.RegisterChecked) else command
        plain_commands.append(plain)
        if isinstance(plain, commands.Register):
            registered_services.add(plain.instance.service)

    for command in plain_commands:
        is_replaced = getattr(command, "service", "") in registered_services
        if _ends_use(command, catalog) and not is_replaced:
            return True
    return False


def _ends_use(command: commands.Command | commands.Operation, catalog: Catalog) -> bool:
    """Return True if a command may stop an instance from receiving calls."""
    match command:
        case commands.Register(instance, health=health) if health not in _USABLE:
            return _is_usable(instance.service, instance.id, catalog)
        # A drained instance gets no calls, so its deregistration is accepted for longer. If it
        # were refused, the instance's next registration would stay drained.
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
    """Return the identity that a write is charged to, or "" if there is none.

    ``command`` is the write's first command. It names the sender of a client's write. For a node's
    write, it names a session or an instance, whose owner is charged.
    """
    match command:
        case commands.ActFor() | commands.LogIn():
            return command.name
        case commands.Expire() | commands.Suspect():
            return catalog.owners.owner_of((SESSION, command.session))
        case commands.ReportCheck() | commands.ReapCheck():
            return catalog.owners.owner_of((command.service, command.id))
        case _:
            return ""


class _Write(NamedTuple):
    """A queued write. This is a ``replica.Item`` with names for its fields."""

    encoded: bytes
    commands: list[Command]
    receiver: OutcomeReceiver
    request_id: int
    origin: Origin | None
    protocol: str  # The client's protocol, or "" if none is recorded.

    @property
    def size(self) -> int:
        """The number of bytes that the write adds to a log entry."""
        client = self.origin.client if self.origin else ""
        return len(self.encoded) + len(self.protocol) + len(client) + _WRITE_BYTES

    @property
    def is_from_client(self) -> bool:
        """Whether a client has sent the write, as opposed to a node."""
        # An authenticated client's write begins with an ``ActFor`` command, which names the sender.
        names_sender = bool(self.commands) and isinstance(self.commands[0], ActFor)
        return self.protocol != "" or names_sender


class _Budget(NamedTuple):
    """The key under which the spending of an identity or a tenant is counted.

    The writes that nodes make about sessions and health checks are counted apart from those that
    clients send. Otherwise, a check that keeps changing would stop its owner from registering.
    """

    identity_or_tenant: str
    is_from_client: bool


def _budgets_of(identity: str, *, is_from_client: bool) -> set[_Budget]:
    """Return the budgets of an identity and of its tenant, or one budget if they are the same."""
    return {_Budget(identity, is_from_client), _Budget(tenant_of(identity), is_from_client)}


class Reserve:
    """Divides the reserve among tenants, from the time at which the disk became full."""

    def __init__(self, has_room: Callable[[int], bool]) -> None:
        # Returns whether the log still has the given number of bytes free.
        self._has_room = has_room

        # The bytes that each budget has used since the disk became full.
        self._spent: Counter[_Budget] = Counter()

        # The part of `_spent` that the latest batch has added.
        self._spent_on_batch: Counter[_Budget] = Counter()

    def refund(self) -> None:
        """Cancel the charges of the latest batch, because the log has not stored it."""
        self._spent -= self._spent_on_batch
        self._spent_on_batch.clear()

    def ration_open_batch(self, replica: Replica) -> None:
        """Reduce the batch that the leader appends next to the writes that may use the reserve.

        These writes are charged to their budgets and put back into the batch. The others fail.
        """
        accepted: list[_Write] = []
        if replica.has_open_batch:
            self._spent_on_batch.clear()
        # The receiver of a failed write may offer other writes at once.
        while replica.has_open_batch:
            accepted += self._select(replica.take_open(), replica.catalog)

        for write in accepted:
            replica.offer(*write)
        replica.mark_admitted()

    def _select(self, batch: Proposal, catalog: Catalog) -> Iterator[_Write]:
        """Yield the writes that may use the reserve, and fail the others."""
        writes = [_Write(*item) for item in batch.items]
        allowed = [
            self._admit(write, catalog, was_admitted=number < batch.admitted)
            for number, write in enumerate(writes)
        ]

        # The writes that a follower forwarded together share one ``RemoteReceiver``. They get one
        # response, so they fail together.
        failing: set[RemoteReceiver] = set()
        for write, is_allowed in zip(writes, allowed, strict=True):
            if not is_allowed and isinstance(write.receiver, RemoteReceiver):
                failing.add(write.receiver)

        for write, is_allowed in zip(writes, allowed, strict=True):
            fails_with_others = (
                isinstance(write.receiver, RemoteReceiver) and write.receiver in failing
            )
            if is_allowed and not fails_with_others:
                yield write
            else:
                error = refusal(None, is_writable=False, is_in_doubt=False)
                write.receiver.failed(write.request_id, error)

    def _admit(self, write: _Write, catalog: Catalog, *, was_admitted: bool) -> bool:
        """Charge a write to its budgets and return True, unless the write is not allowed.

        ``was_admitted`` is True if the write was accepted for the previous log entry but did not
        fit into it. Such a write has already passed the tests on its sender's spending.
        """
        if not all(map(_may_use_reserve, write.commands)):
            return False

        first = write.commands[0] if write.commands else None
        identity = _identity_behind(first, catalog)
        may_remove = was_admitted or self._has_room_to_reregister(identity)
        if not may_remove and _ends_use_without_replacement(write.commands, catalog):
            return False
        if not identity and isinstance(first, _EVICTING):
            return True  # The node removes something without an owner, so no budget applies.

        budgets = _budgets_of(identity, is_from_client=write.is_from_client)
        if was_admitted:
            return self._charge_again(budgets, write.size)
        return self._charge_new(budgets, write.size)

    def _charge_new(self, budgets: set[_Budget], size: int) -> bool:
        """Charge a write of ``size`` bytes, or return False if its sender has spent too much."""
        costs = {budget: size + self._unpaid_overhead(budget) for budget in budgets}
        spent = self._total_spent(budgets) + sum(costs.values())
        if not self._has_room(_WRITE_FACTOR * spent):
            return False

        for budget, cost in costs.items():
            self._spend(budget, cost)
        return True

    def _charge_again(self, budgets: set[_Budget], size: int) -> bool:
        """Charge only the new entry's overhead, because the write's own size is already paid.

        Return False if other writes have used up the space since the write was accepted.
        """
        if not self._has_room(size + ENTRY_BYTES):
            return False

        for budget in budgets:
            self._spend(budget, self._unpaid_overhead(budget))
        return True

    def _unpaid_overhead(self, budget: _Budget) -> int:
        """Return the entry's overhead for a budget's first write in the batch, and 0 after that."""
        return 0 if budget in self._spent_on_batch else ENTRY_BYTES

    def _spend(self, budget: _Budget, cost: int) -> None:
        self._spent[budget] += cost
        self._spent_on_batch[budget] += cost

    def _total_spent(self, budgets: set[_Budget]) -> int:
        return sum(self._spent[budget] for budget in budgets)

    def _has_room_to_reregister(self, identity: str) -> bool:
        """Return True if an identity could still register instances again after removing them."""
        # That needs both kinds of budget: the client registers, and a node reports the check.
        by_clients = self._total_spent(_budgets_of(identity, is_from_client=True))
        by_nodes = self._total_spent(_budgets_of(identity, is_from_client=False))
        spent = max(by_clients, by_nodes)
        return self._has_room(_REREGISTRATION_FACTOR * spent + _REREGISTRATION_BYTES)
