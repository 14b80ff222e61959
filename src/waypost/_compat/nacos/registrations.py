"""Register and deregister Nacos hosts, for both the gRPC and the HTTP API.

An ephemeral host either belongs to its connection's session or has a lease that heartbeats renew. A
persistent host remains until it is deregistered, and the registry probes its port, as Nacos does.

A host that registers again keeps its incarnation. After a failover, a client can therefore take
over its records without disturbing consumers and without undoing an operator's drain.

A Nacos name maps to two Waypost services, ``name.plain`` and ``name.hashed``. Several Nacos names
can have the same plain name. The first to register there *owns* it, and the others use their hashed
names. The commands for a registration are *settled* if its service is known before the write.
"""

import contextlib
from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from waypost._compat.nacos.instances import (
    BEAT_MS,
    Host,
    cluster_of,
    health_of,
    id_of,
    instance_of,
    is_ephemeral,
    timeouts_ms,
)
from waypost._compat.nacos.names import NacosName, name_of
from waypost._net.host_port import join_host_port
from waypost._protocol.health_checks import Check
from waypost._protocol.native.commands import Command, Deregister, Register, SetHealth
from waypost._server.catalog.leases import has_silent_session
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.services import ServiceEntry, key_of
from waypost._server.features.container import Features
from waypost._server.registry.auth.principals import require
from waypost._server.registry.node import Node
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import batches, cooperatively
from waypost.errors import Invalid, UnknownInstance, UnknownService, UnknownSession
from waypost.model import NACOS_NAME_KEY, NO_PORT, InstanceKey, Record, ServiceName, SessionId
from waypost.model._limits import TTL_MS_MAX, TTL_MS_MIN

BATCH_MAX: Final = 2_000
"""The maximum number of hosts in a batch registration.

The whole batch must fit in a single write to the log.
"""
_PACKED_DISABLED: Final = pack("nacos_disabled")
_PACKED_NAME_KEY: Final = pack(NACOS_NAME_KEY)
"""Strings as they appear in an encoded row. Searching for them is faster than decoding the row."""


def owner_of(rows: Iterable[Row]) -> NacosName | None:
    """Return the Nacos name that owns a service.

    The owner is the name used by the oldest instance that was registered through the Nacos API.
    Return None if the service has no such instance.
    """
    for row in rows:
        if _PACKED_NAME_KEY not in row:  # This test is faster than decoding the row.
            continue
        instance = unpack(row).instance
        if NACOS_NAME_KEY in instance.meta:
            return name_of(instance)
    return None


def _owner_in(service: ServiceEntry | None) -> NacosName | None:
    return None if service is None else owner_of(service.rows.values())


