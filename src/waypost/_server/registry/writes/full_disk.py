"""Choose the writes that a leader with a full disk still accepts.

A disk counts as full when the next log segment cannot be allocated. At that point, up to half of
the current segment is still free. This reserve is spent only on writes that keep the registered
instances accurate, so that consumers do not keep calling a provider that has crashed or left. These
writes go through the log as usual, so every API and every watch sees them.
"""

from typing import Final

from waypost._protocol import commands
from waypost._server.catalog.state import Catalog
from waypost._server.registry.writes.errors import refusal
from waypost._server.registry.writes.forwarding import RemoteOwner
from waypost._server.registry.writes.replica import Replica

_ESSENTIAL: Final = (
    commands.ActFor,
    commands.CloseLockSession,
    commands.Deregister,
    commands.Detach,
    commands.DropNode,
    commands.Expire,
    commands.ExpireCredentials,
    commands.ReapCheck,
    commands.ReportCheck,
    commands.ReportSilence,
    commands.RevokeIdentity,
    commands.SetHealth,
    commands.Suspect,
    commands.Sweep,
)


def reject_unless_essential(replica: Replica) -> None:
    """Fail the writes of the open batch that may not use the log's reserve."""
    items = replica.take_open().items
    allowed = [_is_essential(part, replica.catalog) for part, *_ in items]
    # The writes that a follower forwarded together get one response, so they fail together.
    failing = {
        owner
        for (_, _, owner, *_), is_allowed in zip(items, allowed, strict=True)
        if not is_allowed and isinstance(owner, RemoteOwner)
    }
    for item, is_allowed in zip(items, allowed, strict=True):
        _, _, owner, request_id, _, _ = item
        if is_allowed and not (isinstance(owner, RemoteOwner) and owner in failing):
            replica.offer(*item)
        else:
            owner.failed(request_id, refusal(None, is_writable=False, is_in_doubt=False))


def _is_essential(part: bytes, catalog: Catalog) -> bool:
    # A provider that reconnects must be able to resume its session, or it would expire.
    return all(
        isinstance(command, _ESSENTIAL)
        or (isinstance(command, commands.Attach) and bool(catalog.sessions.find(command.session)))
        for command in commands.commands_of(part)
    )
