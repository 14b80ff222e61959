"""Let an admin read and write the record of a deployed application, by its source name."""

from typing import Final

from waypost._base.protocol.native.application_requests import validate_put_application
from waypost._base.protocol.native.applications import ApplicationState
from waypost._base.protocol.native.commands import PutApplication
from waypost._base.protocol.native.configuration import validate_source
from waypost._server.catalog.configuration.applications import has_room, replicas_of
from waypost._server.registry.auth.principals import PRINCIPAL, identity_grants
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively
from waypost.errors import Denied
from waypost.model import TTL_MS_DEFAULT

# How long after a restore a suspect instance counts as alive. A restore makes every instance
# suspect, and a running provider returns within the default lease.
_RECONNECT_MS: Final = TTL_MS_DEFAULT


class ApplicationOperations:
    def __init__(self, registry: NodeRegistry) -> None:
        self._registry = registry
        self._node = registry.node

    async def handle(self, request: str | PutApplication) -> ApplicationState | None:
        """Read an application's state if ``request`` is a source name, or else write a record.

        Raises:
            Denied: The principal is not an admin.
            Invalid: The request is malformed or too large.
            Rejected: Another deploy has begun, or the registry has too many records.
        """
        self._require_admin()
        await self._node.barrier()
        self._require_admin()  # The first check may have used stale data.

        if isinstance(request, str):
            return await self._read(validate_source(request))

        done = await self._registry.write_setting([validate_put_application(request)])
        unwrap(done.outcomes[0])
        return None

    async def _read(self, source: str) -> ApplicationState:
        catalog = self._node.catalog
        stored = catalog.applications.get(source)
        if stored is None:
            is_full = not has_room(catalog)
            return ApplicationState(record=None, cluster_version=catalog.version, is_full=is_full)

        record = stored.record
        since_restore_ms = self._node.writes.cluster_ms(self._node.clock()) - catalog.restored_ms
        is_just_restored = bool(catalog.restored_as) and since_restore_ms < _RECONNECT_MS

        alive = dict[str, set[str]]()
        hosts = dict[str, dict[str, str]]()
        for name, program in record.programs.items():
            async for replica in cooperatively(replicas_of(catalog, program)):
                if is_just_restored or not replica.is_suspect:
                    alive.setdefault(replica.machine, set()).add(name)
                if replica.host and not replica.is_suspect:
                    hosts.setdefault(replica.machine, {})[name] = replica.host

        return ApplicationState(
            record=record,
            alive={machine: tuple(sorted(names)) for machine, names in alive.items()},
            cluster_version=catalog.version,
            hosts=hosts,
        )

    def _require_admin(self) -> None:
        principal = PRINCIPAL.get()
        if principal is not None:
            principal.refresh()

        catalog = self._node.catalog
        is_unprotected = catalog.mode == "open" and not catalog.identities.has_admin
        if not (is_unprotected or identity_grants(principal).admin):
            raise Denied(
                "Only an admin may read or write the record of an application. Use an admin token."
            )
