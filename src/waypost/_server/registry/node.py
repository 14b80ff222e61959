"""One node: the catalog, the log under it, and everything between the two.

A door offers a write with ``offer``.  If this node may append to the log, the write joins the open
batch, which is appended as soon as no earlier batch is on its way to the disk.  Otherwise the write
is forwarded to the leader.  The engine hands back each entry once it is committed.  The replica
then applies the entry and answers its client, the encoded answers of the changed services are
dropped, and the watchers are told.  All of this runs on one event loop; only the disk has a thread
of its own.

Invariant: doors see the catalog between two entries, never in the middle of one.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.sessions import Session
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.registry.auth.audit_log import AuditTrail
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.registry.clients import Clients
from waypost._server.registry.engine import Engine
from waypost._server.registry.freshness import AGE_UNKNOWN_MS, CUT_OFF_MS, Freshness
from waypost._server.registry.load_rounds import LoadRounds
from waypost._server.registry.observers import Observers
from waypost._server.registry.peer_interfaces import PeerNodes
from waypost._server.registry.sessions.leases import OwnedSession, SessionConnection
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.settings import NodeSettings
from waypost._server.registry.ticker import Ticker
from waypost._server.registry.writes.admission import Admission, Kind
from waypost._server.registry.writes.pending import AwaitedWrites
from waypost._server.registry.writes.queue import WriteQueue
from waypost._server.registry.writes.replica import Replica
from waypost._server.transport.fd_limits import Files
from waypost.errors import ReadOnly, Unavailable, WaypostError
from waypost.model import Attachment, Revision


class Startup(NamedTuple):
    """When and how a node started."""

    started_ns: int
    waits_until_secured: bool = False
    """Whether clients must wait until the registry is secured."""
    bootstraps_secured: bool = False
    """Whether the first entry of the log has to secure the registry."""


class Node:
    """One node with its catalog, its sessions and its watches."""

    def __init__(
        self,
        name: str,
        cluster: str,
        catalog: Catalog,
        settings: NodeSettings | None = None,
        *,
        clock: Callable[[], int] = time.monotonic_ns,
        wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000,
        keys: NodeKeys | None = None,
    ) -> None:
        self.name, self.cluster = name, cluster
        self.settings = settings or NodeSettings()
        self.clock = clock
        self.wall_ms = wall_ms
        self.catalog = catalog
        self.replica = Replica(catalog)
        self.observers = Observers(catalog, clock())
        self.load_rounds = LoadRounds()
        self.startup = Startup(clock())
        self.writes = WriteQueue(self.replica, clock, wall_ms, asyncio.get_running_loop())
        self.offer = self.writes.offer
        """Queue a write; see ``WriteQueue.offer``."""
        self.awaited = AwaitedWrites()
        self.freshness = Freshness(name, clock)
        self.clients = Clients(clock())
        self.on_new_access: list[Callable[[], None]] = []
        """Called after each change of an identity, and of whether grants are enforced."""
        self.on_status: list[Callable[[], list[str]]] = []
        """Tell what an operator should do soon."""
        self.peers: PeerNodes | None = None
        """The other nodes of the cluster; None if no node can join this one."""
        self._liveness = Liveness(self)
        self.sessions = self._liveness.sessions
        self.files = Files()
        self.native_addresses: tuple[str, ...] = ()
        """Where clients reach each member of the cluster; empty for a cluster of one."""
        self.admission = Admission()
        self._engine: Engine | None = None
        self._is_leaving = self.is_stopping = False
        self.keys = keys or NodeKeys("", name)
        self.connection_tracker = ConnectionTracker(self, self.settings.limits)
        self.ports: dict[str, int] = {}
        """The ports of the open "http" and "https" listeners, which the status reports."""
        data_dir = self.settings.data_dir
        self.audit_trail = AuditTrail(data_dir, wall_ms) if data_dir else None
        self._failure: WaypostError | None = None
        self.ticker = Ticker(self.tick, lambda late_ns: self._liveness.stalled(late_ns, clock()))
        self.commands_applied = 0
        self.is_expirer = False
        """On etcd, where no node leads: whether this node does the work of a leader."""

    # Start and stop

    def start(
        self, engine: Engine, *, waits_until_secured: bool = False, bootstraps_secured: bool = False
    ) -> None:
        """Start serving on a log, with a full lease for each session of this node."""
        self._engine = engine
        self.startup = Startup(self.startup.started_ns, waits_until_secured, bootstraps_secured)
        self.freshness.start(engine)
        self.changed()
        self._liveness.reconcile(self.clock())
        self.ticker.start()

    def attach_peers(self, peers: PeerNodes) -> None:
        """Connect the node to the rest of its cluster, which needs the node to exist first."""
        self.peers = peers

    def set_expirer(self, is_expirer: bool) -> None:
        """Record the result of the expirer election on etcd."""
        self.is_expirer = is_expirer

    def mark_secured(self) -> None:
        """Admit clients, because the registry is now secured."""
        self.startup = self.startup._replace(waits_until_secured=False)

    def changed(self) -> None:
        """The leader changed: send the waiting writes where they can be taken now."""
        engine = self._engine
        if engine is None:
            return
        self.native_addresses = engine.status.addresses
        if self.writes.changed(engine):
            self._liveness.leads(self.clock())

    async def hand_over(self) -> None:
        """Let another node lead before a planned stop, so that the cluster needs no election.

        From now on, no client is sent to this node.
        """
        self._is_leaving = True
        if self.peers is not None:
            with contextlib.suppress(WaypostError):
                await self.peers.hand_over()

    async def stop(self) -> None:
        """Refuse new requests, finish the writes that were appended, and close the log."""
        self.is_stopping = True
        self.load_rounds.close()
        self.ticker.stop()
        if self._engine is not None:
            self.writes.flush()
            if self.peers is not None:
                await self.peers.close()
            await self._engine.stop()
        if self.audit_trail is not None:
            await asyncio.to_thread(self.audit_trail.close)
        going = Unavailable("the node is stopping: ask another node, or wait until it is back")
        self.writes.refuse_all(going)
        self.freshness.reads.refuse_all(going)

    # The path of a write

    def admit(self, kind: Kind) -> None:
        """Raise an error unless this node can take a request of this kind now."""
        if self.is_stopping:
            raise Unavailable("the node is stopping: ask another node, or wait until it is back")
        if self._failure is not None:
            raise ReadOnly(
                "this node has stopped after a failure, which its log explains, and takes no "
                "writes: restart it; acknowledged writes are kept"
            )
        commands, size = self.writes.waiting()
        self.admission.admit(kind, commands, size)

    def committed(self, index: int, payload: bytes | memoryview, request_id: int) -> None:
        """Apply a committed entry, answer its clients, and tell the watchers."""
        applied = self.replica.committed(index, payload, request_id)
        self.commands_applied += sum(map(len, applied.outcomes))
        self.observers.applied(index, applied, self.catalog)
        self._liveness.applied(applied)
        if applied.attributed and self.audit_trail is not None:
            self.audit_trail.applied(index, applied)
        if applied.has_new_access:
            self._notify_access_change()

    def refused(self, request_id: int, error: WaypostError, *, is_certain: bool = False) -> None:
        """A write or a read failed; unless ``is_certain``, the write may still be applied."""
        if request_id < 0:
            self.freshness.reads.refused(request_id, error)
        else:
            self.writes.refused(request_id, error, is_certain=is_certain)

    def caught_up(self, request_id: int) -> None:
        """Everything that the reads under ``token`` must see has been applied."""
        self.freshness.reads.caught_up(request_id)

    def ended(self, error: WaypostError) -> None:
        """The log failed for good: refuse everything that waits, and everything that comes."""
        self._failure = error
        self.writes.refuse_all(error)
        self.freshness.reads.refuse_all(error)

    def settled(self) -> None:
        """The engine can take the next batch."""
        self.writes.settled()

    def dump(self) -> tuple[int, Iterator[bytes]]:
        """Return the revision and the encoded state, for a snapshot."""
        return self.catalog.revision, dump(self.catalog)

    def load(self, chunks: Iterator[bytes]) -> Catalog:
        """Decode the state of a snapshot; this may run on another thread."""
        return load(chunks)

    def restored(self, catalog: Catalog) -> None:
        """Go on from a snapshot of another node, and bring every watcher up to it."""
        before, self.catalog = self.catalog, catalog
        self.replica.catalog = catalog
        self.observers.restored(before, catalog)
        self._notify_access_change()
        self._liveness.reconcile(self.clock())
        self.settled()

    def _notify_access_change(self) -> None:
        for listener in self.on_new_access:
            listener()

    # Access

    @property
    def fingerprint(self) -> str:
        """By which clients know this registry; empty without a secret to prove it by."""
        return self.keys.fingerprint

    @property
    def certificate(self) -> bytes:
        """The registry's, as PEM; empty without a secret."""
        return b"" if self.keys.present is None else self.keys.present.certificate

    @property
    def operator_keys(self) -> list[bytes]:
        """The keys that tokens of operators are made with; the first is for new ones."""
        return self.keys.operator_keys

    def left_ms(self, until_ms: int) -> int:
        """How long it is until a moment of cluster time, but at least 1; 0 stands for never."""
        return until_ms and max(1, until_ms - self.writes.cluster_ms(self.clock()))

    def tokens_left_ms(self) -> dict[str, int]:
        """How long the last token works, for each identity whose tokens all end."""
        table = self.catalog.identities
        return {
            name: self.left_ms(max(credential.until_ms for credential in identity.credentials))
            for name, identity in (table.by_name.items() if table.next_end_ms else ())
            if identity.credentials
            and all(credential.until_ms for credential in identity.credentials)
        }

    # Freshness

    @property
    def leases_expired(self) -> int:
        return self._liveness.expired

    @property
    def revision(self) -> Revision:
        """The revision of this node's catalog."""
        return self.catalog.revision

    @property
    def age_ms(self) -> int:
        """An upper bound of how far this node may be behind what a majority has committed."""
        return self.freshness.age_ms()

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has heard no majority for a while.  Every door decides by this alone.

        A node that is cut off confirms no renewal, because the other nodes may have ended the
        lease.  It ends no lease either, because clients cannot renew where there is no majority.
        """
        return self.age_ms > CUT_OFF_MS

    def barrier(self) -> "asyncio.Future[None]":
        """Wait until everything that was committed before this call has been applied here."""
        return self.freshness.barrier()

    @property
    def is_blank(self) -> bool:
        """Whether this node holds no data and has not heard yet whether there is any."""
        return self.catalog.revision == 0 and self.age_ms == AGE_UNKNOWN_MS

    # Liveness

    def own_session(
        self,
        session: str,
        attachment: Attachment,
        ttl_ms: int,
        grace_ms: int,
        connection: SessionConnection | None,
    ) -> OwnedSession:
        """Watch over a session that was attached to this node."""
        return self.sessions.attached(
            session,
            attachment,
            ttl_ms=ttl_ms,
            grace_ms=grace_ms,
            connection=connection,
            now_ns=self.clock(),
        )

    def owned(self, session: str) -> OwnedSession | None:
        """Return a session if this node owns it and no other node has taken it over."""
        held, known = self.sessions.find(session), self.catalog.sessions.find(session)
        if held is None or known is None or known.attachment != held.attachment:
            return None
        return None if held.is_expiring else held

    def sessions_of(self, name: str) -> list[Session]:
        """The sessions that the node of this name owns."""
        return list(self.catalog.sessions.of_node(name))

    def now_ns(self) -> int:
        """The time of this node's clock."""
        return self.clock()

    def last_contact_ns(self, name: str) -> int:
        """When this node last heard another one; 0 if it never did."""
        return 0 if self.peers is None else self.peers.last_contact_ns(name)

    def move_clients(self) -> None:
        """Tell the clients of this node to move to another one."""
        self.clients.move_all()

    def tick(self) -> None:
        """Do everything that is due."""
        now = self.clock()
        self.freshness.tick(now)
        self._liveness.tick(now)
        self.writes.tick(now)
        if self.audit_trail is not None:
            self.audit_trail.tick()
        if self.peers is not None and self.clients.is_rebalance_due(now) and self.is_ready()[0]:
            self.clients.rebalance(self.peers, now)
        self.observers.tick(now)

    # Status

    def is_ready(self) -> tuple[bool, str]:
        """Whether this node takes writes, and the reason if it does not."""
        if self._engine is None:
            return False, "starting"
        if self._is_leaving or self.is_stopping:
            return False, "stopping"
        if self.is_cut_off:
            if self.peers is not None and self.peers.removal:
                return False, f"{self.peers.removal}: stop it, and erase its data directory"
            silence = self.freshness.describe_silence()
            stale_access_note = (
                "" if self.catalog.mode == "open" else ", revoked tokens may still read"
            )
            return False, f"{silence}: writes fail{stale_access_note}, and reads may be out of date"
        status = self._engine.status
        if not status.leader and status.role != "member":  # on an etcd every node writes
            return False, "no leader"
        if not status.writable:
            return False, "the disk is full or failing: reads only"
        return True, "ready"

    @property
    def unready_reason(self) -> str:
        """Why this node takes no writes, for people; empty while it does."""
        is_ready, why = self.is_ready()
        return "" if is_ready else why

    @property
    def leader(self) -> str:
        """The name of the leader as this node knows it; empty if there is none.

        On an etcd every node writes and none leads, so this is the node itself.  A node that is cut
        off knows no leader.
        """
        if self.is_cut_off:
            return ""
        status = self.engine.status
        return self.name if status.role == "member" else status.leader

    @property
    def engine(self) -> Engine:
        """The log under this node; raises ``ReadOnly`` until it is open."""
        if self._engine is None:
            raise ReadOnly("the node is starting: try again in a moment")
        return self._engine
