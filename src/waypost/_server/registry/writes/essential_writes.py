"""Classify writes for a leader whose disk is full (see ``full_disk``).

Such a leader has only a small reserve of log space. It accepts only *essential* writes, which keep
the registered instances and the access to them accurate. A *removal* is an essential write that may
stop an instance from receiving calls. Removals are the first to be refused as the space runs out.
"""

from collections.abc import Sequence
from typing import Final

from waypost._protocol.native import commands
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import SESSION
from waypost._server.catalog.tables.sessions import held_by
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
# The commands with which a node removes what has expired.
EVICTING: Final = (
    commands.Expire,
    commands.ExpireCredentials,
    commands.ReapCheck,
    commands.RemoveMachine,
    commands.Suspect,
    commands.Sweep,
)
# The health states in which an instance receives calls.
_USABLE: Final = ("passing", "warning")


def is_essential(command: commands.Command) -> bool:
    """Return True if a command may use the reserve. A transaction may if it touches no keys."""
    if isinstance(command, commands.Transact):
        return not any(
            isinstance(operation, commands.KeyOperation) for operation in command.operations
        )
    return isinstance(command, _ESSENTIAL)


def is_removal(write: Sequence[commands.Command], catalog: Catalog) -> bool:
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
        # Deregistering a drained instance is no removal, so it is accepted for longer. If it were
        # refused, the instance's next registration would stay drained.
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


def identity_behind(command: commands.Command | None, catalog: Catalog) -> str:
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
