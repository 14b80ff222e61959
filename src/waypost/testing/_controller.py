"""The operations of a test registry, which run on the registry's event loop.

Invariants:

- A client that responds to pings keeps its lease, no matter how far the clock is advanced.
- When an operation returns, every responsive client has applied the resulting changes.
"""

import asyncio
from collections.abc import Iterator
from typing import Final, Protocol
from urllib.parse import urlsplit

from waypost._client.settings.namespace import chosen_namespace
from waypost._net.host_port import join_host_port
from waypost._protocol.json_views import InstanceView, instance_view
from waypost._protocol.native.commands import Expire
from waypost._protocol.native.wire import DEADLINE_MS, PINGS_PER_LEASE
from waypost._server.api.native.connection import NativeConnection
from waypost._server.api.native.server import NativeServer
from waypost._server.app import Server
from waypost._server.registry.views.pull_watch import follow
from waypost.errors import Invalid, UnknownInstance
from waypost.model import HealthFilter, Instance, Query, Record, qualified, validate_service
from waypost.testing._partition import Cut

WAIT_S: Final = 5.0
"""The default timeout of ``wait_for``. It is long enough for a provider process to start."""
RESPONSE_TIMEOUT_S: Final = 0.5
"""How long a client may take to respond, in real time, before it is considered hung.

Local clients respond within milliseconds, so this leaves a wide margin for a busy machine.
"""
_TURNS: Final = 50
"""The number of event loop iterations to busy-poll for a client's response.

Most clients respond within this many iterations. After that, the controller sleeps between polls.
"""


class FakeClock:
    """A monotonic clock that only advances when ``move`` is called."""

    def __init__(self) -> None:
        self._now_ns = 0

    def __call__(self) -> int:
        """Return the current time in nanoseconds."""
        return self._now_ns

    def move(self, by_ns: int) -> None:
        """Advance the clock by ``by_ns`` nanoseconds."""
        assert by_ns >= 0, "The clock must not move backward."
        self._now_ns += by_ns


class RegisteredInstance(Protocol):
    """A ``Registration`` or a ``BlockingRegistration``."""

    @property
    def instance(self) -> Instance:
        """The registered instance."""
        ...


class Providing(Protocol):
    """An object with a provider URL, such as a ``ServiceProvider``."""

    @property
    def url(self) -> str:
        """The base URL of the provider."""
        ...


Provider = str | RegisteredInstance | Providing
"""A provider's instance id, URL, ``host:port``, registration or ``ServiceProvider``."""


