"""Register and deregister Nacos hosts, for both the gRPC and the HTTP API.

There are three kinds of hosts:

- An ephemeral host that was registered over gRPC belongs to the session of its connection.
- An ephemeral host that was registered over HTTP has a lease, which heartbeats renew.
- A persistent host remains until it is deregistered. The registry probes its port, as Nacos does.

``name.plain`` is "" if a Nacos name has no plain name. ``HostFinder.service_of`` chooses between
the plain and the hashed name, and returns "" while the plain name has no claimant.

A host that a client registers as disabled is draining, with the cause "nacos_disabled". The catalog
does not end a drain when the same instance registers again, so enabling such a host takes an
additional ``SetHealth`` command.
"""

import contextlib
from typing import Final

from msgspec.structs import replace

from waypost._base.net.host_port import join_host_port
from waypost._base.protocol.health_checks import Check
from waypost._base.protocol.native.commands import (
    Command,
    Deregister,
    Register,
    SetHealth,
    all_or_nothing,
)
from waypost._compat.nacos.host_finder import HostFinder, claimant_in
from waypost._compat.nacos.instances import (
    BEAT_MS,
    Host,
    health_of,
    id_of,
    instance_of,
    is_ephemeral,
    timeouts_ms,
)
from waypost._compat.nacos.names import NacosName, name_of
from waypost._server.catalog.instances.sessions import has_suspect_session
from waypost._server.catalog.rows import pack
from waypost._server.catalog.tables.services import key_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import require
from waypost._server.registry.node import Node
from waypost._server.registry.writes.errors import require_applied
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Invalid, UnknownInstance, UnknownService, UnknownSession
from waypost.model import NO_PORT, Instance, Record, ServiceName, SessionId
from waypost.model._limits import TTL_MS_MAX, TTL_MS_MIN

# The maximum number of hosts in a batch registration. The whole batch must fit in a single write to
# the log.
BATCH_MAX: Final = 2_000

_NO_LEASE: Final = 0  # The `ttl_ms` of an instance that never expires.
# The encoded record of a disabled host contains these bytes.
_PACKED_DISABLED: Final = pack("nacos_disabled")


