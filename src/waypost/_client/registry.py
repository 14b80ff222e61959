"""The verbs of the client: register, resolve, watch, pick and the rest, for asyncio.

One ``Registry`` is one session and one connection, whatever it is used for.  It connects in the
background and reconnects by itself; then it registers again what it had registered, and continues
its watches.

Its verbs run on one event loop, from whichever loop they are awaited.  After ``connect`` that is
the loop of the thread for clients (``client_thread``).
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Final

import msgspec

from waypost._client.check import Check
from waypost._client.core import ClientCore
from waypost._client.desired_state import HOST_TO_FIND, error_of
from waypost._client.live_views import Watch
from waypost._client.registration import PendingRegistration, Registration, RegistrationRequest
from waypost._client.service import LiveService, Service
from waypost._client.thread import (
    client_loop_of,
    on_client_loop,
)
from waypost._protocol import wire
from waypost._protocol.agents.descriptions import Description, as_meta
from waypost._protocol.commands import Deregister, Refused, SetHealth
from waypost._protocol.queries import select
from waypost._protocol.wire import ServiceSummary
from waypost.balance import DEFAULT_POLICY, PolicyName
from waypost.balance.load_weights import REPORT_S
from waypost.errors import Unavailable, UnknownInstance, WaypostError
from waypost.model import (
    GRACE_MS_DEFAULT,
    TTL_MS_DEFAULT,
    Health,
    HealthFilter,
    Instance,
    LoadReport,
    Query,
    Record,
    Revision,
    ServiceName,
    Source,
    validate_instance_id,
    validate_service,
)

log = logging.getLogger("waypost.client")

TTL_DEFAULT_S: Final = TTL_MS_DEFAULT / 1000
GRACE_DEFAULT_S: Final = GRACE_MS_DEFAULT / 1000


class ResolveResult(msgspec.Struct, frozen=True, gc=False):
    """The instances of a service, and how fresh that is."""

    records: tuple[Record, ...]
    revision: Revision
    age: float
    """Seconds that it may be behind."""
    source: Source
    """``leader`` or ``follower``; ``cache`` or ``disk`` if no registry could be reached."""

    @property
    def instances(self) -> tuple[Instance, ...]:
        """The instances, without what the registry knows about them."""
        return tuple(record.instance for record in self.records)


class ServiceList(msgspec.Struct, frozen=True, gc=False):
    """Every service, in numbers, and how fresh that is."""

    services: tuple[ServiceSummary, ...]
    revision: Revision
    age: float
    source: Source


class Registry:
    """A registry, as this process sees it.  Made by ``waypost.connect``."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._client_loop = client_loop_of(core)
        self._timeout_s = core.timeout_s
        self._cache = core.cache
        self._channel = core.channel
        self._requests = core.requests
        self._writes = core.writes
        self._views = core.views
        self._session = core.session
        self._services: dict[LiveService, Service] = {}

    # Providers

    def register(
        self,
        service: ServiceName,
        *,
        port: int,
        host: str | None = None,
        id: str | None = None,
        weight: float | None = None,
        zone: str = "",
        version: str = "",
        tags: Sequence[str] = (),
        meta: Mapping[str, str] | None = None,
        ports: Mapping[str, int] | None = None,
        ttl: float = TTL_DEFAULT_S,
        grace: float = GRACE_DEFAULT_S,
        health: Health = "passing",
        checks: Sequence[Check] | None = None,
        wait: float | None = None,
        mcp: Description | None = None,
        a2a: Description | None = None,
    ) -> PendingRegistration:
        """Register an instance of a service, and keep it registered.

        ``async with registry.register("orders", port=8080):`` deregisters at the end of the block;
        ``registration = await registry.register(...)`` leaves that to you.

        ``host`` is by default the address from which this process reaches the registry; ``id`` is
        made up.  ``ttl`` is the lease: for how many seconds silence is tolerated, 0 for a permanent
        instance that only a deregistration removes.  ``grace`` is how many seconds a broken
        connection may take to come back.  All that one client registers shares the shortest of its
        leases and graces.

        ``checks`` are the health checks that the registry makes; the instance is critical until all
        of them pass.  They replace those that the instance has; without ``checks``, those stay.

        ``mcp`` has the fields of an MCP server's ``server.json``, and ``a2a`` those of an agent
        card.  Unless ``checks`` is empty, the registry then checks it by a call of that protocol.

        If the registry is away, a warning is logged, the registration is ``pending``, and the
        instance is registered as soon as the registry returns.  With ``wait``, that raises
        ``Unavailable`` after so many seconds instead, and nothing is registered later.  A
        permanent instance is never left for later either.

        Raises ``Invalid`` at once for what is out of bounds; ``Rejected`` if the registry refuses.
        """
        meta = dict(meta or {}) | as_meta(mcp, a2a)
        instance = Instance(
            service,
            id or "to-be-made-up",
            host or HOST_TO_FIND,
            port,
            None if weight is None else float(weight),
            zone,
            version,
            tuple(tags),
            meta,
            dict(ports or {}),
        )
        request = RegistrationRequest(
            self._session,
            instance,
            host=host,
            id=id,
            ttl=ttl,
            grace=grace,
            health=health,
            checks=checks,
            wait=wait,
        )
        return PendingRegistration(request)

    @on_client_loop
    async def deregister(self, service: ServiceName, id: str) -> None:
        """Remove an instance, whoever registered it; ``UnknownInstance`` if there is none."""
        service = validate_service(service)
        validate_instance_id(id)
        desired = self._session.desired_state.find(service, id)
        if desired is not None:
            await Registration(self._session, desired).deregister()
            await self._session.show(service)
        else:
            await self._write(Deregister(service, id))

    async def _write(self, command: Deregister | SetHealth) -> None:
        """Change an instance that another client registered."""
        self._requests.check_open()
        written = await self._writes.write(command, self._timeout_s)
        if isinstance(written.outcome, Refused):
            raise error_of(written.outcome)
        await self._session.show(command.service)

    @on_client_loop
    async def drain(self, service: ServiceName, id: str, deadline: float = 10.0) -> wire.Drained:
        """Take an instance out of new picks; returns once every watching consumer has noticed.

        ``deadline`` is in seconds; ``unseen`` counts the consumers that had not confirmed by then.
        Only consumers that watch are counted, not those that poll or cache (DNS, Spring).
        ``undrain`` reverses it.
        """
        service = validate_service(service)
        validate_instance_id(id)
        return await self._session.drain(service, id, deadline)

    @on_client_loop
    async def undrain(self, service: ServiceName, id: str) -> None:
        """Let a drained instance be chosen again; one that is not drained stays as it is.

        Raises ``UnknownInstance`` if there is none.
        """
        found = [each for each in await self._records_here(service) if each.instance.id == id]
        if not found:
            raise UnknownInstance(f"{service} has no instance {id!r}")
        if found[0].health != "draining":
            return
        desired = self._session.desired_state.find(service, id)
        if desired is not None:
            await Registration(self._session, desired).set_health("passing")
        else:
            await self._write(SetHealth(service, id, "passing"))

    async def _records_here(self, service: ServiceName) -> Sequence[Record]:
        """Read the instances at this site linearizably, without needing any other site."""
        if self._core.site_names is None:
            await self._core.learn_site_names(self._timeout_s)
        if not self._core.site_names:
            return (await self.resolve(service, health="any", consistency="linearizable")).records
        # Another service may really have this name, so its answer only makes the next one current.
        await self.resolve(f"{service}.{self._core.site_names[0]}", consistency="linearizable")
        records = (await self.resolve(service, health="any")).records
        return [record for record in records if not record.site]

    @on_client_loop
    async def report_load(self, measure: Callable[[], LoadReport | None]) -> None:
        """Tell the registry how busy an instance is, until this is cancelled or the client closed.

        ``measure`` is called on the client's thread, as often as the registry asks for: up to 20
        times a second.  It returns what has happened since its last call, or None if nothing has.
        """
        pause_s = REPORT_S
        while not self._core.is_closing:
            load, connection = measure(), self._channel.connection
            if load is not None and connection is not None:
                try:
                    pause_s = (
                        wire.decode_number(await connection.request(wire.LOAD, wire.encode(load)))
                        / 1000
                    )
                except WaypostError as error:  # an older node does not know of load
                    log.debug("the load of %s was not reported: %s", load.id, error)
                    pause_s = 1.0
            await asyncio.sleep(pause_s)

    # Consumers

    @on_client_loop
    async def resolve(
        self,
        service: ServiceName,
        *,
        health: HealthFilter = "resolvable",
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        consistency: wire.Consistency = "default",
        max_stale: float | None = None,
    ) -> ResolveResult:
        """Ask which instances of a service there are, by default those that should be used.

        Never older than what this client has seen.  ``linearizable`` sees every write that was
        acknowledged before; ``max_stale`` bounds the age in seconds.  If no registry can be reached
        and neither was asked for, the last known answer is given, with its ``source`` and ``age``.
        """
        service = validate_service(service)
        query = Query(health, tuple(tags), zone, version, dict(meta or {}))
        stale_ms = -1 if max_stale is None else round(max_stale * 1000)
        wants_fresh = consistency != "default" or stale_ms >= 0
        try:
            body = await self._requests.send(
                wire.RESOLVE,
                lambda: wire.Resolve(service, query, consistency, stale_ms, self._channel.seen),
                is_patient=lambda: wants_fresh or self._recall(service) is None,
            )
        except Unavailable:
            recalled = None if wants_fresh else self._recall(service)
            if recalled is None:
                raise
            records = tuple(select(recalled.records, query))
            return msgspec.structs.replace(recalled, records=records)
        resolved = wire.decode_resolved(body)
        age_s = resolved.age_ms / 1000
        self._channel.saw(resolved.revision)
        if query.is_plain and self._views.find(service) is None:
            as_of_ms = round((time.time() - age_s) * 1000)
            self._cache.remember(
                self._cache.known(service, self._channel.cluster, as_of_ms, resolved.records)
            )
        return ResolveResult(tuple(resolved.records), resolved.revision, age_s, resolved.source)

    @on_client_loop
    async def services(self, site: str = "") -> ServiceList:
        """List every service that has an instance here, or at another ``site``."""
        if site:
            body = await self._requests.send(
                wire.INSPECT, lambda: wire.Inspect("services", site=site)
            )
            listed = msgspec.json.decode(wire.decode_bytes(body), type=wire.Services)
        else:
            body = await self._requests.send(wire.LIST, lambda: self._channel.seen)
            listed = wire.decode_services(body)
            self._channel.saw(listed.revision)
        return ServiceList(
            tuple(listed.services), listed.revision, listed.age_ms / 1000, listed.source
        )

    @on_client_loop
    async def checks(self, service: ServiceName) -> wire.Checked:
        """Ask what the checks of a service's instances found last, the worst first."""
        service = validate_service(service)
        return wire.decode_checked(await self._requests.send(wire.CHECKS, lambda: service))

    def service(
        self,
        name: ServiceName,
        policy: PolicyName = DEFAULT_POLICY,
        *,
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        near: str | None = None,
        panic: bool = False,
    ) -> Service:
        """Give a live view of a service to pick from; the same one for the same arguments.

        Its policies: ``least_response_time``, ``random``, ``round_robin`` and ``weighted``.
        ``zone`` leaves out all other zones.  ``near`` only prefers one, by default
        ``$WAYPOST_ZONE``.  With ``panic``, critical instances are used once they are the majority.
        """
        live = self._core.service(
            name, policy, tags=tags, zone=zone, version=version, meta=meta, near=near, panic=panic
        )
        return self._services.get(live) or self._services.setdefault(live, Service(live))

    def watch(self, name: ServiceName | None = None) -> Watch:
        """Follow a service, or all of them: each instance as ``up``, then every change, once."""
        return Watch(self._core.watch(name))

    @on_client_loop
    async def status(self) -> wire.NodeStatus:
        """Ask the node that this client is connected to how it is."""
        return wire.decode_status(await self._requests.send(wire.STATUS))

    # Life

    async def close(self, *, drain: float | None = None) -> None:
        """Deregister all that this client registered, and disconnect.  Closing twice does nothing.

        With ``drain``, each instance first waits so many seconds for its consumers to notice.
        """
        await self._core.close(drain)

    async def __aenter__(self) -> "Registry":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _recall(self, service: ServiceName) -> ResolveResult | None:
        """Return what is known of a service without a request, or None."""
        live_view = self._views.find(service)
        if live_view is not None:
            view = live_view.view
            source: Source = "disk" if view.source == "disk" else "cache"
            return ResolveResult(
                tuple(view.records.values()), view.revision, live_view.age_s, source
            )
        recalled = self._cache.recall(service)
        if recalled is None:
            return None
        known, source = recalled
        age = max(0.0, time.time() - known.as_of_ms / 1000)
        return ResolveResult(tuple(known.records), 0, age, source)


def core_of(registry: Registry) -> ClientCore:
    """Return the internals of a client, for use within the package."""
    return registry._core  # pyright: ignore[reportPrivateUsage]
