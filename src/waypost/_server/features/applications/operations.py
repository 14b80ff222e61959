"""Read and write the record of an application, and list the states of its programs."""

from typing import Final

from waypost._base.protocol.native import wire
from waypost._base.protocol.native.application_requests import validate_put_application
from waypost._base.protocol.native.applications import ApplicationState
from waypost._base.protocol.native.commands import PutApplication
from waypost._base.protocol.native.configuration import validate_source
from waypost._base.protocol.native.placements import ApplicationList
from waypost._base.protocol.native.programs import ProgramList
from waypost._server.catalog.access.grants import viewed_namespace
from waypost._server.catalog.configuration.applications import has_room, replicas_of
from waypost._server.features.applications.placements import PlacementStates
from waypost._server.features.applications.programs import ProgramStates
from waypost._server.features.diagnostics.visibility import is_in_namespace
from waypost._server.registry.auth.principals import (
    PRINCIPAL,
    effective_identity,
    identity_grants,
    require_request,
)
from waypost._server.registry.metrics import Metric
from waypost._server.registry.operations.node_registry import NodeRegistry
from waypost._server.registry.writes.errors import unwrap
from waypost._server.runtime.chunking import cooperatively, in_slices
from waypost._server.runtime.problems import Shows
from waypost.errors import Denied
from waypost.model import TTL_MS_DEFAULT

# How long after a restore a suspect instance counts as alive. A restore makes every instance
# suspect, and a running provider returns within the default lease.
_RECONNECT_MS: Final = TTL_MS_DEFAULT


class ApplicationOperations:
    def __init__(
        self, registry: NodeRegistry, programs: ProgramStates, placements: PlacementStates
    ) -> None:
        self._registry = registry
        self._node = registry.node
        self._programs = programs
        self._placements = placements

    async def listed(self, chosen: str = "") -> ApplicationList:
        """Return the programs of the deployed applications that a viewer may see, by machine."""
        self._node.admit("list")
        namespace = viewed_namespace(effective_identity(PRINCIPAL.get()).grants)
        if not namespace:
            require_request(wire.CLUSTER, "view the deployed applications")
        return await in_slices(self._placements.list_applications(namespace, chosen))

    async def programs(self, name: str = "", namespace: str = "") -> ProgramList:
        """Return the visible workers and jobs of a namespace, or the named one with all runs."""
        self._node.admit("list")
        is_visible = self._registry.visible().catalog.shows

        def shows(program: str) -> bool:
            return is_in_namespace(namespace, program) and is_visible(program)

        if not name:
            return ProgramList(await self._programs.list_states(shows))
        health = self._programs.judge(name, with_all_runs=True) if shows(name) else None
        return ProgramList([health] if health else [])

    async def metrics(self, shows: Shows) -> list[Metric]:
        return await self._programs.metrics(shows) + self._placements.metrics(shows)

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
