"""The verbs of the client: register, resolve, watch, pick and the rest, for asyncio.

One ``Registry`` is one session and one connection, whatever it is used for.  It connects in the
background and reconnects by itself; then it registers again what it had registered, and continues
its watches.

Its verbs run on one event loop, from whichever loop they are awaited.  After ``connect`` that is
the loop of the thread for clients (``client_thread``).
"""

import asyncio
import logging
import os
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final

import msgspec

from waypost._client.channel import Channel
from waypost._client.check import Check
from waypost._client.connection import Connection
from waypost._client.desired_state import HOST_TO_FIND, error_of
from waypost._client.live_views import LiveViews, Watch
from waypost._client.loop_watchdog import LoopWatchdog
from waypost._client.options import ConnectOptions
from waypost._client.registration import PendingRegistration, Registration
from waypost._client.request_sender import RequestSender
from waypost._client.rng import draw
from waypost._client.service import Service
from waypost._client.service_cache import ServiceCache
from waypost._client.session import ClientSession
from waypost._client.thread import ClientLoop, has_closed, on_client_loop, open_client
from waypost._client.write_sender import WriteSender
from waypost._protocol import wire
from waypost._protocol.agents.descriptions import Description, as_meta
from waypost._protocol.commands import Deregister, Refused, SetHealth
from waypost._protocol.queries import select
from waypost._protocol.wire import ServiceSummary
from waypost.balance import DEFAULT_POLICY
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

log = logging.getLogger("waypost")

