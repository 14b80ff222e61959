"""Choose the writes that a leader with a full disk still accepts.

A disk counts as full when the next log segment cannot be allocated. At that point, up to half of
the current segment is still free. This reserve is spent only on writes that keep the registered
instances accurate, so that consumers do not keep calling a provider that has crashed or left. These
writes go through the log as usual, so every API and every watch sees them.

Many of these writes can be repeated at will, so each tenant has two budgets: one for the writes of
its clients, and one for the writes that nodes make about its sessions and checks. A budget may
spend only half as much as is still free, so it gets at most a third of the reserve. This is a
stricter form of the rule in ``tenants``. A subject's spending counts twice, so that it leaves half
of its tenant's part to the other subjects.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from waypost._protocol import commands
from waypost._protocol.health_checks import ALIVE, agent_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.forwarding import RemoteOwner
from waypost._server.registry.writes.replica import Item, Proposal, Replica
from waypost._server.tenants import tenant_of

_ESSENTIAL: Final = (
    commands.ActFor,
    commands.CloseLockSession,
    commands.Deregister,
    commands.Detach,
    commands.DropNode,
    commands.DropTrustRule,
    commands.EndLogin,
    commands.Expire,
    commands.ExpireCredentials,
    commands.LogIn,
    commands.LogOut,
    commands.MarkRestored,
    commands.PurgeRevoked,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.ReportCheck,
    commands.RevokeIdentity,
    commands.SetHealth,
    commands.Suspect,
    commands.Sweep,
)
_EVICTING: Final = (
    commands.Expire,
    commands.ExpireCredentials,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.Suspect,
    commands.Sweep,
)
ENTRY_BYTES: Final = 1_536
"""The space that an entry needs in addition to its writes.

The entry, its commit record and the mark of its sync each fill up a sector of 512 bytes.
"""
WRITE_BYTES: Final = 32
"""The space for the sequence number and the headers of one write."""

_Budget = tuple[str, bool]
"""An identity or a tenant, and whether its clients sent the write rather than a node."""


class Reserve:
    """Divides the reserve among tenants, from the time at which the disk became full."""

    def __init__(self, has_room: Callable[[int], bool]) -> None:
        self._has_room = has_room
        self._spent: Counter[_Budget] = Counter()

    def reject_others(self, replica: Replica) -> None:
        """Fail the writes of the open batch that may not use the reserve, and count the rest."""
        accepted: list[Item] = []
        charged: set[_Budget] = set()
        while replica.has_open_batch:  # The owner of a failed write may offer other writes at once.
            accepted += self._select(replica.take_open(), replica.catalog, charged)
        for item in accepted:
            replica.offer(*item)
        replica.mark_admitted()

    def _select(self, batch: Proposal, catalog: Catalog, charged: set[_Budget]) -> Iterator[Item]:
        """Yield the writes that may use the reserve, and fail the others."""
        items = batch.items
        allowed = [
            self._admit(item, catalog, charged, is_carried_over=number < batch.admitted)
            for number, item in enumerate(items)
        ]
        # The writes that a follower forwarded together get one response, so they fail together.
        failing = {
            owner
            for (_, _, owner, *_), is_allowed in zip(items, allowed, strict=True)
            if not is_allowed and isinstance(owner, RemoteOwner)
        }
        for item, is_allowed in zip(items, allowed, strict=True):
            _, _, owner, request_id, _, _ = item
            if is_allowed and not (isinstance(owner, RemoteOwner) and owner in failing):
                yield item
            else:
                owner.failed(request_id, refusal(None, is_writable=False, is_in_doubt=False))

    def _admit(
        self, item: Item, catalog: Catalog, charged: set[_Budget], *, is_carried_over: bool
    ) -> bool:
        """Charge a write to its budget and return True, unless the write is not allowed.

        The budgets in ``charged`` have already been charged for the overhead of this entry. A
        write that did not fit in the previous entry has already been charged for its own size.
        """
        part, write, _, _, origin, protocol = item
        if not all(_is_essential(command, catalog) for command in write):
            return False
        first = write[0] if write else None
        identity = _identity_behind(first, catalog)
        if not identity and isinstance(first, _EVICTING):
            return True
        is_sent = bool(protocol) or isinstance(first, commands.ActFor)
        size = len(part) + len(protocol) + (len(origin.client) if origin else 0) + WRITE_BYTES
        spent: dict[_Budget, int] = {}
        for budget in ((identity, is_sent), (tenant_of(identity), is_sent)):
            spent[budget] = self._spent[budget] + (0 if budget in charged else ENTRY_BYTES)
            spent[budget] += 0 if is_carried_over else size
        # Other writes may have used the space since this write was accepted.
        if not self._has_room(size + ENTRY_BYTES if is_carried_over else 2 * sum(spent.values())):
            return False
        for budget, total in spent.items():
            self._spent[budget] = total
        charged.update(spent)
        return True


def _is_essential(command: commands.Command, catalog: Catalog) -> bool:
    # A provider that reconnects or an agent that restarts must resume its session, or it expires.
    match command:
        case commands.Attach():
            return bool(catalog.sessions.find(command.session))
        case commands.PutCheck(node=name, check=check) if check.id == ALIVE:
            return agent_session(catalog.checks.of_node(name)) is not None
        case commands.PutNode(entry) if before := catalog.nodes.entries.get(entry.name):
            return replace(before, id=entry.id, revision=entry.revision) == entry
        case _:
            return isinstance(command, _ESSENTIAL)


def _identity_behind(command: commands.Command | None, catalog: Catalog) -> str:
    """Return the identity that sent a write or owns its subject, or "" if there is none."""
    match command:
        case commands.ActFor():
            return command.name
        case commands.Expire() | commands.Suspect():
            return catalog.owners.owner_of((SESSION, command.session))
        case commands.ReportCheck() | commands.ReapCheck():
            return catalog.owners.owner_of((command.service, command.id))
        case _:
            return ""