class RegistryController:
    """Implements the methods of ``TemporaryRegistry`` and ``AsyncTemporaryRegistry``."""

    def __init__(self, server: Server, clock: FakeClock) -> None:
        self._server = server
        self._native: NativeServer = server.native
        self._node = server.node
        self._clock = clock
        self._cuts: dict[NativeConnection, tuple[Cut, list[Record]]] = {}
        """The connections of silenced and killed providers, with the records that they held.

        ``revive`` finds a provider by these records, because the catalog may have evicted them.
        """
        self._pings = 0
        """The number of the latest ping, which clients echo."""
        self._hung: set[NativeConnection] = set()
        """The connections that did not respond to a ping.

        The current operation does not wait for these connections again.
        """

    async def take_over(self) -> None:
        """Stop the node's background ticker, so that timers fire only during ``advance``."""
        self._node.ticker.stop()
        # The port of a provider stays open after ``kill``, which must count as a death anyway.
        self._node.sessions.test_port = None

    # Advancing the clock

    async def advance(self, seconds: float) -> None:
        """Advance the registry's clock, and wait until clients have applied the resulting changes.

        Responsive clients keep their leases. Silenced or killed providers are evicted once their
        lease or grace period has elapsed.

        Args:
            seconds: The amount of time to advance by.

        Raises:
            Invalid: ``seconds`` is negative.
        """
        if seconds < 0:
            raise Invalid(
                f"The clock cannot move backward, but seconds is {seconds:g}. Pass 0 or more.",
                field="seconds",
            )

        self._hung.clear()
        left_ns = round(seconds * 1e9)
        await self._ping_all()
        while left_ns > 0:
            step_ns = min(left_ns, self._step_ns())
            left_ns -= step_ns
            self._clock.move(step_ns)
            await self._ping_all()
            self._node.tick()
            await self._committed()
            await self._end_expired_sessions()

        await self._all_applied()

    async def _end_expired_sessions(self) -> None:
        """End each silent session whose lease has elapsed.

        The node's own decision depends on the other providers, which a test should not notice.
        """
        for session in list(self._node.sessions):
            if (
                session.silent is not None
                and self._clock() >= session.last_contact_ns + session.ttl_ns
            ):
                await self._server.registry.write([Expire(session.id, session.attachment)])

    async def settle(self) -> None:
        """Wait until every responsive client has applied all changes so far."""
        self._hung.clear()
        await self._committed()
        await self._all_applied()

    async def _all_applied(self) -> None:
        """Wait until every responsive client has confirmed the changes sent to its watches."""
        loop = asyncio.get_running_loop()
        until = loop.time() + RESPONSE_TIMEOUT_S
        turns = 0
        while self._poll_unconfirmed():
            if loop.time() > until:
                return
            turns = await _turn(turns)

    def _poll_unconfirmed(self) -> list[NativeConnection]:
        """Poll every responsive client, and return those that have yet to confirm a change."""
        connections = self._responding_connections()
        return [client for client in connections if not client.handler.poll_confirmations()]

    def _step_ns(self) -> int:
        """Return how far the clock may move before the clients need another ping."""
        leases = [
            session.ttl_ns for session in self._node.sessions if session.connection is not None
        ]
        return min([DEADLINE_MS * 1_000_000, *leases]) // PINGS_PER_LEASE

    async def _ping_all(self) -> None:
        """Ping every client and wait for the responses. Mark clients that time out as hung."""
        self._pings += 1
        ping = self._pings
        pinged: set[NativeConnection] = set()
        turns = 0
        loop = asyncio.get_running_loop()
        until = loop.time() + RESPONSE_TIMEOUT_S

        while silent := self._without_echo(ping):
            if loop.time() > until:
                self._hung.update(silent)
                return

            for connection in silent:
                if connection not in pinged and connection.handler.is_handshake_done:
                    pinged.add(connection)
                    connection.ping(ping)
            turns = await _turn(turns)

    def _without_echo(self, ping: int) -> list[NativeConnection]:
        return [client for client in self._responding_connections() if client.echoed < ping]

    def _responding_connections(self) -> Iterator[NativeConnection]:
        for connection in self._native.connections:
            if connection not in self._cuts and connection not in self._hung:
                yield connection

    async def _committed(self) -> None:
        """Wait until no write is pending."""
        while self._node.replica.waiting_commands:  # noqa: ASYNC110 - in memory, a turn or two
            await asyncio.sleep(0)

    # Simulating failures

    async def silence(self, provider: Provider) -> None:
        """Simulate a hung provider by dropping its traffic without closing its connection.

        All instances of the provider's client are evicted once the clock passes their lease.

        Args:
            provider: The instance id, URL or ``host:port`` of the provider, or its registration or
                ``ServiceProvider``.

        Raises:
            UnknownInstance: The provider is not registered.
            Invalid: The provider is ambiguous, or has no connection to the registry.
        """
        self._cut(provider)
        await self.settle()

    async def kill(self, provider: Provider) -> None:
        """Simulate a killed provider by closing its connection and keeping it from reconnecting.

        All instances of the provider's client are evicted once the clock passes their grace period.

        Args:
            provider: The instance id, URL or ``host:port`` of the provider, or its registration or
                ``ServiceProvider``.

        Raises:
            UnknownInstance: The provider is not registered.
            Invalid: The provider is ambiguous, or has no connection to the registry.
        """
        self._cut(provider).break_off()
        await asyncio.sleep(0)
        await self.settle()

    async def revive(self, provider: Provider) -> None:
        """Let a silenced or killed provider reconnect.

        This does not wait for the provider to register again. Use ``wait_for`` for that.

        Args:
            provider: The instance id, URL or ``host:port`` of the provider, or its registration or
                ``ServiceProvider``.

        Raises:
            UnknownInstance: The provider is not currently silenced or killed.
        """
        for connection, (cut, records) in list(self._cuts.items()):
            if any(_is_meant(record, provider) for record in records):
                del self._cuts[connection]
                cut.end()
                return
        raise UnknownInstance(f"The provider {_shown(provider)} was neither silenced nor killed.")

    def _cut(self, provider: Provider) -> Cut:
        """Start to drop the traffic of a provider's connection, unless it is already cut."""
        connection = self._connection_of(provider)
        if connection in self._cuts:
            cut, _ = self._cuts[connection]
            return cut

        session = self._node.catalog.sessions.find(connection.handler.session.id)
        assert session is not None, "A provider's connection must have a session."
        cut = Cut(connection, lambda: self._node.revision)
        self._cuts[connection] = cut, self._node.catalog.held(session)
        return cut

    def _connection_of(self, provider: Provider) -> NativeConnection:
        records = [record for record in self._records() if _is_meant(record, provider)]
        if not records:
            listed = ", ".join(_described(record) for record in self._records()) or "none"
            raise UnknownInstance(
                f"The provider {_shown(provider)} is not registered. Known instances: {listed}."
            )

        sessions = {record.session for record in records}
        if len(sessions) > 1:
            listed = ", ".join(_described(record) for record in records)
            raise Invalid(
                f"The provider {_shown(provider)} is ambiguous. Specify one of these "
                f"instances: {listed}.",
                field="provider",
            )

        session = self._node.sessions.find(sessions.pop())
        for connection in self._native.connections:
            if session is not None and session.connection is connection.handler.session:
                return connection
        raise Invalid(
            f"The provider {_shown(provider)} has no connection to the registry. Let its lease "
            "expire, or deregister it.",
            field="provider",
        )

    # Inspection

    async def instances(
        self, service: str, health: HealthFilter = "resolvable"
    ) -> list[InstanceView]:
        """Return the instances of a service.

        Args:
            service: The service name.
            health: The health state to match. The default, "resolvable", returns the instances that
                a consumer would use. "any" returns all.

        Returns:
            The matching instances, with their health.
        """
        return [instance_view(record) for record in self._select(service, health)]

    def _select(self, service: str, health: HealthFilter = "resolvable") -> list[Record]:
        _, records = self._node.observers.responses.select(
            _full_name(service), Query(health=health)
        )
        return records

    async def wait_for(self, service: str, instances: int, *, timeout: float = WAIT_S) -> None:
        """Wait until a service has an exact number of usable instances.

        Args:
            service: The service name.
            instances: The expected number of instances.
            timeout: The maximum time to wait, in seconds of real time.

        Raises:
            AssertionError: The service did not reach the expected number in time.
        """
        full_name = _full_name(service)
        try:
            async with asyncio.timeout(timeout):
                async for _ in follow(self._server.registry.unfiltered, None, full_name, 0, ()):
                    if len(self._select(service)) == instances:
                        break
        except TimeoutError:
            records = [record for record in self._records() if record.instance.service == full_name]
            registered = ", ".join(map(_described, records)) or "none"
            noun = "instance" if instances == 1 else "instances"
            raise AssertionError(
                f"Expected {instances} usable {noun} of {service} within {timeout:g} s, but "
                f"found {len(self._select(service))}. Registered instances: {registered}."
            ) from None

        await self.settle()

    async def open_http(self) -> str:
        """Start the HTTP API if it is not running yet.

        Returns:
            The address of the HTTP API, as ``host:port``.
        """
        if not self._server.http_address:
            await self._server.open_http(0)
        return self._server.http_address

    def _records(self) -> Iterator[Record]:
        for name in self._node.catalog.service_names():
            yield from (self._node.catalog.service(name) or {}).values()

    # Teardown

    async def hang_up(self) -> None:
        """Close all connections at the end of a test."""
        self._native.shut()
        for cut, _ in self._cuts.values():
            cut.end()
        for connection in self._native.connections:
            connection.abort()


