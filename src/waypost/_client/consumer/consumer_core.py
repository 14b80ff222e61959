"""The part of a client that finds services: its connection, views and cache, and their lifecycle.

The HTTP and gRPC integrations need only this part. Every worker process pays for loading it, so it
imports nothing that registers instances or manages the registry. ``core`` adds that.

The methods take the names of services as a program writes them, and add the default namespace. Pass
a name that is already complete through ``namespace.verbatim``.
"""

import asyncio
import os
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from waypost._base.os.client_thread import ClientLoop, has_closed, on_client_loop, open_client
from waypost._base.os.rng import random
from waypost._base.protocol.access.connection_string import parse_static
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY, PolicyName
from waypost._client.balance.policy import PolicyFunction
from waypost._client.balance.policy_names import validate_policy
from waypost._client.consumer.live_views import LiveViews
from waypost._client.consumer.pauses import PauseDetector
from waypost._client.consumer.service import LiveService, connections_to_drained
from waypost._client.consumer.service_cache import ServiceCache
from waypost._client.consumer.traffic import TrafficReporter
from waypost._client.consumer.watch import ChangeQueue
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection
from waypost._client.settings.arguments import query_of
from waypost._client.settings.namespace import DefaultNamespace
from waypost._client.settings.options import ConnectOptions
from waypost._client.settings.variables import ZONE_VARIABLE
from waypost.errors import Unavailable
from waypost.model import ServiceName, validate_service
lazy from waypost._client.consumer.certificate import CertificateKeeper, CredentialCache

# How often a client looks for unused services. This is the precision of the idle limits.
SWEEP_S: Final = 10.0