class Registrations:
    """Writes Nacos hosts to the registry on behalf of the current task's principal."""

    def __init__(self, node: Node, features: Features) -> None:
        self._node = node
        self._registry = features.registry
        self._checks = features.checks
        self._finder = HostFinder(node)

    def single_write_commands(
        self, name: NacosName, host: Host, session: SessionId
    ) -> list[Command]:
        """Return the one command that registers an ephemeral host, or [] if it may need more."""
        # The shortcut below covers the two most frequent cases, for which one ``Register`` command
        # is enough. It searches the host's encoded record (row), because decoding is slower.
        usual_service = self._node.catalog.services.by_name.get(name.plain or name.hashed)
        if usual_service is not None:
            instance = instance_of(name, host, usual_service.name)
            row = usual_service.rows.get(instance.id)
            is_new_host = row is None and self._finder.service_of(name) == usual_service.name
            is_own_enabled_host = (
                row is not None and session.encode() in row and _PACKED_DISABLED not in row
            )
            if is_new_host or is_own_enabled_host:
                return [Register(instance, session, *health_of(host))]

        before = self._finder.find(name, host)
        service = self._finder.service_of(name) if before is None else before.instance.service
        commands = _register_commands(name, host, service, before, session) if service else []
        return commands if len(commands) == 1 else []

    async def register(self, name: NacosName, host: Host, session: SessionId, sender: str) -> None:
        """Register a host.

        An ephemeral host belongs to ``session``. If ``session`` is empty, the host gets a lease
        instead. ``sender`` is the client's address.
        """
        before = self._finder.find(name, host)
        service = self._finder.service_of(name) if before is None else before.instance.service
        if service:
            await self._put(name, host, service, session, sender)
            return

        # The plain name has no claimant yet. Register there, and then check which name claims it.
        await self._put(name, host, name.plain, session, sender)
        if self._has_lost_plain_name(name):
            await self._registry.deregister(name.plain, id_of(name, host))
            await self._put(name, host, name.hashed, session, sender)

    async def register_address(self, name: NacosName, host: Host, sender: str) -> None:
        """Register a host that has no connection, and remove duplicates of its address.

        Nacos groups the hosts of a service into named clusters, and a host's id includes its
        cluster. A host that changes its cluster would therefore leave its old record behind.
        """
        # The client may have sent its previous write to another node.
        await self._node.barrier()
        is_new = self._finder.find(name, host) is None
        others = await self._finder.at_address(name, host) if is_new else []
        await self.register(name, host, session="", sender=sender)
        for record in others:
            if not self._registry.is_connected(*key_of(record)):
                await self.remove(record)

    async def renew(self, name: NacosName, host: Host, sender: str) -> Record | None:
        """Handle a heartbeat. Return the record, or None if the host must be registered again."""
        record = await self._finder.find_latest(name, await self._finder.locate(name, host))
        if record is None:
            return None

        try:
            if not self._registry.is_connected(*key_of(record)):
                await self._registry.renew(*key_of(record), sender=sender)
                if record.cause == "nacos_unhealthy":
                    await self._registry.set_health(*key_of(record), "passing")
        except UnknownService, UnknownInstance, UnknownSession:
            return None
        return record

    async def replace_all(
        self, name: NacosName, hosts: list[Host], session: SessionId, sender: str = ""
    ) -> None:
        """Replace all of a session's hosts in a service with the given hosts."""
        if len(hosts) > BATCH_MAX or not all(host.ephemeral for host in hosts):
            raise Invalid(
                f"A batch may contain at most {BATCH_MAX} instances, and all must be ephemeral. "
                "Register the others individually.",
                field="instances",
            )

        # Convert the hosts to validate all of them before the first write. Their ids are the same
        # in either service.
        new_ids = {instance_of(name, host, name.hashed).id async for host in cooperatively(hosts)}
        previous = self._instances_in_session(session)
        if not hosts:
            # Clients deregister a batch by sending an empty one. The hosts may still belong to
            # this client's earlier connection, whose session is suspect.
            service = self._finder.service_of(name) or name.plain
            previous += await self._suspect_instances_at(service, sender)

        # The removals come first, because the new hosts may need their room in the quota.
        commands: list[Command] = [
            Deregister(instance.service, instance.id)
            for instance in previous
            if instance.id not in new_ids and name_of(instance) == name
        ]
        claimed = self._finder.service_of(name)
        async for host in cooperatively(hosts):
            before = self._finder.find(name, host)
            commands += _register_commands(name, host, claimed or name.plain, before, session)
        if commands:
            await self._write(commands)

        if hosts and not claimed and self._has_lost_plain_name(name):
            commands = [Deregister(name.plain, instance_id) for instance_id in sorted(new_ids)]
            await self._write(commands)
            await self.replace_all(name, hosts, session, sender)

    def _has_lost_plain_name(self, name: NacosName) -> bool:
        """Return True if another Nacos name was faster, so the hosts need the hashed name."""
        claimant = claimant_in(self._node.catalog.services.by_name.get(name.plain))
        return claimant not in (name, None)

    async def deregister(self, name: NacosName, host: Host) -> None:
        """Deregister a host.

        As in Nacos, do nothing if the host is not registered, belongs to a gRPC connection, or was
        registered with a different ``ephemeral`` flag.
        """
        record = await self._finder.find_latest(name, await self._finder.locate(name, host))
        if (
            record is not None
            and is_ephemeral(record) == host.ephemeral
            and not self._registry.is_connected(*key_of(record))
        ):
            await self.remove(record)

    async def remove(self, record: Record) -> None:
        with contextlib.suppress(UnknownInstance, UnknownService):
            await self._registry.deregister(*key_of(record))

    async def remove_unless_alive(self, record: Record) -> None:
        """Deregister an instance whose session may belong to a connection on another node.

        The session may be left over from this client's previous connection, or it may belong to
        another client that is still connected. Only the other node can distinguish the two cases.
        This method therefore detaches the instance from the session before removing the instance.
        If the other connection is still open, its node notices the change and registers the
        instance again (see ``Standby``).
        """
        if not self._registry.is_connected(*key_of(record)):
            await self.remove(record)
            return
        detach = Register(record.instance, "", record.health, record.why, record.cause)
        remove = Deregister(*key_of(record), record.instance.incarnation)
        await self._registry.write([detach, remove])

    def _instances_in_session(self, session_id: SessionId) -> list[Instance]:
        catalog = self._node.catalog
        session = catalog.sessions.find(session_id)
        if session is None:
            return []
        return [record.instance for record in catalog.held(session)]

    async def _suspect_instances_at(self, service: ServiceName, address: str) -> list[Instance]:
        """Return a service's instances at an address whose sessions are suspect."""
        return [
            record.instance
            async for record in cooperatively(self._node.catalog.records(service))
            if has_suspect_session(record) and record.instance.host == address
        ]

    async def _update_connected(self, name: NacosName, before: Record, host: Host) -> None:
        """Update a provider's weight, metadata and enabled flag, keeping its session."""
        current = before.instance
        instance = replace(
            instance_of(name, host, current.service), incarnation=current.incarnation
        )
        health, why = self._node.catalog.declared(before)
        # Check the permission first, so that an unauthorized request fails even if it changes
        # nothing.
        require(SetHealth(current.service, current.id, "passing"))

        commands: list[Command] = []
        if instance != current:
            commands.append(Register(instance, before.session, health, why, before.cause))
        if _is_enabled_again(before, host):
            commands.append(SetHealth(current.service, current.id, "passing"))
        elif not host.enabled and health != "draining":
            health, why, cause = health_of(host)
            commands.append(SetHealth(current.service, current.id, health, why, cause=cause))

        if commands:
            await self._write(commands)

    async def _put(
        self, name: NacosName, host: Host, service: ServiceName, session: SessionId, sender: str
    ) -> None:
        """Write a host to ``service``, in the way that its kind requires."""
        before = self._finder.find(name, host)
        if session:
            await self._write(_register_commands(name, host, service, before, session))
        elif before is not None and host.ephemeral and self._registry.is_connected(*key_of(before)):
            # An HTTP request changes a host whose gRPC connection is still open. Leave the host in
            # that connection's session. A lease would expire, because the gRPC client does not
            # send heartbeats.
            await self._update_connected(name, before, host)
        else:
            await self._put_without_session(name, host, service, before, sender)

    async def _put_without_session(
        self, name: NacosName, host: Host, service: ServiceName, before: Record | None, sender: str
    ) -> None:
        """Register an ephemeral host with a lease, or a persistent host with a TCP check."""
        _, suspect_ms, removal_ms = timeouts_ms(host.metadata)
        if host.ephemeral:
            _refuse_if_persistent(before)
            ttl_ms = _within_lease_limits(removal_ms)
            checks = None
            health, why, cause = health_of(host)
        else:
            ttl_ms = _NO_LEASE
            checks = self._checks.checks_from(sender, [_check_of(name, host)])
            # Ignore the health that the client reported, because the check determines it.
            health, why, cause = health_of(replace(host, healthy=True))

        instance = instance_of(name, host, service)
        await self._registry.register(
            instance,
            ttl_ms=ttl_ms,
            suspect_ms=_within_lease_limits(suspect_ms),
            health=health,
            why=why,
            cause=cause,
            checks=checks,
            sender=sender,
            ends_drain=_is_enabled_again(before, host),
        )

    async def _write(self, commands: list[Command]) -> None:
        write = all_or_nothing(commands)
        require_applied(write, (await self._registry.write(write)).outcomes)


