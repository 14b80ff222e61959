"""What a client can ask of the registry: every door calls the methods here.

Writes go through the log and return their outcomes.  Reads go through a ``ReadView``, which
``NodeRegistry.view`` returns.
The native door encodes its writes itself and offers them to the node in
bulk; all other doors use the coroutines of ``NodeRegistry``.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
from msgspec.structs import replace

from waypost._consensus.core.contract import KIND_BATCH, NO_BALLOT, SnapshotMeta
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
    ClusterRequest,
    ClusterState,
    Consistency,
    Drained,
    Holding,
    NodeStatus,
    Outcomes,
    Verified,
)
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    PROTOCOL,
    SOCKET,
    Principal,
    require,
    require_request,
)
from waypost._server.registry.diagnostics.node_metrics import metrics_of, metrics_of_services
from waypost._server.registry.diagnostics.node_reports import missing_services
from waypost._server.registry.diagnostics.overview import Diagnostics
from waypost._server.registry.metrics import Metric
from waypost._server.registry.node import Node
from waypost._server.registry.operations.checks import CheckOperations
from waypost._server.registry.operations.identities import IdentityOperations
from waypost._server.registry.operations.incarnations import (
    validate_incarnation,
    with_new_incarnation,
)
from waypost._server.registry.operations.keys import KeyOperations
from waypost._server.registry.operations.reachability import Reachability
from waypost._server.registry.sessions.leases import LEASE_PREFIX
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.status import status_of
from waypost._server.registry.views.filtered import view_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.views.unfiltered import LocalView
from waypost._server.registry.writes.admission import Backups
from waypost._server.registry.writes.errors import unwrap
from waypost._server.transport.dialer import Dialer
from waypost.errors import (
    Denied,
    Rejected,
    Superseded,
    Unavailable,
    UnknownInstance,
    UnknownService,
    UnknownSession,
)
from waypost.model import Attachment, Health, Instance, Revision, validate_instance

_LEAVING: Final = frozenset((Deregister, Detach))


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The revision and the incarnation of a new registration."""

    revision: Revision
    incarnation: int