class ConsumerCore:
    """Creates a consumer's components, forwards connection events to them, and closes them."""

    def __init__(self, options: ConnectOptions, *, client_loop: ClientLoop | None = None) -> None:
        """Start a client on ``client_loop``, which defaults to the running event loop."""
        self._client_loop = client_loop or ClientLoop(asyncio.get_running_loop())

        # The name of the local site, followed by the names of the linked remote sites. The value is
        # None until the client has tried to fetch the names from the registry.
        self.site_names: tuple[str, ...] | None = None

        self.options = options
        self.timeout_s = options.timeout_s

        # The keepers by the name that they serve. The key "" holds the keeper for calls.
        self._certificates: dict[ServiceName, CertificateKeeper] = {}

        self._services: dict[tuple[object, ...], LiveService] = {}

        name = ",".join(sorted(map(str, options.addresses)))
        self.cache = ServiceCache(options.cache_dir, name)
        self.namespace = DefaultNamespace(
            options.namespace, options.namespace_source, options.registry, self.cache.names
        )
        if options.static is not None:
            self.namespace.is_final = True  # There is no registry that could change it.
        # The instances of a "static:" address, which has no registry.
        self._static = options.static or ()
        # The unparsed instances that replace the registry's, such as "orders=host:9000".
        self._overrides_text = options.overrides

        self._load_static()

        self.channel = Channel(options)
        self.views = LiveViews(self.channel, self.cache, self.namespace)
        self.pauses = PauseDetector(self.channel, self.views, options.timeout_s)

        self.traffic: TrafficReporter | None = None
        if options.reports_traffic:
            self.traffic = TrafficReporter(self.channel, self._client_loop, self.namespace)
            self.pauses.on_pause = self.traffic.start_over
            self.views.connections_to_drained = partial(connections_to_drained, self.traffic)

        self._closing: asyncio.Task[None] | None = None

        # Callbacks that run on the client loop after each search for unused services.
        self.on_sweep: set[Callable[[], None]] = set()

        self._sweep_timer = self._client_loop.loop.call_later(SWEEP_S, self.sweep)
        self.channel.open(self)

    def _load_static(self) -> None:
        """Give the cache the static instances, under their full names as far as they are known."""
        overrides = parse_static(self._overrides_text, self.namespace.qualify)
        overridden = {instance.service for instance in overrides}
        others = [instance for instance in self._static if instance.service not in overridden]
        self.cache.preload([*overrides, *others])

    @property
    def is_closing(self) -> bool:
        return self._closing is not None

    @on_client_loop
    async def full_name(self, name: str) -> ServiceName:
        """Return the full name of a service, after waiting for the registry if that is necessary.

        Raises:
            Invalid: The name is malformed.
            Unavailable: The name depends on the registry, which has never been reached.
        """
        validate_service(name)
        if not self.namespace.is_certain(name):
            try:
                async with asyncio.timeout(self.timeout_s):
                    await self.channel.connected()
            except TimeoutError:
                raise self.channel.unavailable() from None
        return self.namespace.full_name(name)

    def service(
        self,
        name: ServiceName,
        policy: PolicyName | PolicyFunction | None,
        *,
        tags: Sequence[str] = (),
        zone: str = "",
        version: str = "",
        meta: Mapping[str, str] | None = None,
        near: str | None = None,
        panic: bool = False,
        default_policy: PolicyName = DEFAULT_POLICY,
    ) -> LiveService:
        """Return the ``LiveService`` for these arguments, creating and caching it on first use."""
        if policy is not None:
            validate_policy(policy)
        validate_service(name)

        query = query_of("any", tags, zone, version, meta)
        near = os.environ.get(ZONE_VARIABLE, "") if near is None else near
        filters = query.tags, query.zone, query.version, tuple(sorted(query.meta.items()))
        key = name.lower(), policy, filters, near, panic, default_policy

        service = self._services.get(key)
        if service is not None:
            service.idle_s = 0.0
            return service

        def begin() -> LiveService:
            if key in self._services:  # Another thread was faster.
                return self._services[key]
            created = self._services[key] = LiveService(
                self.views.follow(name),
                query,
                policy,
                client_loop=self._client_loop,
                random=random,
                clock_ns=time.monotonic_ns,
                timeout_s=self.timeout_s,
                pauses=self.pauses,
                near=near,
                panic=panic,
                default_policy=default_policy,
                traffic=self.traffic,
                certificate_keeper=self.certificate_keeper,
            )
            return created

        return self._client_loop.call(begin)

    def certificate_keeper(self, service: ServiceName = "") -> CertificateKeeper:
        """Return the keeper of the certificate for calls, or for serving a name."""
        if service not in self._certificates:
            cache = CredentialCache(self.options, self.cache, ".certificate")
            self._certificates[service] = CertificateKeeper(
                self.channel, self.namespace, cache, self.timeout_s, service
            )
        return self._certificates[service]

    def sweep(self) -> None:
        """Release the services and watches that are no longer used, and schedule the next sweep."""
        self._sweep_timer.cancel()
        self._sweep_timer = self._client_loop.loop.call_later(SWEEP_S, self.sweep)

        for key, service in list(self._services.items()):
            if service.live_view.is_replaceable and service.unsubscribe_if_idle(SWEEP_S):
                del self._services[key]

        self.views.forget_unused()
        for callback in list(self.on_sweep):
            callback()

    def watch(self, name: ServiceName | None) -> ChangeQueue:
        """Start queueing the changes of a service, or of all services if ``name`` is None."""
        if name is not None:
            validate_service(name)
        return self._client_loop.call(
            lambda: ChangeQueue(self.views.follow(name or ""), self._client_loop, self.timeout_s)
        )

    def is_only_cached(self, name: ServiceName) -> bool:
        """Return True if the client has never reached the registry, but has cached a service."""
        if self.channel.has_connected:
            return False
        recalled = self.cache.recall(self.namespace.full_name(name))
        return recalled is not None and bool(recalled.entry.records)

    @on_client_loop
    async def learn_site_names(self) -> None:
        """Wait for the registry to send its site names in the handshake.

        If the registry is unreachable or silent, assume that there are no linked sites. The call
        may be for an external host, which does not need the registry.
        """
        try:
            async with asyncio.timeout(self.timeout_s), self.channel.unless_silent():
                await self.channel.connected(give_up="always")
        except TimeoutError, Unavailable:
            self.site_names = self.site_names or ()

    async def close(self) -> None:
        """Disconnect. Closing twice has no effect."""
        await self._close_and_wait(self._leave)

    async def _close_and_wait(self, leave: Callable[[], Awaitable[None]]) -> None:
        """Start closing unless that has begun, and wait until the client is closed.

        ``leave`` sends the last messages while the connection is still open. It is an argument so
        that a subclass can bind the options of its own ``close`` method, such as a drain.
        """

        async def closed() -> None:
            await asyncio.shield(self._start_closing(leave))

        with suppress(Unavailable):  # Ignore the error if the client is already closed.
            # If the caller is canceled, ``closed`` may never begin, so start closing separately.
            self._client_loop.soon(partial(self._start_closing, leave))
            await self._client_loop.run(closed())

    def _start_closing(self, leave: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
        # Use a plain task rather than ``start_task``, which would run it again after an exception.
        # The exception belongs to the caller of ``close``.
        self._closing = self._closing or asyncio.create_task(self._close_components(leave))
        return self._closing

    async def _close_components(self, leave: Callable[[], Awaitable[None]]) -> None:
        self._sweep_timer.cancel()
        self.pauses.close()
        for keeper in self._certificates.values():
            keeper.close()

        try:
            await leave()
        finally:
            self.views.close()
            for service in self._services.values():
                service.is_closed = True
            await self.channel.close()
            await self.cache.close()
            has_closed(self)

    async def _leave(self) -> None:
        """Send the last messages, before the connection closes."""
        if self.traffic is not None:
            self.traffic.close()

    # ChannelListener callbacks

    def connected(self, connection: NodeConnection) -> None:
        """Restore the client's state on a new connection."""
        self.site_names = connection.welcome.sites
        self._learn_namespace(connection)
        connection.on_data = self.pauses.note_running
        self._restore(connection)
        for keeper in self._certificates.values():
            keeper.request_now()

    def _restore(self, connection: NodeConnection) -> None:
        """Resume the watches. A subclass extends this method to restore its own state."""
        self.views.connected(connection)

    def _learn_namespace(self, connection: NodeConnection) -> None:
        """Update the default namespace, and correct the names that used an assumed one."""
        was_final = self.namespace.is_final
        assumed = self.namespace.name
        self.namespace.connected(connection.registry, connection.welcome)
        if not was_final:
            self._qualify_again()
            if self.traffic is not None and assumed != self.namespace.name:
                # The counts so far are stored under full names that have turned out to be wrong.
                self.traffic.discard()

    def _qualify_again(self) -> None:
        """Apply the final namespace to all names. A subclass extends this for its own names."""
        self._load_static()
        self.views.qualify_again()

    def disconnected(self) -> None:
        self.views.disconnected()


def open_consumer(options: ConnectOptions) -> ConsumerCore:
    """Open a client that only finds services, on the shared client thread."""
    return open_client(lambda client_loop: ConsumerCore(options, client_loop=client_loop))
