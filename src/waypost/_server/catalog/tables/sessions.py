"""Sessions: the client processes that keep instances registered.

They are kept in shards, for two reasons that show at a million of them: a dict that doubles moves
every entry at once, and a snapshot must list what it is about to write before it changes.  Either
would be a pause of tens of milliseconds; in a shard it is a fraction of one.

The shard comes from a checksum of the id, never from ``hash``, which differs between processes.

In the same shards stands which node answers for which session: when a node is lost, its sessions
are found at a cost that grows with their number and not with that of all.
"""

from collections.abc import Iterator
from typing import Any
from zlib import crc32

from msgspec import Struct, structs

from waypost._server.catalog.capture import Capture
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.services import ServiceTable
from waypost.model import Attachment, InstanceId, InstanceKey, Record, ServiceName, SessionId

SHARDS = 256
HELD_ROOM_MIN = 64
_SHARED_MAX = 1_024


class Session(Struct, frozen=True, gc=False):
    """One client process, and the node that answers for its liveness."""

    id: SessionId
    node: str
    attachment: Attachment
    """Which of its connections is current; what names an older one has no effect."""
    ttl_ms: int
    grace_ms: int
    held: list[str]
    """Service and id, in turn, of all that it ever took, and so of all that it holds.

    What it has lost since is still listed, until the list outgrows ``held_room`` and is pruned:
    whoever reads it asks the record.  A removal then costs nothing here, and a session with one
    instance, the usual one, costs 88 bytes instead of a dict's 290.
    """
    held_room: int


class _SharedValues(dict[str | int, Any]):
    """One object for a name or a number that many sessions have."""

    def __missing__(self, value: str | int) -> Any:
        return self.setdefault(value, value) if len(self) < _SHARED_MAX else value


class SessionTable:
    """All open sessions by id, in shards."""

    __slots__ = ("_by_node", "_count", "captures", "shards", "shared")

    def __init__(self) -> None:
        self.shards: list[dict[SessionId, Session]] = [{} for _ in range(SHARDS)]
        self.captures: list[Capture[int, list[Session]]] = []
        self._by_node: dict[str, list[dict[SessionId, None]]] = {}
        self._count = 0
        self.shared = _SharedValues().__getitem__

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Session]:
        for shard in self.shards:
            yield from shard.values()

    def find(self, session_id: SessionId) -> Session | None:
        return self.shards[crc32(session_id.encode()) % SHARDS].get(session_id)

    def put(self, session: Session) -> None:
        """Add a session, or replace the one with its id."""
        number = self._shard_to_change(session.id)
        shard = self.shards[number]
        before = shard.get(session.id)
        shard[session.id] = session
        if before is None:
            self._count += 1
        elif before.node == session.node:
            return
        else:
            del self._by_node[before.node][number][session.id]
        of_node = self._by_node.get(session.node)
        if of_node is None:
            of_node = self._by_node[session.node] = [{} for _ in range(SHARDS)]
        of_node[number][session.id] = None

    def remove(self, session: Session) -> None:
        number = self._shard_to_change(session.id)
        del self.shards[number][session.id]
        del self._by_node[session.node][number][session.id]
        self._count -= 1

    def hold(
        self, session: Session, name: ServiceName, instance_id: InstanceId, services: ServiceTable
    ) -> None:
        """Let a session hold an instance, which is registered with it."""
        session.held.extend((name, instance_id))
        if len(session.held) > session.held_room:
            held = [name for key in _held_rows(session, services) for name in key]
            room = max(HELD_ROOM_MIN, 2 * len(held))
            self.put(structs.replace(session, held=held, held_room=room))

    @property
    def nodes(self) -> list[str]:
        """The nodes that answer for sessions, or did."""
        return list(self._by_node)

    def of_node(self, node: str) -> Iterator[Session]:
        """Go through the sessions for which a node answers.

        A shard is listed when it is reached: sessions may come and go on the way.
        """
        for number, of_node in enumerate(self._by_node.get(node, ())):
            shard = self.shards[number]
            yield from [shard[session_id] for session_id in of_node]

    def _shard_to_change(self, session_id: SessionId) -> int:
        number = shard_of(session_id)
        for capture in self.captures:
            capture.keep(number)
        return number


def shard_of(session_id: SessionId) -> int:
    """Tell the number of the shard in which a session with this id is kept."""
    return crc32(session_id.encode()) % SHARDS


def held_by(session: Session, services: ServiceTable) -> list[Record]:
    """List what a session keeps alive, in no particular order."""
    records = map(unpack, _held_rows(session, services).values())
    return [record for record in records if record.session == session.id]


def _held_rows(session: Session, services: ServiceTable) -> dict[InstanceKey, Row]:
    """The rows of what a session holds, and of what it held that has its id in another field."""
    names, packed_id = iter(session.held), pack(session.id)
    found: dict[InstanceKey, Row] = {}
    for key in zip(names, names, strict=True):
        service = services.by_name.get(key[0])
        row = None if service is None else service.rows.get(key[1])
        if row is not None and packed_id in row:
            found[key] = row
    return found