def _full_name(service: str) -> str:
    """Return the name that a service has for the clients of the test's process."""
    return validate_service(qualified(service, chosen_namespace()[0] or ""))


async def _turn(turns: int) -> int:
    """Let the event loop run between two polls, and return the new number of turns."""
    await asyncio.sleep(0 if turns < _TURNS else 0.001)
    return turns + 1


def _is_meant(record: Record, provider: Provider) -> bool:
    """Return True if ``provider``, in any of its forms, refers to the record's instance."""
    instance = record.instance
    if isinstance(provider, str):
        where = urlsplit(provider).netloc if "://" in provider else provider
        return where in (
            instance.id,
            f"{instance.service}/{instance.id}",
            f"{instance.service.partition('/')[2]}/{instance.id}",  # Without the namespace
            join_host_port(instance.host, instance.port),
        )

    registered = getattr(provider, "instance", None)
    if isinstance(registered, Instance):
        return (instance.service, instance.id) == (registered.service, registered.id)

    url = getattr(provider, "url", None)
    return isinstance(url, str) and _is_meant(record, url)


def _shown(provider: Provider) -> str:
    if isinstance(provider, str):
        return repr(provider)
    registered = getattr(provider, "instance", None)
    return repr(registered.id if isinstance(registered, Instance) else provider)


def _described(record: Record) -> str:
    instance = record.instance
    suspect = ", suspect" if record.suspect else ""
    why = f": {record.why}" if record.why else ""
    return f"{instance.service}/{instance.id} ({record.health}{suspect}{why})"
