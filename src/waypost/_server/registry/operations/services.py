"""The basic operations of the registry, which all APIs and features share.

Writes go through the log and return their outcomes. Reads go through the ``ReadView`` that
``NodeRegistry.view`` returns.

The native API encodes its own writes and submits them to the node in bulk. All other APIs call the
coroutines of ``NodeRegistry``.

An instance is either permanent or kept alive by a session. The session of a native client lasts as
long as its connection. An instance that is registered here with a TTL gets a session of its own,
called a *lease*, which ``renew`` extends. The ``Attach`` command assigns a session to a node, which
then *owns* the session and expires it if it is not renewed.

Other terms:

- The *principal* is the authenticated identity of the current request, or None if there is none.
- An *incarnation* is a number that distinguishes the successive registrations of one instance id.
- The *origin* of a session limits the addresses to which the node may connect to test the provider.
"""

import asyncio
import contextlib
from collections.abc import Iterator, Mapping
from functools import partial

import msgspec

from waypost._consensus.core.contract import KIND_BATCH, NO_BALLOT, SnapshotMeta
from waypost._consensus.storage.snapshots import backup
from waypost._net.host_port import split_host_port
from waypost._protocol.field_limits import validate_fields
from waypost._protocol.health_checks import Check
from waypost._protocol.native import wire
from waypost._protocol.native.admin_wire import ClusterRequest, ClusterState
from waypost._protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    Detach,
    Register,
    RegisterChecked,
    SetHealth,
)
from waypost._protocol.native.provider_wire import Drained, Outcomes
from waypost._protocol.native.wire import Consistency, Holding, NodeStatus
from waypost._server.catalog.leases import has_silent_session
from waypost._server.catalog.request_permissions import may_request
from waypost._server.catalog.rows import has_address_of
from waypost._server.catalog.service_access import may_inspect
from waypost._server.catalog.tables.sessions import LEASE_PREFIX
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    Principal,
    effective_identity,
    origin_of,
    require,
    require_request,
)
from waypost._server.registry.cluster_version import ClusterVersion
from waypost._server.registry.metrics import MetricSources
from waypost._server.registry.node import Node
from waypost._server.registry.operations.incarnations import (
    prepare_takeover,
    validate_incarnation,
    without_old_checks,
)
from waypost._server.registry.operations.writer import Done, Writer, check_write, write_for
from waypost._server.registry.rollback import RollbackDetector
from waypost._server.registry.sites.all_sites import Sites
from waypost._server.registry.status import status_of
from waypost._server.registry.views.filtered import view_for
from waypost._server.registry.views.interface import ReadView
from waypost._server.registry.views.unfiltered import LocalView
from waypost._server.registry.writes.admission import Backups
from waypost._server.registry.writes.errors import unwrap
from waypost._server.transport.fd_limits import Files
from waypost.errors import (
    Denied,
    Rejected,
    Unavailable,
    UnknownInstance,
    UnknownService,
    UnknownSession,
)
from waypost.model import (
    Attachment,
    Cause,
    Health,
    Instance,
    Revision,
    is_resolvable,
    validate_instance,
    validate_why,
)
from waypost.model._limits import ITEMS_MAX, NUMBER_MAX


class Registered(msgspec.Struct, frozen=True, gc=False):
    """The result of a registration."""

    revision: Revision
    incarnation: int
    instance: Instance
    """The instance that was submitted, with its service name in canonical form."""
    is_new: bool
    """Whether this node knew no instance with the same id before."""
    has_new_address: bool
    """Whether the instance is new, or its address differs from the one that was registered."""