def _register_commands(
    name: NacosName, host: Host, service: ServiceName, before: Record | None, session: SessionId
) -> list[Command]:
    """Return the commands that register an ephemeral host whose current record is ``before``."""
    instance = instance_of(name, host, service)
    health, why, cause = health_of(host)
    if before is None:
        return [Register(instance, session, health, why, cause)]

    _refuse_if_persistent(before)
    if before.session != session:
        # The client has probably reconnected. The catalog would take a new session for a restart,
        # which disturbs consumers and undoes an operator's drain. Prevent that by stating the old
        # incarnation (the number of this run), which the catalog keeps by itself within a session.
        instance = replace(instance, incarnation=before.instance.incarnation)

    commands: list[Command] = [Register(instance, session, health, why, cause)]
    if _is_enabled_again(before, host):
        commands.append(SetHealth(service, instance.id, health, why, cause=cause))
    return commands


def _is_enabled_again(before: Record | None, host: Host) -> bool:
    """Return True if a client enables a host that was disabled, which requires ``SetHealth``."""
    return before is not None and before.cause == "nacos_disabled" and host.enabled


def _within_lease_limits(timeout_ms: int) -> int:
    return min(max(timeout_ms, TTL_MS_MIN), TTL_MS_MAX)


def _refuse_if_persistent(before: Record | None) -> None:
    if before is not None and not is_ephemeral(before):
        raise Invalid(
            f"{join_host_port(before.instance.host, before.instance.port)} is already registered "
            "as a persistent instance. Deregister it first with ephemeral=false.",
            field="ephemeral",
        )


def _check_of(name: NacosName, host: Host) -> Check:
    target = join_host_port(host.bare_ip, host.port or NO_PORT)
    return Check(id_of(name, host), "TCP port", "tcp", target, interval_ms=BEAT_MS, up_after=1)