class NodeRegistry:
    """The registry as one node offers it to its doors."""

    def __init__(
        self, node: Node, dialer: Dialer | None = None, sites: Sites | None = None
    ) -> None:
        self._node = node
        self._sites = sites
        self.unfiltered: ReadView = LocalView(node, sites)
        """The view without grants. Use it only to build caches that all principals share."""
        self.files = node.files
        self.connection_tracker = node.connection_tracker
        self._dialer = dialer or Dialer()
        self._reachability = Reachability(self._dialer)
        self.backups = Backups()
        self.require_majority = node.freshness.require_majority
        """Raise ``CutOff`` if this node cannot confirm anything for the whole cluster."""
        self._metrics: list[Callable[[], list[Metric]]] = [lambda: metrics_of(node)]
        if sites is not None:
            self._metrics.append(sites.metrics)
        self.identities = IdentityOperations(node, self.write)
        checks = CheckOperations(node, self.write, self._dialer.allowed)
        self.checks_from = checks.checks_from
        self.put_check = checks.put_check
        self.drop_check = checks.drop_check
        self.report_check = checks.report_check
        self.put_node, self.drop_node = checks.put_node, checks.drop_node
        self.keys = KeyOperations(node, self.write, self._visible)
        self.diagnostics = Diagnostics(node, self._visible)

    def view(self, principal: Principal | None) -> ReadView:
        """Return this site as a principal may see it. None means that no grants apply."""
        return view_for(self.unfiltered, principal)

    def anonymous_view(self, identity: str) -> ReadView:
        """Return the view of an identity that needs no token, such as ``dns``."""
        return self.view(Principal(self._node, b"", identity))

    def _visible(self) -> ReadView:
        """Return the view of this task's principal, so that a write's errors reveal nothing."""
        return self.view(PRINCIPAL.get())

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
        validate_incarnation(
            self._visible().catalog, instance.service, instance.id, instance.incarnation
        )
        session = _lease_of(instance.service, instance.id) if ttl_ms else ""
        plain = Register(instance, session, health, why)
        register = plain if checks is None else RegisterChecked(plain, checks)
        require(register)
        commands: list[Command] = [with_new_incarnation(self._node.catalog, register)]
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
            record = self._visible().record(service, instance_id)
        except (UnknownService, UnknownInstance):
            await self._node.barrier()  # it may have just registered at another node
            record = self._visible().record(service, instance_id)
        validate_incarnation(self._visible().catalog, service, instance_id, incarnation)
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
        record = self._visible().record(service, instance_id)
        instance = validate_instance(change(record.instance))
        health, why = self._visible().catalog.declared(record)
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
        revision = self._visible().record(service, instance_id).revision
        here, peers = self._node.observers.watches.all_seen, self._node.peers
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
        validate_incarnation(self._visible().catalog, service, instance_id, incarnation)
        if self._visible().record(service, instance_id).health != "draining":
            return self._node.revision
        return await self.set_health(service, instance_id, "passing")

    async def write(self, commands: list[Command]) -> Outcomes:
        """Commit commands together in one log entry; if one is refused, the others still apply.

        Raises ``Denied`` if the caller of this task may not give all of them.
        """
        return await write_for(self._node, PRINCIPAL.get(), commands)

    # Sessions and the cluster

    def is_connected(self, service: str, instance_id: str) -> bool:
        """Whether a connection keeps an instance alive, rather than renewals."""
        record = (self._visible().catalog.service(service) or {}).get(instance_id)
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
        if PRINCIPAL.get() is None and self._node.catalog.mode == "mixed":
            raise Denied("take a snapshot: this needs the token of an admin")
        if consistency == "linearizable":
            await self._node.barrier()
        revision, chunks = self._node.dump()
        snap = SnapshotMeta(revision, NO_BALLOT, KIND_BATCH, 0)
        return revision, backup(snap, chunks, cluster=int(self._node.cluster, 16))

    async def cluster(self, request: ClusterRequest) -> ClusterState:
        """Return the members of the cluster, or change them."""
        require_request(wire.CLUSTER, "see and change the members")
        peers = self._node.peers
        if peers is None:
            raise Rejected(
                "this node keeps everything in memory, so no node can join it: start it with "
                "--data-dir"
            )
        return await peers.handle(request)

    def note_read(self, key: str, principal: Principal | None = None) -> None:
        """Tell the audit trail that a caller, or that of this task, reads a key."""
        principal, trail = principal or PRINCIPAL.get(), self._node.audit_trail
        if principal is not None and trail is not None:
            trail.saw(
                principal.identity.name, "read-key", principal.protocol, principal.address, key
            )

    # The node itself

    async def verify(self, service: str, instance_id: str, seen_as: str = "") -> Verified:
        """Try to connect to an instance's advertised address, and report what went wrong.

        Raises ``NotDialled`` if this node may not connect there for a client at ``seen_as``.
        """
        require_request(wire.VERIFY, "verify", service)
        instance = self._visible().record(service, instance_id).instance
        return await self._reachability.test(instance.host, instance.port, seen_as)

    def status(self, principal: Principal | None = None) -> NodeStatus:
        """How this node is.  Only who may operate everything is told about other clients."""
        principal = principal or PRINCIPAL.get()
        may_see_details = principal is None or not principal.is_limited or principal.may_operate("")
        return status_of(self._node, self._sites, names_clients=may_see_details)

    def is_ready(self) -> tuple[bool, str]:
        """Whether this node takes writes, and the reason if it does not."""
        return self._node.is_ready()

    @property
    def scripts_on(self) -> str:
        """This node's name if it runs scripts for the caller of this task, otherwise empty."""
        principal = PRINCIPAL.get()
        is_by_socket = principal is not None and principal.protocol == SOCKET
        is_trusted = is_by_socket or self._node.catalog.mode == "open"
        return self._node.name if self._node.settings.runs_scripts and is_trusted else ""

    def metrics(self) -> list[Metric]:
        """The metrics of the node and of its doors."""
        return [metric for count in self._metrics for metric in count()]

    async def service_metrics(self) -> list[Metric]:
        return metrics_of_services(
            await self.diagnostics.worst_first(set(missing_services(self._node)))
        )

    def count_also(self, metrics: Callable[[], list[Metric]]) -> None:
        """Add the metrics of a door."""
        self._metrics.append(metrics)


async def write_for(node: Node, principal: Principal | None, commands: list[Command]) -> Outcomes:
    """Commit commands for a caller; see ``NodeRegistry.write``."""
    if principal is not None:
        principal.require(commands)
    node.admit("deregister" if _LEAVING.issuperset(map(type, commands)) else "register")
    request_id, done = node.awaited.expect()
    if principal is None:
        node.offer(encode_part(commands), commands, node.awaited, request_id, None, PROTOCOL.get())
    else:
        principal.offer(commands, node.awaited, request_id, None, PROTOCOL.get())
    return await done


def _lease_of(service: str, instance_id: str) -> str:
    return f"{LEASE_PREFIX}{service}/{instance_id}"