class NodeRegistry:
    """The basic operations that one node exposes to its APIs and features."""

    def __init__(
        self,
        node: Node,
        sites: Sites | None = None,
        addresses: Mapping[str, str] | None = None,
        limits: Limits | None = None,
    ) -> None:
        """Create the operations.

        Args:
            node: A started node.
            sites: The copies of the other sites, if there are any.
            addresses: The server's table of open ports, which changes as listeners start.
            limits: The limits of each tenant, or None for the defaults.
        """
        self.node = node
        self._writer = Writer(node)
        self._sites = sites
        self._addresses: Mapping[str, str] = {} if addresses is None else addresses
        self.cluster_version = ClusterVersion(node)
        self.rollback = RollbackDetector(node)
        self.unfiltered: ReadView = LocalView(node, sites, self.rollback)
        """A view without permission checks. Use it only to build caches that all principals share.
        """

        self.files = Files()
        self.connection_tracker = ConnectionTracker(
            limits or Limits(), self.files, node.clock, node
        )
        self.backups = Backups()
        self.metrics = MetricSources()

        if sites is not None:
            self.metrics.add(sites.metrics)
        node.problems.add(self.cluster_version.problems)
        node.problems.add(self.rollback.problems)
        node.problems.add(self.connection_tracker.warnings.problems, is_private=True)
        node.on_tick.append(lambda: self.connection_tracker.tick(node.clock()))

    def view(self, principal: Principal | None) -> ReadView:
        """Return a view of this site filtered by a principal's grants, or unfiltered for None."""
        return view_for(self.unfiltered, principal)

    def visible(self) -> ReadView:
        """Return the read view for the current principal.

        Operations use this view so that their error messages do not reveal data that the principal
        may not read.
        """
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
        cause: Cause = "",
        checks: tuple[Check, ...] | None = None,
        sender: str = "",
    ) -> Registered:
        """Register an instance that is kept alive by ``renew`` calls instead of a connection.

        Args:
            instance: The instance to register.
            ttl_ms: The lease duration. With 0, the instance stays until it is deregistered.
            suspect_ms: If nonzero and less than ``ttl_ms``, the time without a renewal after which
                the instance becomes suspect.
            health: The initial health state.
            why: The reason for the health state.
            cause: The state of another API that ``health`` represents.
            checks: The checks that replace the instance's current checks, or None to keep them.
            sender: The client's address, if known, which lets the node test a silent port.

        Returns:
            The result of the registration.

        Raises:
            Invalid: A field of the instance, a check or ``why`` is malformed or too large.
        """
        node = self.node
        principal = PRINCIPAL.get()
        instance = validate_instance(instance)
        if why:
            validate_why(why)

        # A permanent instance has no session.
        session = _lease_of(instance.service, instance.id) if ttl_ms else ""
        command: Register | RegisterChecked = Register(instance, session, health, why, cause)
        if checks is not None:
            command = RegisterChecked(Register(instance, session, health, why, cause), checks)
            validate_fields(command)
        if principal is not None:
            principal.require((command,))

        # If the id is already registered, the request may come from a new process that takes over.
        service = node.catalog.services.by_name.get(instance.service)
        row = None if service is None else service.rows.get(instance.id)
        has_new_address = row is None or not has_address_of(row, instance)
        if instance.incarnation:
            validate_incarnation(node.catalog, instance.service, instance.id, instance.incarnation)
            command = prepare_takeover(node.catalog, command)
        elif row is not None and has_new_address:
            command = without_old_checks(node.catalog, command)

        # Renew the lease if this node already owns it with the same durations. Otherwise, attach it
        # in the same write as the registration.
        owned = node.owned(session) if session else None
        grace_ms = min(suspect_ms, ttl_ms) if suspect_ms else ttl_ms
        origin = origin_of(sender, principal)
        has_same_lease = (
            owned is not None
            and owned.ttl_ns == ttl_ms * 1_000_000
            and owned.grace_ns == grace_ms * 1_000_000
        )
        needs_attach = bool(session) and not has_same_lease

        commands: list[Command] = [command]
        if owned is not None and has_same_lease:
            if has_new_address:
                owned.origin = origin
            node.sessions.renew(owned, node.clock(), origin)
        elif needs_attach:
            assert 0 < grace_ms <= ttl_ms <= NUMBER_MAX, "Each API limits the lease."
            # The permission to register with a session includes the permission to attach it.
            commands.insert(0, Attach(session, node.name, ttl_ms, grace_ms))

        done = await self._writer.submit(principal, commands)
        # An Attach creates the session even if the registration is rejected, so track its lease.
        if needs_attach:
            attach_outcome = done.outcomes[0]
            attachment = Attachment(unwrap(attach_outcome))
            node.own_session(session, attachment, ttl_ms, grace_ms, connection=None, origin=origin)

        register_outcome = done.outcomes[-1]
        try:
            incarnation = unwrap(register_outcome)  # This raises the error of a rejected command.
            is_new = row is None
            return Registered(done.revision, incarnation, instance, is_new, has_new_address)
        except UnknownSession:  # Another node has just expired the session.
            self.node.sessions.untrack(session)

        # The node no longer tracks the expired session, so this attempt attaches a new one.
        return await self.register(
            instance,
            ttl_ms=ttl_ms,
            suspect_ms=suspect_ms,
            health=health,
            why=why,
            cause=cause,
            checks=checks,
            sender=sender,
        )

    async def renew(
        self, service: str, instance_id: str, incarnation: int = 0, sender: str = ""
    ) -> Revision:
        """Renew the lease of an instance that was registered with ``register``."""
        lease = _lease_of(service, instance_id)
        # A renewal needs the same grant as attaching the lease, so this command is only checked,
        # never written. The grant also allows seeing the service, so no filtered view is needed.
        require(Attach(lease, self.node.name, ttl_ms=0, grace_ms=0))
        if self.node.is_cut_off:
            await self.node.freshness.require_majority()

        try:
            record = self.unfiltered.record(service, instance_id)
        except (UnknownService, UnknownInstance):
            # The instance may have just been registered through another node. Catch up with the
            # log, and then repeat the lookup.
            await self.node.barrier()
            record = self.unfiltered.record(service, instance_id)

        if incarnation:
            validate_incarnation(self.node.catalog, service, instance_id, incarnation)
        if record.session == "":
            return self.node.revision  # A permanent instance has no lease.
        if record.session != lease:
            raise Rejected(
                f"{service}/{instance_id} is kept alive by its provider's connection and cannot "
                "be renewed. To renew an instance over HTTP, register it over HTTP."
            )

        owned = self.node.owned(record.session)
        is_suspect = has_silent_session(record)
        origin = origin_of(sender, PRINCIPAL.get())
        if owned is not None and not is_suspect:
            self.node.sessions.renew(owned, self.node.clock(), origin)
        else:
            await self._renew_elsewhere(record.session, origin, is_suspect=is_suspect)
            # This lookup raises if the instance was evicted before the renewal took effect.
            self.unfiltered.record(service, instance_id)
        return self.node.revision

    async def _renew_elsewhere(self, lease: str, origin: str, *, is_suspect: bool) -> None:
        """Forward a renewal to the node that owns the session, or take the session over on failure.

        A suspect session is always reattached to this node, because reattaching clears the suspect
        state.
        """
        node = self.node
        session = node.catalog.sessions.find(lease)
        if session is None:
            raise UnknownSession("The session's lease has expired. Register the instance again.")

        if session.node != node.name and not is_suspect:
            with contextlib.suppress(Unavailable, UnknownSession):
                await node.peers.forward_renewal(session.node, lease)
                return

        done = await self.write([Attach(lease, node.name, session.ttl_ms, session.grace_ms)])
        attachment = Attachment(unwrap(done.outcomes[0]))
        node.own_session(
            lease, attachment, session.ttl_ms, session.grace_ms, connection=None, origin=origin
        )

    async def deregister(self, service: str, instance_id: str, incarnation: int = 0) -> Revision:
        """Remove an instance. An incarnation of 0 matches any incarnation."""
        commands: list[Command] = [Deregister(service, instance_id, incarnation)]
        lease = _lease_of(service, instance_id)
        # All incarnations of an instance share one session. If the request names a specific
        # incarnation, keep the session, because a newer incarnation may still be using it.
        ends_session = not incarnation and self.node.catalog.sessions.find(lease) is not None
        if ends_session:
            commands.append(Detach(lease))

        done = await self.write(commands)
        unwrap(done.outcomes[0])
        if ends_session:
            self.node.sessions.untrack(lease)
        return done.revision

    async def set_health(
        self,
        service: str,
        instance_id: str,
        health: Health,
        why: str = "",
        incarnation: int = 0,
        *,
        cause: Cause = "",
    ) -> Revision:
        """Set the health state of an instance. An incarnation of 0 matches any incarnation."""
        done = await self.write([SetHealth(service, instance_id, health, why, incarnation, cause)])
        unwrap(done.outcomes[0])
        return done.revision

    async def drain(
        self,
        service: str,
        instance_id: str,
        deadline_ms: int,
        incarnation: int = 0,
        *,
        is_stopping: bool = False,
    ) -> Drained:
        """Mark an instance as draining, and wait until every watcher has acknowledged the change.

        The wait times out after ``deadline_ms``. The result includes the number of watchers that
        did not acknowledge the change in time, and the nodes that could not be asked. With
        ``is_stopping``, there is no wait if no other usable instance could take over the calls.
        """
        await self.set_health(service, instance_id, "draining", "drain requested", incarnation)
        if is_stopping and not self._may_have_usable_instance(service):
            revision = self.visible().record(service, instance_id).revision
            return Drained(revision, watchers=0, unseen=0, unreached=(), is_last=True)
        return await self.confirm_drain(service, instance_id, deadline_ms)

    async def confirm_drain(self, service: str, instance_id: str, deadline_ms: int) -> Drained:
        """Wait until every watcher has acknowledged the last change of a draining instance."""
        # Wait for the revision of the record, not for that of the latest write. If the instance
        # was already draining, that write changed nothing, and watchers never receive it.
        revision = self.visible().record(service, instance_id).revision
        drains = self.node.observers.watches.drains
        peers = self.node.peers

        # Ask the other nodes while this node waits for its own watchers.
        remote = asyncio.ensure_future(peers.all_seen(service, revision, deadline_ms, instance_id))
        try:
            # Count the local watchers now. A task would start too late to count a blocking query,
            # which stops watching as soon as it has seen the change.
            own = await drains.all_seen(service, revision, deadline_ms / 1000, instance_id)
            others = await remote
        finally:
            remote.cancel()

        return Drained(
            revision,
            watchers=own.watchers + others.watchers,
            unseen=own.unseen + others.unseen,
            unreached=others.unreached,
            connections=own.connections + others.connections,
        )

    def _may_have_usable_instance(self, service: str) -> bool:
        """Return True if any site has a usable instance, or too many instances to check."""
        sites = () if self._sites is None else self._sites.others.values()
        catalogs = self.node.catalog, *(site.catalog for site in sites)
        for catalog in catalogs:
            entry = catalog.services.by_name.get(service)
            if not entry:
                continue
            # Decoding a large service for each of its stopping instances would block the loop.
            if len(entry) > ITEMS_MAX or any(is_resolvable(entry[key]) for key in entry):
                return True
        return False

    async def write(self, commands: list[Command]) -> Outcomes:
        """Commit commands in one log entry. A rejected command does not affect the others.

        Raises:
            Denied: The current principal may not run all of the commands.
        """
        return await self.submit(commands)

    def submit(self, commands: list[Command], validated: Command | None = None) -> Done:
        """Start a ``write``. ``validated`` is a command whose fields are known to be valid."""
        principal = PRINCIPAL.get()
        check_write(principal, commands, validated)
        return self._writer.submit(principal, commands)

    async def write_setting(self, commands: list[Command]) -> Outcomes:
        """Commit commands like ``write``, but send them to the next leader if the leader is lost.

        The write gets a unique client id, so the catalog applies it only once. This spares an
        operator from checking by hand whether a change of the settings has taken effect.
        """
        return await write_for(self.node, PRINCIPAL.get(), commands, is_repeated=True)

    async def write_as_node(self, commands: list[Command]) -> Outcomes:
        """Commit commands with the node's own authority, whatever the current principal may do."""
        return await write_for(self.node, None, commands)

    # Sessions and the cluster

    def is_connected(self, service: str, instance_id: str) -> bool:
        """Return True if an instance is kept alive by a connection rather than by renewals."""
        record = self.visible().catalog.find(service, instance_id)
        return record is not None and record.session not in ("", _lease_of(service, instance_id))

    def holdings(self, session_id: str) -> list[Holding]:
        """Return the instances that a session keeps alive."""
        session = self.node.catalog.sessions.find(session_id)
        if session is None:
            return []

        instances = [record.instance for record in self.node.catalog.held(session)]
        return [
            Holding(instance.service, instance.id, instance.incarnation) for instance in instances
        ]

    async def backup(self, consistency: Consistency) -> tuple[Revision, Iterator[bytes]]:
        """Take a snapshot, and return its revision and the chunks of the snapshot file."""
        require_request(wire.BACKUP, "take a snapshot")
        # In mixed mode, a client without a token has no principal and passes the check above.
        if PRINCIPAL.get() is None and self.node.catalog.mode == "mixed":
            raise Denied("Taking a snapshot requires an admin token.")
        if consistency == "linearizable":
            await self.node.barrier()

        revision, chunks = self.node.dump()
        snap = SnapshotMeta(index=revision, ballot=NO_BALLOT, kind=KIND_BATCH, chain=0)
        return revision, backup(snap, chunks, cluster=int(self.node.cluster, 16))

    async def cluster(self, request: ClusterRequest) -> ClusterState:
        """List or change the members of the cluster, or raise the cluster version."""
        require_request(wire.CLUSTER, "view or change cluster members")
        node = self.node
        peers = self.node.peers
        if request.operation != "status" and not effective_identity(PRINCIPAL.get()).grants.admin:
            raise Denied("Only an admin may change the cluster. Use an admin token.")

        if request.operation != "upgrade":
            return await peers.handle(request)

        await node.barrier()
        await self.cluster_version.upgrade(self.write)
        if peers.are_possible:
            return await peers.handle(ClusterRequest("status"))
        return _state_without_members(node)

    # The node itself

    def status(self, principal: Principal | None = None) -> NodeStatus:
        """Return the node's status.

        Warnings about other clients are included only if the principal may inspect all services.
        """
        identity = effective_identity(principal or PRINCIPAL.get())
        return status_of(
            self.node,
            self._sites,
            self.cluster_version.builds(),
            names_clients=may_inspect(identity, ""),
            shows=partial(may_request, identity, wire.RESOLVE),
            http_port=self.port_of("http"),
            https_port=self.port_of("https"),
        )

    def port_of(self, listener: str) -> int:
        """Return the port of a listener, such as "https", or 0 if that listener is not open."""
        address = self._addresses.get(listener)
        if address is None:
            return 0
        _, port = split_host_port(address)
        return port


def _state_without_members(node: Node) -> ClusterState:
    """Return the cluster state of an in-memory node, which cannot have peers."""
    status = node.engine.status
    return ClusterState(
        node=node.name,
        cluster=node.cluster,
        engine=status.engine,
        epoch=status.epoch,
        released=status.released,
        leader=status.leader,
        last=node.revision,
        commit=node.revision,
        members=[],
    )


def _lease_of(service: str, instance_id: str) -> str:
    """Return the id of the session that ``register`` creates for an instance with a TTL."""
    return f"{LEASE_PREFIX}{service}/{instance_id}"
