"""What a client can ask of the registry: every door calls the methods here.

Writes go through the log and return their outcomes.  Reads are answered from this node's catalog,
with its revision and age.  The native door encodes its writes itself and offers them to the node in
bulk; all other doors use the coroutines of ``NodeRegistry``.
"""

import asyncio
import contextlib
import copy
import functools
from collections.abc import AsyncGenerator, Callable, Collection, Iterator
from typing import Final, cast

import msgspec
from msgspec.structs import replace

from waypost._consensus.core.contract import KIND_BATCH, NO_BALLOT, Snap
from waypost._consensus.storage.snapshots import backup
from waypost._protocol import wire
from waypost._protocol.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    Register,
    RegisterChecked,
    SetHealth,
    encode_part,
)
from waypost._protocol.health_checks import Check
from waypost._protocol.wire import (
    ClusterAsk,
    ClusterState,
    Consistency,
    Drained,
    Holding,
    NodeStatus,
    Outcomes,
    Resolve,
    Resolved,
    Services,
    Verified,
)
from waypost._server.catalog.state import Catalog
from waypost._server.registry.auth.filtered_node import VisibleNode
from waypost._server.registry.auth.limits import share_of
from waypost._server.registry.auth.principals import (
    CALLER,
    DOOR,
    SOCKET,
    Caller,
    require,
    require_request,
)
from waypost._server.registry.chunking import in_pieces
from waypost._server.registry.diagnostics.node_reports import missing_services
from waypost._server.registry.diagnostics.overview import Insight
from waypost._server.registry.metrics import Metric, metrics_of, metrics_of_services
from waypost._server.registry.node import Node
from waypost._server.registry.operations.checks import CheckVerbs
from waypost._server.registry.operations.identities import IdentityVerbs
from waypost._server.registry.operations.incarnations import (
    validate_incarnation,
    with_new_incarnation,
)
from waypost._server.registry.operations.keys import KeyVerbs
from waypost._server.registry.operations.reachability import Reachability
from waypost._server.registry.reads.pull_watch import FEEDS_MAX, Feed, FeedItem
from waypost._server.registry.reads.watches import Reader
from waypost._server.registry.sessions.leases import LEASE_PREFIX
from waypost._server.registry.status import status_of
from waypost._server.registry.writes.admission import Backups
from waypost._server.registry.writes.errors import unwrap
from waypost._server.transport.dialer import Dialer
from waypost.errors import (
    Denied,
    Invalid,
    Rejected,
    Superseded,
    Unavailable,
    UnknownInstance,
    UnknownService,
    UnknownSession,
)
from waypost.model import Attachment, Health, Instance, Record, Revision, Source, validate_instance

