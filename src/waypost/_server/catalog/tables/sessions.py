"""The table of client sessions, which keep instances registered.

The table is sharded to avoid two pauses that become noticeable at a million sessions. A dict moves
all of its entries when it grows, and a snapshot must copy the list of sessions before that list
changes. Either takes tens of milliseconds for the whole table, but less than a millisecond for one
shard.

The shard is chosen by a checksum of the session id, because ``hash`` differs between processes. An
index by node uses the same shards, so the sessions of a failed node can be found without scanning
all sessions.
"""

from collections.abc import Iterator
from itertools import chain
from typing import Any
from zlib import crc32

from msgspec import Struct, structs

from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.copy_on_write import Capture
from waypost._server.catalog.tables.services import ServiceTable
from waypost.model import Attachment, InstanceId, InstanceKey, Record, ServiceName, SessionId

# The id prefix of sessions that are kept alive by renewals instead of a connection. Such a session
# becomes suspect if it is not renewed within its grace period, provided that the grace period is
# shorter than the lease.
LEASE_PREFIX = "lease:"

# The number of shards in the session table. With a million sessions, each shard holds about 4,000
# sessions.
SHARDS = 256

# The length that `Session.held` must exceed before its stale entries are removed. Sessions with
# only a few instances rarely reach it, so they avoid the cost of pruning.
HELD_ROOM_MIN = 64

# The maximum number of node names and durations to intern. Clients choose these values, so the
# cache could otherwise grow without limit.
_SHARED_MAX = 1_024


class Session(Struct, frozen=True, gc=False):
    """The session of one client process, including the name of the node that monitors it."""

    id: SessionId
    node: str

    # A number that identifies the session's current connection. Commands that refer to an earlier
    # connection are ignored.
    attachment: Attachment

    ttl_ms: int
    grace_ms: int

    # The session's instances, as alternating service names and instance ids. Entries may be stale,
    # so readers must check each instance's record. They are pruned only when the list grows longer
    # than `held_room`, so removing an instance costs nothing here. A list is also compact: for one
    # instance it needs 88 bytes, while a dict needs 290.
    held: list[str]

    held_room: int  # The length of `held` above which its stale entries are pruned.


class _SharedValues(dict[str | int, Any]):
    """Interns the node names and durations that many sessions have in common."""

    def __missing__(self, value: str | int) -> Any:
        return self.setdefault(value, value) if len(self) < _SHARED_MAX else value


class SessionTable:
    __slots__ = ("_by_node", "_count", "captures", "shards", "shared")

    def __init__(self) -> None:
        self.shards: list[dict[SessionId, Session]] = [{} for _ in range(SHARDS)]
        self.captures: list[Capture[int, list[Session]]] = []

        # For each node, the ids of its sessions in each shard.
        self._by_node: dict[str, list[dict[SessionId, None]]] = {}

        self._count = 0

        # Returns an equal node name or duration that sessions can share.
        self.shared = _SharedValues().__getitem__

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Session]:
        for shard in self.shards:
            yield from shard.values()

    def overlaid(self) -> SessionTable:
        """Return a view of the table for a dry run, which can attach sessions and use them."""
        return _SessionOverlay(self)

    def find(self, session_id: SessionId) -> Session | None:
        return self.shards[crc32(session_id.encode()) % SHARDS].get(session_id)

    def put(self, session: Session) -> None:
        """Add a session, replacing any session with the same id."""
        number = self._shard_to_change(session.id)
        shard = self.shards[number]
        before = shard.get(session.id)
        shard[session.id] = session

        # Update the count and the index by node.
        if before is None:
            self._count += 1
        elif before.node == session.node:
            return
        else:
            del self._by_node[before.node][number][session.id]

        of_node = self._by_node.get(session.node)
        if of_node is None:
            of_node = [dict[SessionId, None]() for _ in range(SHARDS)]
            self._by_node[session.node] = of_node
        of_node[number][session.id] = None

    def remove(self, session: Session) -> None:
        number = self._shard_to_change(session.id)
        del self.shards[number][session.id]
        del self._by_node[session.node][number][session.id]
        self._count -= 1

    def hold(
        self, session: Session, name: ServiceName, instance_id: InstanceId, services: ServiceTable
    ) -> None:
        """Record that an instance is registered with a session."""
        session.held.extend((name, instance_id))
        if len(session.held) > session.held_room:
            # Rebuild the flat list from the (service, id) keys that are still current.
            held = list(chain.from_iterable(_held_rows(session, services)))
            room = max(HELD_ROOM_MIN, 2 * len(held))
            self.put(structs.replace(session, held=held, held_room=room))

    @property
    def nodes(self) -> list[str]:
        """The nodes that currently have sessions or had them in the past."""
        return list(self._by_node)

    def count_of_node(self, node: str) -> int:
        return sum(map(len, self._by_node.get(node, ())))

    def of_node(self, node: str) -> Iterator[Session]:
        """Yield the sessions that are attached to a node.

        The table may be modified during the iteration, because each shard is copied before its
        sessions are yielded.
        """
        for number, of_node in enumerate(self._by_node.get(node, ())):
            shard = self.shards[number]
            yield from [shard[session_id] for session_id in of_node]

    def _shard_to_change(self, session_id: SessionId) -> int:
        """Return the number of a session's shard, after saving it for any snapshot in progress."""
        number = shard_of(session_id)
        for capture in self.captures:
            capture.keep(number)
        return number


class _SessionOverlay(SessionTable):
    __slots__ = ("_attached", "_under")

    def __init__(self, under: SessionTable) -> None:
        super().__init__()
        self._under = under
        self._attached: dict[SessionId, Session] = {}

    def find(self, session_id: SessionId) -> Session | None:
        return self._attached.get(session_id) or self._under.find(session_id)

    def put(self, session: Session) -> None:
        self._attached[session.id] = session

    def hold(
        self, session: Session, name: ServiceName, instance_id: InstanceId, services: ServiceTable
    ) -> None:
        """Do nothing, because ``session.held`` is shared with the real table."""


def shard_of(session_id: SessionId) -> int:
    return crc32(session_id.encode()) % SHARDS


def held_by(session: Session, services: ServiceTable) -> list[Record]:
    """Return the records that a session keeps alive, in no particular order."""
    records = map(unpack, _held_rows(session, services).values())
    return [record for record in records if record.session == session.id]


def _held_rows(session: Session, services: ServiceTable) -> dict[InstanceKey, Row]:
    """Return the encoded records of a session's instances.

    This function searches the raw bytes for the session id, so the result may include unrelated
    records that contain the id in another field.
    """
    items = iter(session.held)
    packed_id = pack(session.id)
    rows: dict[InstanceKey, Row] = {}
    for name, instance_id in zip(items, items, strict=True):  # Take two items at a time.
        service = services.by_name.get(name)
        row = None if service is None else service.rows.get(instance_id)
        if row is not None and packed_id in row:
            rows[name, instance_id] = row
    return rows
