"""Find the records of Nacos hosts in the catalog, and the service to which a new host belongs.

To save time, the code below searches a record's encoded row for the bytes of a value before
decoding it.
"""

from collections.abc import Iterable
from typing import Final

from msgspec.structs import replace

from waypost._base.protocol.native.commands import Deregister
from waypost._compat.nacos.instances import Host, cluster_of, id_of, is_ephemeral
from waypost._compat.nacos.names import NacosName, name_of
from waypost._server.catalog.rows import Row, pack, unpack
from waypost._server.catalog.tables.services import ServiceEntry, key_of
from waypost._server.registry.auth.principals import require
from waypost._server.registry.node import Node
from waypost._server.runtime.chunking import batches, cooperatively
from waypost.model import NACOS_NAME_KEY, NO_PORT, InstanceKey, Record, ServiceName, SessionId

_PACKED_NAME_KEY: Final = pack(NACOS_NAME_KEY)


def claimant_of(rows: Iterable[Row]) -> NacosName | None:
    """Return the Nacos name that claims a service, or None if none does.

    That is the name of the oldest instance that was registered through the Nacos API.
    """
    for row in rows:
        if _PACKED_NAME_KEY not in row:
            continue
        instance = unpack(row).instance
        if NACOS_NAME_KEY in instance.meta:
            return name_of(instance)
    return None


def claimant_in(service: ServiceEntry | None) -> NacosName | None:
    """Return the Nacos name that claims a service, or None if there is no such service or name."""
    return None if service is None else claimant_of(service.rows.values())


class HostFinder:
    def __init__(self, node: Node) -> None:
        self._node = node

    def service_of(self, name: NacosName) -> ServiceName:
        """Return the Waypost service in which to register new instances of a Nacos name.

        Return an empty string if the plain service name is available but has no claimant yet.
        """
        if not name.plain:
            return name.hashed

        by_name = self._node.catalog.services.by_name
        claimant = claimant_in(by_name.get(name.plain))
        if claimant is not None:
            return name.plain if claimant == name else name.hashed

        # The plain name is free. If this Nacos name already has hosts under its hashed name, keep
        # the new ones with them.
        records = self._node.catalog.records(name.hashed)
        uses_hashed_name = any(name.includes(record.instance) for record in records)
        return name.hashed if uses_hashed_name else ""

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
            records = await self.at_address(name, host)
            if records:
                return replace(host, cluster_name=cluster_of(records[0].instance))
        return host

    async def at_address(self, name: NacosName, host: Host) -> list[Record]:
        """Return the Nacos records with this address and ``ephemeral`` flag, in any cluster."""
        if not 0 <= host.port <= 65_535:
            return []

        packed_address = pack(host.bare_ip) + pack(host.port or NO_PORT)
        records: list[Record] = []
        async for batch in cooperatively(batches(self._rows(name))):
            records += [unpack(row) for row in batch if packed_address in row]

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
        require(Deregister(self.service_of(name) or name.plain, ""))  # A permission check.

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
        """Return the key under which an operator's changes to a removed host are kept, if any."""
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
            service = self.service_of(name) or name.plain
        require(Deregister(service, id_of(name, host)))  # This only checks the permission.
        return record

    def holds_others(self, name: NacosName, host: Host, session_id: SessionId) -> bool:
        """Return True if the session may hold a different host in the same service."""
        session = self._node.catalog.sessions.find(session_id)
        services = (name.plain, name.hashed)
        if session is None or (name.plain not in session.held and name.hashed not in session.held):
            return False

        own_id = id_of(name, host)
        by_name = self._node.catalog.services.by_name
        # In ``held``, services and instance ids alternate.
        for service, instance_id in zip(session.held[::2], session.held[1::2], strict=True):
            if service in services and instance_id != own_id and service in by_name:
                row = by_name[service].rows.get(instance_id, b"")
                # ``held`` may still list an instance that was removed or taken over. The encoded
                # row contains the id of the session that holds the instance now.
                if session_id.encode() in row:
                    return True
        return False