_LEAVING: Final = frozenset((Deregister, Detach))
WAIT_STEP_S: Final = 0.01
WAIT_STEPS: Final = 20


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The revision and the incarnation of a new registration."""

    revision: Revision
    incarnation: int


class NodeRegistry:
    """The registry as one node offers it to its doors."""

    def __init__(self, node: Node, dialer: Dialer | None = None) -> None:
        self.files = node.files
        self.sites = node.sites
        """None if this node watches no other site."""
        self._caller: Caller | None = None
        self.visitors = node.visitors
        self._dialer = dialer or Dialer()
        self._reachability = Reachability(self._dialer)
        self.backups = Backups()
        self.require_majority = node.freshness.require_majority
        """Raise ``CutOff`` if this node cannot confirm anything for the whole cluster."""
        self._metrics: list[Callable[[], list[Metric]]] = [lambda: metrics_of(node)]
        if node.sites is not None:
            self._metrics.append(node.sites.metrics)
        self.identities = IdentityVerbs(node, self.write)
        self._ask(node)

    def _ask(self, node: Node) -> None:
        """Let all verbs ask this node."""
        self._node = node
        self._of_sites: dict[str | frozenset[str], NodeRegistry] = {}
        checks = CheckVerbs(node, self.write, self._dialer.allowed)
        self.checks_from = checks.checks_from
        self.put_check = checks.put_check
        self.drop_check = checks.drop_check
        self.report_check = checks.report_check
        self.put_node, self.drop_node = checks.put_node, checks.drop_node
        self.checks, self.node_checks = checks.checks, checks.node_checks
        self.nodes, self.node, self.on_node = checks.nodes, checks.node, checks.on_node
        self.checks_revision = checks.checks_revision
        self.nodes_revision = checks.nodes_revision
        self.on_checks = checks.on_checks
        self.keys = KeyVerbs(node, self.write)
        self.insight = Insight(node)

    def seen_by(self, caller: Caller) -> "NodeRegistry":
        """The same registry, in which a caller finds only what he may see."""
        seen = copy.copy(self)
        seen._caller = caller
        seen._ask(cast("Node", VisibleNode(self._node, caller)))
        return seen

    def seen_without_token(self, name: str) -> "NodeRegistry":
        """The registry as an identity may see it that nothing proves."""
        return self.seen_by(Caller(self._node, b"", name))

    def across_sites(self, always: frozenset[str] = frozenset()) -> "NodeRegistry":
        """The same registry for reading, in which names spill over and ``orders.b`` is understood.

        The instances of the sites in ``always`` are included even if there are healthy ones here.
        """
        if self.sites is None:
            return self
        return self._of_sites.get(always) or self._reading(always, self.sites.merged(always))

    def at_site(self, name: str) -> "NodeRegistry":
        """The same registry for reading, with the services of one site alone; "" is this one."""
        if not name:
            return self
        if self.sites is None:
            raise Invalid("site: this node knows no sites: start it with --site", field="site")
        name = name.lower()
        return self._of_sites.get(name) or self._reading(name, self.sites.node_of(name))

    def _reading(self, key: str | frozenset[str], stand_in: object) -> "NodeRegistry":
        other = copy.copy(self)
        other._ask(cast("Node", stand_in))
        self._of_sites[key] = other if self._caller is None else other.seen_by(self._caller)
        return self._of_sites[key]

    # Writes

    async def register(
        self,
        instance: Instance,
        *,
        ttl_ms: int,
        suspect_ms: int = 0,
        health: Health = "passing",
        why: str = "",
        checks: tuple[Check, ...] | None = None,
    ) -> Registered:
        """Register an instance that no connection keeps alive: its client renews it with ``renew``.

        With a ``ttl_ms`` of 0 the instance is permanent, and only a deregistration removes it.
        With a shorter ``suspect_ms``, it is suspect after that long without a renewal.
        ``checks`` replace those that the instance has; None keeps them.
        """
        validate_incarnation(self.catalog, instance.service, instance.id, instance.incarnation)
        session = _lease_of(instance.service, instance.id) if ttl_ms else ""
        plain = Register(instance, session, health, why)
        register = plain if checks is None else RegisterChecked(plain, checks)
        require(register)
        commands: list[Command] = [with_new_incarnation(self._node.whole_catalog, register)]
        held = self._node.owned(session)
        grace_ms = min(suspect_ms or ttl_ms, ttl_ms)
        if held is not None and (held.ttl_ns, held.grace_ns) == (ttl_ms * 10**6, grace_ms * 10**6):
            self._node.sessions.renewed(held, self._node.clock())
        elif session:
            commands.insert(0, Attach(session, self._node.name, ttl_ms, grace_ms))
        done = await self.write(commands)
        if len(commands) == 2:  # the session exists even if the registration was refused
            self._node.own_session(
                session, Attachment(unwrap(done.outcomes[0])), ttl_ms, grace_ms, None
            )
        try:
            return Registered(done.revision, unwrap(done.outcomes[-1]))
        except UnknownSession:  # another node has just ended it
            self._node.sessions.ended(session)
        except Superseded:
            if instance.incarnation:
                raise
            await self._node.barrier()  # another copy has just registered at another node
        return await self.register(
            instance, ttl_ms=ttl_ms, suspect_ms=suspect_ms, health=health, why=why, checks=checks
        )

    async def renew(self, service: str, instance_id: str, incarnation: int = 0) -> Revision:
        """Renew the lease of an instance that was registered with ``register``."""
        require(Attach(_lease_of(service, instance_id), self._node.name, 0, 0))
        await self._node.freshness.require_majority()
        try:
            record = self.record(service, instance_id)
        except (UnknownService, UnknownInstance):
            await self._node.barrier()  # it may have just registered at another node
            record = self.record(service, instance_id)
        validate_incarnation(self.catalog, service, instance_id, incarnation)
        if record.session == "":
            return self._node.revision  # permanent: there is no lease
        if self.is_connected(service, instance_id):
            raise Rejected(
                f"{service}/{instance_id} is kept alive by the connection of its provider, not by "
                "renewals: register it over HTTP to renew it over HTTP"
            )
        held = self._node.owned(record.session)
        if held is not None and not record.suspect:
            self._node.sessions.renewed(held, self._node.clock())
        else:
            await self._renew_elsewhere(record.session, is_suspect=record.suspect)
        return self._node.revision

    async def _renew_elsewhere(self, lease: str, *, is_suspect: bool) -> None:
        """Tell the node that owns the session; if that node is lost, take the session over.

        A suspect one is always attached anew, because that ends the suspicion.
        """
        node = self._node
        session = node.catalog.sessions.find(lease)
        if session is None:
            raise UnknownSession("session: its lease has expired: register the instance again")
        if session.node != node.name and node.peers is not None and not is_suspect:
            with contextlib.suppress(Unavailable):
                await node.peers.call_owner(session.node, lease)
                return
        done = await self.write([Attach(lease, node.name, session.ttl_ms, session.grace_ms)])
        attachment = Attachment(unwrap(done.outcomes[0]))
        node.own_session(lease, attachment, session.ttl_ms, session.grace_ms, None)

    async def deregister(self, service: str, instance_id: str, incarnation: int = 0) -> Revision:
        """Remove an instance; an incarnation of 0 stands for whichever has the id."""
        commands: list[Command] = [Deregister(service, instance_id, incarnation)]
        lease = _lease_of(service, instance_id)
        # A newer incarnation may share this session, so deregistering an older one must not end it.
        if not incarnation and self._node.catalog.sessions.find(lease) is not None:
            commands.append(Detach(lease))
        done = await self.write(commands)
        unwrap(done.outcomes[0])
        if len(commands) == 2:
            self._node.sessions.ended(lease)
        return done.revision

    async def set_health(
        self, service: str, instance_id: str, health: Health, why: str = "", incarnation: int = 0
    ) -> Revision:
        done = await self.write([SetHealth(service, instance_id, health, why, incarnation)])
        unwrap(done.outcomes[0])
        return done.revision

    async def merge_meta(self, service: str, instance_id: str, pairs: dict[str, str]) -> Revision:
        """Add pairs to an instance's metadata, or replace their values; other pairs stay."""
        return await self._amend(
            service, instance_id, lambda held: replace(held, meta=held.meta | pairs)
        )

    async def set_weight(self, service: str, instance_id: str, weight: float | None) -> Revision:
        """Change an instance's weight, until its provider registers it again."""
        return await self._amend(service, instance_id, lambda held: replace(held, weight=weight))

    async def _amend(
        self, service: str, instance_id: str, change: Callable[[Instance], Instance]
    ) -> Revision:
        await self._node.barrier()
        record = self.record(service, instance_id)
        instance = validate_instance(change(record.instance))
        health, why = self.catalog.declared(record)
        done = await self.write([Register(instance, record.session, health, why)])
        unwrap(done.outcomes[0])
        return done.revision

    async def drain(
        self, service: str, instance_id: str, deadline_ms: int, incarnation: int = 0
    ) -> Drained:
        """Take an instance out of new calls, and wait until every watcher has seen this.

        Returns after ``deadline_ms`` at the latest, with how many watchers had not confirmed.
        """
        await self.set_health(service, instance_id, "draining", "drain asked for", incarnation)
        # Its latest change: if the instance was draining before, this call has changed nothing.
        revision = self.record(service, instance_id).revision
        here, peers = self._node.watches.all_seen, self._node.peers
        if peers is None:
            watchers, unseen = await here(service, revision, deadline_ms / 1000)
            return Drained(revision, watchers, unseen)
        (watchers, unseen), (watchers_there, unseen_there) = await asyncio.gather(
            here(service, revision, deadline_ms / 1000),
            peers.all_seen(service, revision, deadline_ms),
        )
        return Drained(revision, watchers + watchers_there, unseen + unseen_there)

    async def undrain(self, service: str, instance_id: str, incarnation: int = 0) -> Revision:
        """Let consumers choose a drained instance again; do nothing if it is not draining."""
        require(SetHealth(service, instance_id, "passing"))
        await self._node.barrier()
        validate_incarnation(self.catalog, service, instance_id, incarnation)
        if self.record(service, instance_id).health != "draining":
            return self._node.revision
        return await self.set_health(service, instance_id, "passing")

    async def write(self, commands: list[Command]) -> Outcomes:
        """Commit commands together in one log entry; if one is refused, the others still apply.

        Raises ``Denied`` if the caller of this task may not give all of them.
        """
        return await write_for(self._node, CALLER.get(), commands)

    # Reads

    async def resolve(self, request: Resolve) -> Resolved:
        """Return the instances of a service, as fresh as the request asks."""
        await self.make_fresh(request)
        known, records = self._node.answers.select(request.service, request.query)
        node = self._node
        return Resolved(node.revision, node.age_ms, node.source, known, records)

    async def resolve_across_sites(self, request: Resolve) -> Resolved:
        """The same with spill-over.  The age is that of the oldest site in the answer."""
        if self.sites is None:
            return await self.resolve(request)
        across = self.across_sites()
        await self.make_fresh(request)
        if request.consistency == "linearizable" and across.catalog.shows(request.service):
            await self.sites.catch_up(request.service)
        node = across._node
        known, records = node.answers.select(request.service, request.query)
        age_ms = self.sites.age_ms(request.service, request.max_stale_ms)
        return Resolved(node.revision, age_ms, node.source, known, records)

    def barrier(self) -> "asyncio.Future[None]":
        """Wait until a read of this node is linearizable."""
        return self._node.barrier()

    async def make_fresh(self, request: Resolve) -> None:
        """Wait until this node is as fresh as ``request`` asks, or raise ``TooStale``."""
        if request.consistency == "linearizable":
            await self._node.barrier()
        if request.min_revision > self._node.revision:
            await self._wait_for(request.min_revision)
        self._node.require_fresh(request.max_stale_ms, request.min_revision)

    async def _wait_for(self, revision: Revision) -> None:
        """Wait a moment for a revision that the client has already seen at another node."""
        for _ in range(WAIT_STEPS):
            await asyncio.sleep(WAIT_STEP_S)
            if self._node.revision >= revision:
                return

    async def has_reached(self, revision: Revision, wait_s: float = 0.0) -> bool:
        """Wait for a revision that a client saw at another node; False if it never existed.

        In that case the registry was set up anew or restored from a backup, and the client must
        start over, too.  Raises ``TooStale`` if no majority answers in time, since this node may
        only be behind.
        """
        if revision <= self._node.revision:
            return True
        with contextlib.suppress(TimeoutError, Unavailable):
            async with asyncio.timeout(max(wait_s, WAIT_STEPS * WAIT_STEP_S)):
                await self._node.barrier()
                return revision <= self._node.revision
        self._node.require_fresh(-1, revision)
        return True

    def resolved_body(self, service: str) -> bytes:
        """An encoded ``Resolved`` for a query without filters: the native door's hot path."""
        return self._node.resolved_head() + self._node.answers.native(service)

    def shown_service(self, service: str) -> str:
        """The name of a known service in the spelling in which it was registered."""
        return self._node.answers.summary(service).shown_service

    def record(self, service: str, instance_id: str) -> Record:
        """Return one instance, or raise ``UnknownService`` or ``UnknownInstance``."""
        instances = self._node.catalog.service(service)
        if instances is None:
            raise UnknownService(f"no instance of {service!r} is registered: check the name")
        record = instances.get(instance_id)
        if record is None:
            raise UnknownInstance(
                f"{service!r} has no instance {instance_id!r}: it may have expired; register it "
                "again"
            )
        return record

    def is_connected(self, service: str, instance_id: str) -> bool:
        """Whether a connection keeps an instance alive, rather than renewals."""
        record = (self.catalog.service(service) or {}).get(instance_id)
        return record is not None and record.session not in ("", _lease_of(service, instance_id))

    def holdings(self, session_id: str) -> list[Holding]:
        """The instances that a session keeps alive."""
        session = self._node.catalog.sessions.find(session_id)
        if session is None:
            return []
        held = [record.instance for record in self._node.catalog.held(session)]
        return [Holding(one.service, one.id, one.incarnation) for one in held]

    async def backup(self, consistency: Consistency) -> tuple[Revision, Iterator[bytes]]:
        """Return the revision and the bytes of a snapshot file of the present state."""
        require_request(wire.BACKUP, "take a snapshot")
        if CALLER.get() is None and self._node.whole_catalog.mode == "mixed":
            raise Denied("take a snapshot: this needs the token of an admin")
        if consistency == "linearizable":
            await self._node.barrier()
        revision, chunks = self._node.dump()
        snap = Snap(revision, NO_BALLOT, KIND_BATCH, 0)
        return revision, backup(snap, chunks, cluster=int(self._node.cluster, 16))

    async def cluster(self, ask: ClusterAsk) -> ClusterState:
        """Return the members of the cluster, or change them."""
        require_request(wire.CLUSTER, "see and change the members")
        peers = self._node.peers
        if peers is None:
            raise Rejected(
                "this node keeps everything in memory, so no node can join it: start it with "
                "--data-dir"
            )
        return await peers.ask(ask)

    def services(self) -> Services:
        """A summary of every service."""
        node = self._node
        node.admit("list")
        summaries = [node.answers.summary(name) for name in node.catalog.service_names()]
        return Services(node.revision, node.age_ms, node.source, summaries)

    async def list_from(self, min_revision: Revision = 0) -> Services:
        """The same in pieces, at ``min_revision`` or later, or raise ``TooStale``."""
        node = self._node
        if min_revision > node.revision:
            await self._wait_for(min_revision)
        node.require_fresh(-1, min_revision)
        node.admit("list")
        listed = Services(node.revision, node.age_ms, node.source, [])
        async for name in in_pieces(node.catalog.service_names()):
            if node.catalog.service(name) is not None:
                listed.services.append(node.answers.summary(name))
        return listed

    async def watch(
        self, service: str, since: Revision = 0, only: Collection[str] = ()
    ) -> AsyncGenerator[FeedItem, None]:
        """Follow a service, or all of them with ``""``; snapshots may have ``only`` some.

        The first item is a snapshot or the changes since ``since``; each later change follows.  A
        reader that is slow gets the latest state, not every change in between.
        """
        self._node.admit("watch")
        if not await self.has_reached(since):
            since = 0
        caller = CALLER.get()
        sees_by = caller is not None and caller.may_operate(service)
        with share_of(None if caller is None else caller.usage, "event streams", FEEDS_MAX):
            feed = Feed(self._node.watches, service, since, sees_by=sees_by, only=only)
            try:
                while True:
                    yield await feed.take()
            finally:
                feed.close()

    def note_read(self, key: str, caller: Caller | None = None) -> None:
        """Tell the audit trail that a caller, or that of this task, reads a key."""
        caller, trail = caller or CALLER.get(), self._node.audit_trail
        if caller is not None and trail is not None:
            trail.saw(caller.identity.name, "read-key", caller.door, caller.address, key)

    # The node itself

    async def verify(self, service: str, instance_id: str, seen_as: str = "") -> Verified:
        """Try to connect to an instance's advertised address, and report what went wrong.

        Raises ``NotDialled`` if this node may not connect there for a client at ``seen_as``.
        """
        require_request(wire.VERIFY, "verify", service)
        instance = self.record(service, instance_id).instance
        return await self._reachability.test(instance.host, instance.port, seen_as)

    @property
    def name(self) -> str:
        return self._node.name

    @property
    def leader(self) -> str:
        """The name of the leader as this node knows it; empty if there is none."""
        return self._node.leader

    @property
    def catalog(self) -> Catalog:
        """This node's state: read it before the event loop goes on."""
        return self._node.catalog

    def servers(self) -> list[tuple[str, str]]:
        """The name and native address of each member; empty for a node without peers."""
        status = self._node.engine.status
        if len(status.members) != len(status.addresses):
            return []
        return sorted(zip(status.members, status.addresses, strict=True))

    def listen(self, service: str, reader: Reader) -> Callable[[], None]:
        """Tell ``reader`` of each change, without a snapshot; call the result to stop."""
        watches = self._node.watches
        watcher = watches.begin(service, reader, self._node.revision, confirms=False)
        return functools.partial(watches.end, watcher)

    def status(self, caller: Caller | None = None) -> NodeStatus:
        """How this node is.  Only who may operate everything is told about other clients."""
        caller = caller or CALLER.get()
        is_told = caller is None or not caller.is_limited or caller.may_operate("")
        return status_of(self._node, names_clients=is_told)

    def is_ready(self) -> tuple[bool, str]:
        """Whether this node takes writes, and the reason if it does not."""
        return self._node.is_ready()

    @property
    def revision(self) -> Revision:
        """The revision of this node's catalog."""
        return self._node.revision

    @property
    def scripts_on(self) -> str:
        """This node's name if it runs scripts for the caller of this task, otherwise empty."""
        caller = CALLER.get()
        is_by_socket = caller is not None and caller.door == SOCKET
        is_trusted = is_by_socket or self._node.whole_catalog.mode == "open"
        return self._node.name if self._node.settings.runs_scripts and is_trusted else ""

    @property
    def age_ms(self) -> int:
        """How far this node may be behind what a majority has committed."""
        return self._node.age_ms

    @property
    def source(self) -> Source:
        return self._node.source

    def metrics(self) -> list[Metric]:
        """The metrics of the node and of its doors."""
        return [metric for count in self._metrics for metric in count()]

    async def service_metrics(self) -> list[Metric]:
        return metrics_of_services(
            await self.insight.worst_first(set(missing_services(self._node)))
        )

    def count_also(self, metrics: Callable[[], list[Metric]]) -> None:
        """Add the metrics of a door."""
        self._metrics.append(metrics)


async def write_for(node: Node, caller: Caller | None, commands: list[Command]) -> Outcomes:
    """Commit commands for a caller; see ``NodeRegistry.write``."""
    if caller is not None:
        caller.require(commands)
    node.admit("deregister" if _LEAVING.issuperset(map(type, commands)) else "register")
    ticket, done = node.awaited.expect()
    if caller is None:
        node.offer(encode_part(commands), commands, node.awaited, ticket, None, DOOR.get())
    else:
        caller.offer(commands, node.awaited, ticket, None, DOOR.get())
    return await done


def _lease_of(service: str, instance_id: str) -> str:
    return f"{LEASE_PREFIX}{service}/{instance_id}"
