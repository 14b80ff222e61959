"""A registry node, which connects the catalog to its log.

An API submits a write with ``offer``. The engine delivers each entry to ``committed``, which
applies it and notifies the other components. Everything runs on one event loop, except for disk
I/O, which has its own thread.

Invariant: APIs never observe a partially applied entry.
"""

import asyncio
import contextlib
import time
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from waypost._base.protocol.native.commands import Command
from waypost._base.protocol.native.provider_wire import Outcomes
from waypost._base.protocol.problems import NodeProblem
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.state import Catalog
from waypost._server.pki.node_keys import NodeKeys
from waypost._server.registry.audit.trail import AuditTrail
from waypost._server.registry.engine import Engine
from waypost._server.registry.freshness import AGE_UNKNOWN_MS, Freshness
from waypost._server.registry.observers import Observers
from waypost._server.registry.peers import Clients, PeerNodes
from waypost._server.registry.restores import PENDING, Restore
from waypost._server.registry.sessions.leases import SessionConnection, TrackedSession
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.settings import NodeSettings
from waypost._server.registry.writes.admission import Admission, Kind, PendingResults
from waypost._server.registry.writes.errors import unwrap
from waypost._server.registry.writes.full_disk import Reserve
from waypost._server.registry.writes.queue import WriteQueue
from waypost._server.registry.writes.replica import Replica
from waypost._server.registry.writes.timeouts import AwaitedWrites
from waypost._server.runtime.problems import Problems, report_to_loop
from waypost._server.runtime.ticker import Ticker
from waypost.errors import ReadOnly, Unavailable, WaypostError
from waypost.model import Attachment, Revision


class Startup(NamedTuple):
    started_ns: int
    waits_until_secured: bool = False  # Whether clients must wait until the registry is secured.

    # True if this node creates or joins a new registry that must enable authentication first.
    bootstraps_secured: bool = False

    revision: Revision = 0  # The revision that the node recovered from its data directory.


class Promptness(NamedTuple):
    """Tells the clients whether a short silence of their node suggests a failure.

    The clients of an overloaded node would pass its load on to the other nodes if they all asked
    them about it.
    """

    is_prompt: bool = False  # Whether the node has peers, and has not stalled lately.
    is_leading: bool = False  # Whether it also leads. Clients of 1.2.0 go by this alone.


_SECOND_NS: Final = 1_000_000_000
_STOPPING: Final = "The node is stopping. Use another node, or wait until this node has restarted."