class Registrations:
    """Writes Nacos hosts to the registry on behalf of the current task's principal."""

    def __init__(self, node: Node, features: Features) -> None:
        self._node = node
        self._registry = features.registry
        self._checks = features.checks

    def find(self, name: NacosName, host: Host) -> Record | None:
        """Return a host's record in this node's catalog, which may lack the latest writes."""
        instance_id = id_of(name, host)
        by_name = self._node.catalog.services.by_name
        for service in (name.plain, name.hashed):
            row = by_name[service].rows.get(instance_id) if service in by_name else None
            if not row:
                continue
            record = unpack(row)
            if service == name.plain or name.includes(record.instance):
                return record
        return None

    async def locate(self, name: NacosName, host: Host) -> Host:
        """Return the host with the cluster in which its address is registered, if there is one.

        Nacos identifies an instance by its address, so clients often omit the cluster when they
        send a heartbeat or deregister. A registration in the host's own cluster takes precedence.
        """
        # The host may have just registered through another node, so catch up and look again.
        if self.find(name, host) is None:
            await self._node.barrier()
        if self.find(name, host) is None:
            records = await self._at_address(name, host)
            if records:
                return replace(host, cluster_name=cluster_of(records[0].instance))
        return host

    async def _at_address(self, name: NacosName, host: Host) -> list[Record]:
        """Return the Nacos registrations that have the host's address and kind, in any cluster."""
        if not 0 <= host.port <= 65_535:
            return []

        packed = pack(host.bare_ip) + pack(host.port or NO_PORT)
        records: list[Record] = []
        async for batch in cooperatively(batches(self._rows(name))):
            records += [unpack(row) for row in batch if packed in row]

        def is_same_host(record: Record) -> bool:
            in_its_cluster = replace(host, cluster_name=cluster_of(record.instance))
            has_same_id = record.instance.id == id_of(name, in_its_cluster)
            return has_same_id and is_ephemeral(record) == host.ephemeral

        return [record for record in records if is_same_host(record)]

    def _rows(self, name: NacosName) -> list[Row]:
        by_name = self._node.catalog.services.by_name
        services = [by_name[service] for service in (name.plain, name.hashed) if service in by_name]
        return [row for service in services for row in service.rows.values()]

    async def find_all(self, name: NacosName, hosts: list[Host]) -> list[Record]:
        """Return the current records of some hosts, or of all Nacos hosts if the list is empty.

        Raise ``Denied`` if the principal may not change the service.
        """
        await self._node.barrier()
        require(Deregister(self._service_of(name) or name.plain, ""))

        if hosts:
            records = [self.find(name, host) async for host in cooperatively(hosts)]
            distinct = {key_of(record): record for record in records if record}
            return list(distinct.values())

        return [
            record
            async for record in cooperatively(map(unpack, self._rows(name)))
            if NACOS_NAME_KEY in record.instance.meta and name.includes(record.instance)
        ]

    def retained_override(self, name: NacosName, host: Host) -> InstanceKey | None:
        """Return the key of the override that has outlived a host's registration, if any."""
        for service in (name.plain, name.hashed):
            key = service, id_of(name, host)
            if key in self._node.catalog.overrides.layers:
                return key
        return None

    async def find_latest(self, name: NacosName, host: Host) -> Record | None:
        """Look up the current record of an instance that the client wants to change.

        Wait for all committed writes first, because the instance may have just been registered
        through another node. Raise ``Denied`` if the principal may not change the instance.
        """
        await self._node.barrier()
        record = self.find(name, host)
        if record:
            service = record.instance.service
        else:
            service = self._service_of(name) or name.plain
        require(Deregister(service, id_of(name, host)))
        return record

    def holds_others(self, name: NacosName, host: Host, session: SessionId) -> bool:
        """Return True if the session may hold a different host in the same service."""
        opened = self._node.catalog.sessions.find(session)
        services = (name.plain, name.hashed)
        if opened is None or (name.plain not in opened.held and name.hashed not in opened.held):
            return False

        own_id = id_of(name, host)
        by_name = self._node.catalog.services.by_name
        # In ``held``, services and instance ids alternate.
        for service, instance_id in zip(opened.held[::2], opened.held[1::2], strict=True):
            if service in services and instance_id != own_id and service in by_name:
                row = by_name[service].rows.get(instance_id, b"")
                # The encoded row contains the id of the session that holds the instance.
                if session.encode() in row:
                    return True
        return False

    def settled_commands(self, name: NacosName, host: Host, session: SessionId) -> list[Command]:
        """Return the commands that register an ephemeral host in a single write.

        Return an empty list if the registration may need more than one write.
        """
        usual = self._node.catalog.services.by_name.get(name.plain or name.hashed)
        # Usually the instance is either new or already belongs to this session. Both cases can be
        # detected without decoding the stored row, which is faster.
        if usual is not None:
            instance = instance_of(name, host, usual.name)
            row = usual.rows.get(instance.id)
            if row is None:
                is_settled = self._service_of(name) == usual.name
            else:
                is_settled = session.encode() in row and _PACKED_DISABLED not in row
            if is_settled:
                return [Register(instance, session, *health_of(host))]

        before = self.find(name, host)
        service = self._service_of(name) if before is None else before.instance.service
        return _commands(name, host, service, before, session) if service else []

    async def register(self, name: NacosName, host: Host, session: SessionId, sender: str) -> None:
        """Register a host.

        An ephemeral host belongs to ``session``. If ``session`` is empty, the host gets a lease
        instead. ``sender`` is the client's address.
        """
        before = self.find(name, host)
        service = self._service_of(name) if before is None else before.instance.service
        await self._put(name, host, service or name.plain, session, sender)

        if service:
            return

        # The plain name had no owner before the write, so check which name owns it now.
        owner = _owner_in(self._node.catalog.services.by_name.get(name.plain))
        # Another Nacos name maps to the same plain service name and registered there first. Move
        # this instance to the service with the hashed name, which cannot collide.
        if owner not in (name, None):
            await self._registry.deregister(name.plain, id_of(name, host))
            await self._put(name, host, name.hashed, session, sender)

    async def register_address(self, name: NacosName, host: Host, sender: str) -> None:
        """Register a host without a connection, replacing its address in any other cluster."""
        # The client may have sent its previous write to another node.
        await self._node.barrier()
        is_new = self.find(name, host) is None
        others = await self._at_address(name, host) if is_new else []
        await self.register(name, host, "", sender)
        for record in others:
            if not self._registry.is_connected(*key_of(record)):
                await self.remove(record)

    async def renew(self, name: NacosName, host: Host, sender: str) -> Record | None:
        """Handle a heartbeat. Return the record, or None if the host must be registered again."""
        record = await self.find_latest(name, await self.locate(name, host))
        if record is None:
            return None

        try:
            if not self._registry.is_connected(*key_of(record)):
                await self._registry.renew(*key_of(record), sender=sender)
                if record.cause == "nacos_unhealthy":
                    await self._registry.set_health(*key_of(record), "passing")
        except (UnknownService, UnknownInstance, UnknownSession):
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

        retained = {instance_of(name, host, name.hashed).id async for host in cooperatively(hosts)}
        # If no Nacos name owns the plain name yet, register one host first. That decides the
        # service for the whole batch.
        if hosts and not self._service_of(name):
            await self.register(name, hosts[0], session, "")
        service = self._service_of(name) or name.plain

        catalog = self._node.catalog
        commands: list[Command] = []
        async for host in cooperatively(hosts):
            commands += _commands(name, host, service, self.find(name, host), session)

        opened = catalog.sessions.find(session)
        registered = [] if opened is None else [record.instance for record in catalog.held(opened)]
        if not hosts:
            # Clients deregister a batch by sending an empty one. The hosts may belong to an earlier
            # connection, and only their address shows that it was this client's.
            registered += [
                record.instance
                async for record in cooperatively(catalog.records(service))
                if has_silent_session(record) and record.instance.host == sender
            ]

        gone = [
            instance
            for instance in registered
            if instance.id not in retained and name_of(instance) == name
        ]
        commands += [Deregister(instance.service, instance.id) for instance in gone]
        if commands:
            await self._write(commands)

    async def deregister(self, name: NacosName, host: Host) -> None:
        """Deregister a host.

        As in Nacos, do nothing if the host is not registered, belongs to a gRPC connection, or was
        registered with a different ``ephemeral`` flag.
        """
        record = await self.find_latest(name, await self.locate(name, host))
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
        take_over = Register(record.instance, "", record.health, record.why, record.cause)
        remove = Deregister(*key_of(record), record.instance.incarnation)
        await self._registry.write([take_over, remove])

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
        if host.enabled and before.cause == "nacos_disabled":
            commands.append(SetHealth(current.service, current.id, "passing"))
        elif not host.enabled and health != "draining":
            health, why, cause = health_of(host)
            commands.append(SetHealth(current.service, current.id, health, why, cause=cause))

        if commands:
            await self._write(commands)

    def _service_of(self, name: NacosName) -> ServiceName:
        """Return the Waypost service in which to register new instances of a Nacos name.

        Return an empty string if the plain service name is available but no Nacos name owns it yet.
        """
        if not name.plain:
            return name.hashed

        by_name = self._node.catalog.services.by_name
        owner = _owner_in(by_name.get(name.plain))
        if owner is not None:
            return name.plain if owner == name else name.hashed

        records = self._node.catalog.records(name.hashed)
        return name.hashed if any(name.includes(record.instance) for record in records) else ""

    async def _put(
        self, name: NacosName, host: Host, service: ServiceName, session: SessionId, sender: str
    ) -> None:
        """Write a host to ``service``: in a session, with a lease, or with a TCP check."""
        before = self.find(name, host)
        registry = self._registry
        if session:
            await self._write(_commands(name, host, service, before, session))
            return

        if before is not None and host.ephemeral and registry.is_connected(*key_of(before)):
            # The instance was registered over a gRPC connection that is still open. Leave the
            # instance in that connection's session. A lease would expire, because the gRPC client
            # does not send heartbeats.
            await self._update_connected(name, before, host)
            return

        checks: tuple[Check, ...] | None = None
        _, suspect_ms, ttl_ms = timeouts_ms(host.metadata)
        suspect_ms = _within_lease_limits(suspect_ms)
        ttl_ms = _within_lease_limits(ttl_ms)
        if host.ephemeral:
            _refuse_if_persistent(before)
        else:
            # Ignore the health that the client reported. A TCP check determines the health of a
            # persistent host.
            host = replace(host, healthy=True)
            ttl_ms = 0
            checks = self._checks.checks_from(sender, [_check_of(name, host)])

        instance = instance_of(name, host, service)
        health, why, cause = health_of(host)
        await registry.register(
            instance,
            ttl_ms=ttl_ms,
            suspect_ms=suspect_ms,
            health=health,
            why=why,
            cause=cause,
            checks=checks,
            sender=sender,
        )

        if before is not None and before.cause == "nacos_disabled" and host.enabled:
            await registry.set_health(service, instance.id, health, why, cause=cause)

    async def _write(self, commands: list[Command]) -> None:
        done = await self._registry.write(commands)
        for outcome in done.outcomes:
            unwrap(outcome)


def _commands(
    name: NacosName, host: Host, service: ServiceName, before: Record | None, session: SessionId
) -> list[Command]:
    """Return the commands that register an ephemeral host whose current record is ``before``."""
    instance = instance_of(name, host, service)
    health, why, cause = health_of(host)
    if before is None:
        return [Register(instance, session, health, why, cause)]

    _refuse_if_persistent(before)
    if before.session != session:
        instance = replace(instance, incarnation=before.instance.incarnation)

    commands: list[Command] = [Register(instance, session, health, why, cause)]
    if before.cause == "nacos_disabled" and host.enabled:
        commands.append(SetHealth(service, instance.id, health, why, cause=cause))
    return commands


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