ZONE_VARIABLE: Final = "WAYPOST_ZONE"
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

    def __init__(
        self,
        options: ConnectOptions,
        *,
        client_loop: ClientLoop | None = None,
        program: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        """Runs on ``client_loop``, or without one on the event loop that makes it.

        ``program`` is the event loop that serves the instances registered here: they are critical
        while it stands still, and this client is closed when it is closed.
        """
        self.client_loop = client_loop or ClientLoop(asyncio.get_running_loop())
        self.site_names: tuple[str, ...] | None = None
        """The registry's site, then those that it watches; None while that is not known."""
        self._timeout_s = options.timeout_s
        self._services: dict[tuple[object, ...], Service] = {}
        name = ",".join(sorted(map(str, options.addresses)))
        self._cache = ServiceCache(options.cache_dir, name)
        self._cache.preload(options.static or ())
        self._channel = Channel(options)
        self._requests = RequestSender(self._channel, options.timeout_s)
        self._writes = WriteSender(self._channel)
        self._views = LiveViews(self._channel, self._cache)
        self._session = ClientSession(
            self._channel,
            self._writes,
            self._requests,
            self._views,
            client_loop=self.client_loop,
            timeout_s=options.timeout_s,
        )
        self._closing: asyncio.Task[None] | None = None
        self._watchdog: LoopWatchdog | None = None
        if program is not None:
            self._watchdog = LoopWatchdog(
                program, on_change=self._session.stand_still, on_closed=self._close_soon
            )
        self._channel.open(self)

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
        return PendingRegistration(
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
        if self.site_names is None:
            await self.learn_site_names(self._timeout_s)
        if not self.site_names:
            return (await self.resolve(service, health="any", consistency="linearizable")).records
        # Another service may really have this name, so its answer only makes the next one current.
        await self.resolve(f"{service}.{self.site_names[0]}", consistency="linearizable")
        records = (await self.resolve(service, health="any")).records
        return [record for record in records if not record.site]

    @on_client_loop
    async def report_load(self, measure: Callable[[], LoadReport | None]) -> None:
        """Tell the registry how busy an instance is, until this is cancelled or the client closed.

        ``measure`` is called on the client's thread, as often as the registry asks for: up to 20
        times a second.  It returns what has happened since its last call, or None if nothing has.
        """
        pause_s = REPORT_S
        while self._closing is None:
            load, connection = measure(), self._channel.connection
            if load is not None and connection is not None:
                try:
                    pause_s = (
                        wire.decode_number(await connection.ask(wire.LOAD, wire.encode(load)))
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
            body = await self._requests.ask(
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
            body = await self._requests.ask(
                wire.INSPECT, lambda: wire.Inspect("services", site=site)
            )
            listed = msgspec.json.decode(wire.decode_bytes(body), type=wire.Services)
        else:
            body = await self._requests.ask(wire.LIST, lambda: self._channel.seen)
            listed = wire.decode_services(body)
            self._channel.saw(listed.revision)
        return ServiceList(
            tuple(listed.services), listed.revision, listed.age_ms / 1000, listed.source
        )

    @on_client_loop
    async def checks(self, service: ServiceName) -> wire.Checked:
        """Ask what the checks of a service's instances found last, the worst first."""
        service = validate_service(service)
        return wire.decode_checked(await self._requests.ask(wire.CHECKS, lambda: service))

    def service(
        self,
        name: ServiceName,
        policy: str = DEFAULT_POLICY,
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
        name = validate_service(name)
        query = Query("any", tuple(tags), zone, version, dict(meta or {}))
        near = os.environ.get(ZONE_VARIABLE, "") if near is None else near
        key = (
            name,
            policy,
            query.tags,
            zone,
            version,
            near,
            panic,
            tuple(sorted(query.meta.items())),
        )
        service = self._services.get(key)
        if service is not None:
            return service

        def begin() -> Service:
            made = Service(
                self._views.follow(name),
                query,
                policy,
                client_loop=self.client_loop,
                draw=draw,
                clock_ns=time.monotonic_ns,
                timeout_s=self._timeout_s,
                near=near,
                panic=panic,
            )
            return self._services.setdefault(key, made)

        return self.client_loop.call(begin)

    def watch(self, name: ServiceName | None = None) -> Watch:
        """Follow a service, or all of them: each instance as ``up``, then every change, once."""
        service = "" if name is None else validate_service(name)
        return self.client_loop.call(
            lambda: Watch(self._views.follow(service), self.client_loop, self._timeout_s)
        )

    @on_client_loop
    async def status(self) -> wire.NodeStatus:
        """Ask the node that this client is connected to how it is."""
        return wire.decode_status(await self._requests.ask(wire.STATUS))

    @on_client_loop
    async def learn_site_names(self, wait_s: float) -> None:
        """Wait so long for the first connection.  Until there is one, no sites are assumed."""
        try:
            async with asyncio.timeout(wait_s):
                await self._channel.connected(patient=False)
        except (TimeoutError, Unavailable):
            self.site_names = self.site_names or ()

    @on_client_loop
    async def inspect(self, ask: wire.Inspect) -> bytes:
        """Ask for the history or an overview; the answer is JSON, as in ``docs/console.md``."""
        return wire.decode_bytes(await self._requests.ask(wire.INSPECT, lambda: ask))

    # Life

    async def close(self, *, drain: float | None = None) -> None:
        """Deregister all that this client registered, and disconnect.  Closing twice does nothing.

        With ``drain``, each instance first waits so many seconds for its consumers to notice.
        """
        with suppress(Unavailable):  # it is closed already, and its thread has ended
            await self._closed(drain)

    @on_client_loop
    async def disconnect(self) -> None:
        """Close without deregistering: within their grace, another process may go on with them."""
        await self._channel.close()
        self.disconnected()
        await self.close()

    @on_client_loop
    async def _closed(self, drain: float | None) -> None:
        if self._closing is None:
            self._closing = asyncio.create_task(self._close(drain))
        # It goes on when the caller stops waiting, as a cancelled task does.
        await asyncio.shield(self._closing)

    async def _close(self, drain: float | None) -> None:
        if self._watchdog is not None:
            self._watchdog.stop()
        try:
            if drain is not None:
                wanted = self._session.desired_state
                held = [Registration(self._session, desired) for desired in wanted]
                await asyncio.gather(*(_drained(registration, drain) for registration in held))
            self._requests.close()
            await self._session.close()
        finally:
            self._requests.close()
            self._writes.close()
            self._views.close()
            for service in self._services.values():
                service.is_closed = True
            await self._channel.close()
            await self._cache.close()
            has_closed(self)

    def _close_soon(self) -> None:
        """Close this client: the program's event loop was closed, and cannot do it."""
        self._closing = self._closing or asyncio.create_task(self._close(None))

    async def __aenter__(self) -> "Registry":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    # The channel calls these

    def connected(self, connection: Connection) -> None:
        """A connection stands: attach, register and watch, all in one breath."""
        self.site_names = connection.welcome.sites
        self._writes.connected(connection)
        self._session.connected(connection)
        self._views.connected(connection)

    def disconnected(self) -> None:
        """There is no connection."""
        self._writes.disconnected()
        self._session.disconnected()
        self._views.disconnected()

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


def open_registry(
    options: ConnectOptions, program: asyncio.AbstractEventLoop | None = None
) -> Registry:
    """Open a client on the thread for clients."""
    return open_client(
        lambda client_loop: Registry(options, client_loop=client_loop, program=program)
    )


async def _drained(registration: Registration, deadline: float) -> None:
    try:
        await registration.drain(deadline)
    except WaypostError as error:  # it is deregistered all the same
        log.warning("%s was not drained: %s", registration.instance.id, error)