class Node:
    """One registry node, which creates its components and passes events between them.

    A node serves requests from ``start`` until ``stop``. A planned shutdown calls ``hand_over``
    first. If the log fails permanently (``ended``), the node rejects all further writes.
    """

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
        self.name = name
        self.cluster = cluster
        self.settings = settings or NodeSettings()
        self.clock = clock
        self.wall_ms = wall_ms

        self.catalog = catalog
        self.replica = Replica(catalog, report_to_loop)
        self.problems = Problems(clock())
        self.observers = Observers(catalog, self.problems, clock())
        self.startup = Startup(clock())

        self.writes = WriteQueue(
            self.replica, clock, wall_ms, asyncio.get_running_loop(), self._send_frame
        )
        self.writes.own.on_bug = self.problems.crashed
        self.offer = self.writes.offer
        self.pending_results = PendingResults()
        self.awaited = AwaitedWrites()
        self.restore = Restore(self.writes, clock)
        self.freshness = Freshness(name, clock)
        self.clients = Clients(clock())

        # Callbacks that run after an identity or the security mode changes.
        self.on_new_access: list[Callable[[], None]] = []

        self.on_tick: list[Callable[[], None]] = []

        # Callbacks for the periodic work that is not urgent. They run about once a second.
        self.on_second: list[Callable[[], None]] = []

        self._second_ends_ns = 0

        # Callbacks that run when the node begins to stop, while its peers are still connected.
        self.on_stop: list[Callable[[], None]] = []

        # The other nodes. They depend on this node, so `start` receives them.
        self.peers: PeerNodes

        self.liveness = Liveness(
            name,
            self.writes,
            clock,
            is_cut_off=self.freshness.is_cut_off,
            age_ms=self.freshness.age_ms,
            # This needs a lambda, because ``self.peers`` does not exist until ``start``.
            last_contact_ns=lambda other: self.peers.last_contact_ns(other),  # noqa: PLW0108
            move_clients=self.clients.move_all,
            hold_ms=self.settings.silent_hold_ms,
        )
        self.sessions = self.liveness.sessions

        # The native address of each cluster member, or empty for a single-node cluster.
        self.native_addresses: tuple[str, ...] = ()

        self.admission = Admission()
        self._engine: Engine | None = None  # None until `start`.

        # Whether `hand_over` has begun. The node still serves, but is no longer ready.
        self._is_leaving = False

        self.is_stopping = False  # Whether `stop` has begun. The node rejects new requests.
        self.keys = keys or NodeKeys("", name)
        data_dir = self.settings.data_dir
        self.audit_trail = AuditTrail(data_dir, wall_ms) if data_dir else None

        # The error with which the log has failed permanently, if it has.
        self._failure: WaypostError | None = None

        # ``problems.guard`` calls a function, and reports its exception instead of raising it.
        self.ticker = Ticker(
            tick=lambda: self.problems.guard(self.tick),
            check_leases=lambda: self.problems.guard(self._check_leases),
            on_stall=lambda late_ns: self.liveness.on_stall(late_ns, clock()),
        )
        self.sessions.schedule.on_due = self._check_leases_at
        self.commands_applied = 0

        self.problems.add_readiness(self._readiness_problems)
        self.problems.add_readiness(self.restore.problems)
        if self.audit_trail is not None:
            self.problems.add(self.audit_trail.problems)

    # Start and stop

    def start(
        self,
        engine: Engine,
        peers: PeerNodes,
        *,
        waits_until_secured: bool = False,
        bootstraps_secured: bool = False,
    ) -> None:
        """Attach the log and the peers, start serving, and restart the leases of own sessions."""
        self._engine = engine
        self.peers = peers
        self.startup = self.startup._replace(
            waits_until_secured=waits_until_secured,
            bootstraps_secured=bootstraps_secured,
            revision=self.revision,
        )

        self.writes.shut_out = self.settings.shut_out
        if self.settings.shut_out:
            text = "This node refuses some writes. Remove --shut-out once the bug is fixed."
            self.problems.add_permanent(NodeProblem("ComponentDown", "warning", text, "shut-out"))

        self.freshness.start(engine)
        if self.audit_trail is not None:
            self.audit_trail.resume(engine.member_status.last)

        self.changed()
        self.liveness.reconcile(self.clock())
        self.ticker.start()

    def mark_secured(self) -> None:
        """Record that the registry is now secured, so that the node can start accepting clients."""
        self.startup = self.startup._replace(waits_until_secured=False)

    async def hand_over(self) -> None:
        """Transfer leadership before a planned shutdown, so that the cluster needs no election.

        The node also starts to fail readiness checks, so that no new clients are routed to it.
        """
        self._is_leaving = True
        with contextlib.suppress(WaypostError):
            await self.peers.hand_over()

    async def stop(self) -> None:
        """Reject new requests, wait for the writes that are in progress, and close the log."""
        self.is_stopping = True
        self.liveness.stop()
        self._run_callbacks(self.on_stop)
        self.ticker.stop()

        if self._engine is not None:
            self.writes.flush()
            await self.peers.close()
            await self._engine.stop()
        await self.keys.close()
        if self.audit_trail is not None:
            await asyncio.to_thread(self.audit_trail.close)

        stopping = Unavailable(_STOPPING)
        self.writes.refuse_all(stopping)
        self.freshness.reads.refuse_all(stopping)

    # The write path

    def admit(self, kind: Kind, requests: int = 1) -> None:
        """Raise an error if the node is stopping, has failed, or is too busy for the request."""
        if self.is_stopping:
            raise Unavailable(_STOPPING)
        if self._failure is not None:
            raise ReadOnly(
                "This node has failed and no longer accepts writes. Check its log and restart "
                "it. Acknowledged writes are not lost."
            )
        if self.restore.is_pending:
            raise Unavailable(f"{PENDING} Try again in a moment.")

        commands, size = self.writes.waiting()
        self.admission.admit(kind, commands, size, requests)

    async def write_own(self, commands: list[Command]) -> None:
        """Commit commands that no client has requested, and raise the error of the first refusal.

        An unexpected refusal also becomes a problem (see ``writes.own``), so a caller that tries
        again later may suppress the error.
        """
        self.admit("register")
        done: asyncio.Future[Outcomes] = asyncio.get_running_loop().create_future()
        request_id = self.awaited.expect([(done, len(commands))])
        self.writes.own.offer(commands, self.awaited, request_id)
        for outcome in (await done).outcomes:
            unwrap(outcome)

    def _send_frame(self, nid: int, kind: int, body: bytes) -> bool:
        """Send forwarded writes to the node with the id ``nid``, if it is connected."""
        return self.peers.send_frame(nid, kind, body)

    # Calls from the engine, which `Sink` describes

    def changed(self) -> None:
        """Reroute the pending writes after a change of the leader, role or epoch."""
        engine = self._engine
        if engine is None:
            return

        status = engine.status
        self.native_addresses = status.addresses
        if not status.is_disk_full:
            self.writes.reserve = None
        elif self.writes.reserve is None:
            # A full disk accepts only some writes, and the reserve decides which ones.
            self.writes.reserve = Reserve(engine.has_room)

        has_become_leader = self.writes.on_log_changed(engine)
        if has_become_leader:
            self.problems.guard(self.liveness.on_elected, self.clock())

    def committed(self, index: int, payload: bytes | memoryview, request_id: int) -> None:
        """Apply a committed entry, respond to its clients, and notify the watchers."""
        # After a failure, the writes of a batch that is still in flight have been refused already.
        # The batch id 0 applies the entry like one from another node, without any responses.
        batch_id = 0 if self._failure else request_id
        applied = self.replica.committed(index, payload, batch_id)
        self.commands_applied += sum(map(len, applied.outcomes))
        self.observers.applied(index, applied)

        are_sessions_updated = self.problems.guard(self.liveness.on_applied, applied)
        if not are_sessions_updated:
            # The update has raised an exception, so compare all sessions with the catalog.
            self.problems.guard(self.liveness.reconcile, self.clock())
        if applied.suspected:
            self.ticker.check_leases_after(0)  # The leader may evict the instances at once.

        if applied.attributed and self.audit_trail is not None:
            self.problems.guard(self.audit_trail.applied, index, applied)
        if applied.has_new_access:
            self._notify_access_change()

    def write_failed(self, write_id: int, error: WaypostError, *, is_certain: bool) -> None:
        self.writes.on_batch_refused(write_id, error, is_certain=is_certain)

    def read_failed(self, read_id: int, error: WaypostError) -> None:
        self.freshness.reads.refused(read_id, error)

    def caught_up(self, request_id: int) -> None:
        self.freshness.reads.caught_up(request_id)

    def ended(self, error: WaypostError) -> None:
        """Reject all pending and future requests after a permanent failure of the log."""
        self._failure = error
        self.writes.refuse_all(error)
        self.freshness.reads.refuse_all(error)

    def settled(self) -> None:
        self.writes.on_entries_applied()

    def dump(self) -> tuple[int, Iterator[bytes]]:
        return self.catalog.revision, dump(self.catalog)

    def load(self, chunks: Iterator[bytes]) -> Catalog:
        return load(chunks)

    def restored(self, catalog: Catalog) -> None:
        """Switch to a catalog from a peer's snapshot, and bring all watchers up to date."""
        before = self.catalog
        self.catalog = catalog
        self.replica.catalog = catalog

        self.observers.restored(before, catalog)
        self._notify_access_change()
        self.problems.guard(self.liveness.reconcile, self.clock())
        self.settled()

    def _notify_access_change(self) -> None:
        self._run_callbacks(self.on_new_access)

    def _run_callbacks(self, callbacks: list[Callable[[], None]]) -> None:
        for callback in callbacks:
            self.problems.guard(callback)

    # Access

    @property
    def fingerprint(self) -> str:
        """The fingerprint that clients use to verify the registry, or empty without a secret."""
        return self.keys.fingerprint

    @property
    def certificate(self) -> bytes:
        """The registry certificate in PEM format, or empty without a secret."""
        return b"" if self.keys.present is None else self.keys.present.certificate

    @property
    def operator_keys(self) -> list[bytes]:
        """The keys that verify operator tokens. The first key is also used to sign new tokens."""
        return self.keys.operator_keys

    # Freshness

    @property
    def revision(self) -> Revision:
        return self.catalog.revision

    @property
    def age_ms(self) -> int:
        return self.freshness.age_ms()

    @property
    def is_cut_off(self) -> bool:
        """Whether this node has lost contact with a quorum.

        A cut-off node rejects lease renewals, because the other nodes may already have expired the
        lease. A cut-off node also does not expire leases, because its clients have no way to renew
        them.
        """
        return self.freshness.is_cut_off()

    def barrier(self) -> asyncio.Future[None]:
        """Wait until every entry committed before this call has been applied on this node."""
        return self.freshness.barrier()

    @property
    def is_blank(self) -> bool:
        """True if this node has an empty catalog and has never caught up with the cluster."""
        return self.catalog.revision == 0 and self.age_ms == AGE_UNKNOWN_MS

    # Liveness

    def disconnected(
        self,
        connection: SessionConnection,
        session: str,
        on_death: Callable[[], None] | None = None,
    ) -> None:
        """Start the grace period of a session (see ``TrackedSessions.begin_grace_period``)."""
        now_ns = self.clock()
        # The end of an outage gives every session a full lease. If the quorum has just returned,
        # do that first, or the next tick would replace the grace period that starts here.
        self.liveness.end_outage(now_ns)
        self.sessions.begin_grace_period(connection, session, now_ns, on_death)

    def track_session(
        self,
        session: str,
        attachment: Attachment,
        ttl_ms: int,
        grace_ms: int,
        connection: SessionConnection | None,
        origin: str = "",
    ) -> TrackedSession:
        """Start tracking the lease of a session that was attached to this node."""
        tracked = self.sessions.track(
            session,
            attachment,
            ttl_ms=ttl_ms,
            grace_ms=grace_ms,
            connection=connection,
            now_ns=self.clock(),
        )
        tracked.origin = origin
        return tracked

    def tracked_session(self, session: str) -> TrackedSession | None:
        """Return a session that is attached to this node, or None if it has moved or is suspect."""
        tracked = self.sessions.find(session)
        in_catalog = self.catalog.sessions.find(session)
        if tracked is None or in_catalog is None or in_catalog.attachment != tracked.attachment:
            return None
        return None if tracked.suspect else tracked

    # Periodic work

    def tick(self) -> None:
        now = self.clock()
        self.problems.tick(now)
        self.freshness.tick(now)
        self.restore.tick()

        self.problems.guard(self._check_leases)
        # While the disk is slow, the requests that wait for their writes get later deadlines.
        slow_disk_extension_ns = self.writes.tick(now)
        self.awaited.extend(slow_disk_extension_ns / 1e9)
        if self.audit_trail is not None:
            self.problems.guard(self.audit_trail.tick)

        if self.clients.is_rebalance_due(now):
            is_ready, _ = self.is_ready()
            self.clients.rebalance(self.peers, now, is_ready=is_ready)

        self.observers.tick(now)
        self._run_callbacks(self.on_tick)
        if now >= self._second_ends_ns:
            self._second_ends_ns = now + _SECOND_NS
            self._run_callbacks(self.on_second)

    def _check_leases(self) -> None:
        now_ns = self.clock()
        self.liveness.tick(now_ns)
        self._check_leases_at(self.liveness.next_due_ns(now_ns))

    def _check_leases_at(self, due_ns: int) -> None:
        self.ticker.check_leases_after(max(0, due_ns - self.clock()) / 1e9)

    # Status

    @property
    def client_addresses(self) -> tuple[str, ...]:
        """The native addresses of the members, and of the learners that clients should use."""
        return self.native_addresses + self.clients.learner_addresses

    def is_ready(self) -> tuple[bool, str]:
        """Return whether this node accepts writes, and a message that describes its state."""
        problem = self.problems.critical()
        return (True, "ready") if problem is None else (False, problem.message)

    def _readiness_problems(self) -> Iterator[NodeProblem]:
        if self._engine is None:
            yield NodeProblem("ComponentDown", "critical", "The node is starting.")
            return
        if self._is_leaving or self.is_stopping:
            yield NodeProblem("ComponentDown", "critical", "The node is stopping.")

        status = self._engine.status
        if self.is_cut_off:
            yield NodeProblem("NoQuorum", "critical", self._describe_cut_off())
        # The "member" role is used with etcd, where nodes can write without a leader.
        elif not status.leader and status.role != "member":
            yield NodeProblem("NoQuorum", "critical", "The cluster has no leader.")

        yield from self._engine.problems()
        if hung_reason := self.writes.slow_log.hung_reason:
            yield NodeProblem("ComponentDown", "critical", hung_reason, "disk")

    def _describe_cut_off(self) -> str:
        if self.peers.removal_reason:
            return f"{self.peers.removal_reason} Stop this node and erase its data directory."

        text = f"{self.freshness.describe_silence()} Writes fail, and reads may be out of date."
        if self.catalog.lock_sessions.has_native:
            text += " Singletons and other holders of locks stop unless they reach a quorum."
        if self.catalog.mode == "open":
            return text
        return f"{text} Revoked tokens may still be accepted for reads."

    @property
    def unready_reason(self) -> str:
        """A message that explains why this node rejects writes, or empty if it accepts them."""
        is_ready, why = self.is_ready()
        return "" if is_ready else why

    @property
    def leader(self) -> str:
        """The name of the current leader, or empty if none is known or this node is cut off.

        On the etcd engine every node can write, so each node reports itself as the leader.
        """
        if self.is_cut_off:
            return ""
        status = self.engine.status
        return self.name if status.role == "member" else status.leader

    @property
    def promptness(self) -> Promptness:
        status = self.engine.status
        is_prompt = self.ticker.is_prompt and status.members != (self.name,)
        return Promptness(is_prompt, is_leading=is_prompt and status.role == "leader")

    @property
    def is_coordinator(self) -> bool:
        """Whether this node is the leader, or the elected expirer on the etcd engine."""
        engine = self.engine
        return engine.is_expirer if engine.status.role == "member" else self.leader == self.name

    @property
    def engine(self) -> Engine:
        """The node's log engine. Raises ``ReadOnly`` if the node has not started yet."""
        if self._engine is None:
            raise ReadOnly("The node is starting. Try again in a moment.")
        return self._engine
