"""Puts the inbound proxy in front of the program of ``waypost run --mtls``.

The proxy listens only while the program does and a certificate exists. Otherwise, a caller that has
not heard of a stop would send requests that nobody receives. It has a thread and a registry client
of its own, so that a flood of handshakes cannot delay the instance's lease.

A *bypass* is a port of the program that other machines can reach directly, without mutual TLS. A
*route* is the source address and the destination with which the proxy connects to the program.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.core import ClientCore
from waypost._client.provider.check import Check
from waypost._client.provider.own_host import address_towards, may_be_local, own_addresses
from waypost._client.provider.registration import Registration
from waypost._client.settings.arguments import InboundMeta
from waypost._client.settings.options import connect_options
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._net.event_loop import new_event_loop
from waypost._net.host_names import address_family, is_ip_address
from waypost._net.host_port import join_host_port
from waypost._net.ip import is_loopback
from waypost._os.open_files import raise_files_max
from waypost._os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._os.terminal import warn
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.schemes import TLS_SCHEMES
from waypost._proxy.inbound.program import LocalRoute, Probe, Program, find_route
from waypost._proxy.inbound.server import InboundProxy
from waypost._proxy.loop_errors import LoopErrors
from waypost._supervisor.program_server import ProgramServer, ports_text, program_addresses
from waypost.errors import Invalid, Rejected, WaypostError
from waypost.model import MTLS_KEY, Instance

_T = TypeVar("_T")
_ANY_SOURCE: Final = ""
"""Lets the system choose a connection's source, which is loopback for a loopback destination."""
_LOOK_S: Final = 0.5
"""How often to check that the program still listens. Until then, callers are sent elsewhere."""
_SCAN_S: Final = 60.0
"""The longest time between two searches for further ports, each of which reads all processes."""
_BYPASSES_MAX: Final = 100
"""The number of ports that are reported, which keeps a report small."""


class _Inbound(NamedTuple):
    """The objects that run on the proxy's thread."""

    core: ConsumerCore
    proxy: InboundProxy


class ProtectedServer(ProgramServer):
    """A program whose instance has the address of an inbound proxy.

    The task in ``_protecting`` runs on the main event loop, and makes the proxy start and stop
    listening as the program does. The proxy itself runs on ``_loop`` in another thread, to which
    ``_on_thread`` sends its coroutines.

    ``_is_listening`` says whether the proxy listens now. Each time that it begins to listen,
    ``_served`` records the program's address and checks. If either changes, the instance is not
    registrable until the proxy has stopped and listens again.
    """

    def __init__(
        self,
        settings: InstanceSettings,
        listener: socket.socket,
        secret: str,
        load_from: str,
        port: int | None,
        open_paths: Sequence[str],
        expects_enforcement: bool,
    ) -> None:
        """Prepare the proxy, which ``watch`` starts.

        ``port`` is that of ``--mtls-port``: 0 for any free port, or None for the same number as the
        program's port. ``open_paths`` are the paths that callers may use without a certificate.
        """
        super().__init__(settings, listener, secret, load_from)
        self._port = port
        self._open_paths = open_paths
        self._may_be_bypassed = port is not None
        """Whether a bypass on the program's main port causes only a warning, and not an error."""
        self._expects_enforcement = expects_enforcement

        self._loop = new_event_loop()
        self._loop.set_exception_handler(LoopErrors())
        self._running: _Inbound | None = None
        """The proxy and its registry client, or None until ``_open`` has created them."""

        self._is_due = asyncio.Event()
        """Wakes the task that follows the program before its next regular look."""
        self._is_listening = False
        self._has_stopped_proxy = False
        """Whether ``stop`` was called, after which the proxy never listens again."""
        self._served: tuple[Listening, object] | None = None
        """The program's address and its checks, when the proxy last began to listen."""
        self._public: dict[str, Any] = {}
        """The arguments of the registration that lead to the proxy."""
        self._probes: dict[bytes, Probe] = {}
        """The program's checks that the proxy runs when a node asks for them."""
        self._registration: Registration | None = None
        self._protecting: asyncio.Task[None] | None = None

    @property
    def is_registrable(self) -> bool:
        """Whether the proxy was set up for the program's current address and checks."""
        return self._served == (self.listening, self.settings.get("checks"))

    def arguments(self, listening: Listening) -> dict[str, Any]:
        values = super().arguments(listening) | self._public
        meta = InboundMeta(values["meta"] | {MTLS_KEY: "1"})
        return values | {"meta": meta}

    def update(self) -> None:
        super().update()
        self._is_due.set()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        self._registration = registration
        self._is_due.set()

    async def watch(self) -> None:
        raise_files_max()
        threading.Thread(target=self._loop.run_forever, name="waypost inbound", daemon=True).start()
        self._protecting = start_task("inbound proxy", self._protect)

        try:
            await super().watch()
        finally:
            await cancel_and_wait(self._protecting)
            await self._on_thread(self._close())
            self._loop.call_soon_threadsafe(self._loop.stop)

    async def stop(self) -> None:
        self._has_stopped_proxy = True
        if self._protecting is not None:
            await cancel_and_wait(self._protecting)
        if self._running is not None:
            await self._on_thread(self._running.proxy.stop_listening())
        await super().stop()

    def _on_thread(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Future[_T]":
        """Run a coroutine on the proxy's thread, and return a future for its result."""
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def _open(self) -> _Inbound:
        """Create the proxy and its registry client once, and wait until the proxy has settled."""
        settings = self.settings
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        has_registry = options.static is None and settings.get("registers", True)
        if not has_registry:
            raise Invalid("--mtls needs a registry. Set $WAYPOST to a connection string.")

        if self._running is None:
            core = ConsumerCore(options)
            proxy = InboundProxy(core, settings.name, expects_enforcement=self._expects_enforcement)
            self._running = _Inbound(core, proxy)

        await self._running.proxy.settled()
        return self._running

    async def _close(self) -> None:
        if self._running is not None:
            await self._running.proxy.close()
            await self._running.core.close()

    async def _protect(self) -> None:
        """Keep the proxy in front of the program, and pass any error to ``on_error``."""
        while self.listening is None:  # A hook in the program can still change the settings.
            await wait_for_event(self._is_due, _LOOK_S)

        loop = asyncio.get_running_loop()
        scan_pause_s = _LOOK_S
        next_scan_s = 0.0
        try:
            core, proxy = await self._on_thread(self._open())
            while True:
                if loop.time() >= next_scan_s or not self.is_registrable:
                    await self._report_bypasses(proxy)
                    next_scan_s = loop.time() + scan_pause_s
                    scan_pause_s = min(2 * scan_pause_s, _SCAN_S)

                await self._follow_program(core, proxy)
                await wait_for_event(self._is_due, _LOOK_S)
        except WaypostError as error:
            self.on_error(error)

    async def _follow_program(self, core: ConsumerCore, proxy: InboundProxy) -> None:
        """Make the proxy start or stop listening, to match the state of the program."""
        program = self.listening
        assert program is not None
        error = proxy.error
        has_never_listened = self._served is None
        if isinstance(error, Rejected) and has_never_listened:
            raise error

        can_serve = error is None and not is_closed(program)
        may_keep_listening = can_serve and self.is_registrable
        if self._is_listening and not may_keep_listening:
            self._is_listening = False
            await self._on_thread(proxy.stop_listening())

        if error is not None:
            self.why_waiting = f"it cannot set up mutual TLS. {error}"
        elif can_serve and not self._is_listening:
            await self._listen(core, proxy, program)

        self._update_authorizer(proxy)

    def _update_authorizer(self, proxy: InboundProxy) -> None:
        """Give the proxy's authorizer the id and incarnation of the registered instance."""
        if self._registration is None:
            return

        instance = self._registration.instance
        identity = (instance.id, instance.incarnation)
        if proxy.authorizer.instance != identity:
            proxy.authorizer.instance = identity
            self._loop.call_soon_threadsafe(proxy.authorizer.poll_now)

    async def _listen(self, core: ConsumerCore, proxy: InboundProxy, program: Listening) -> None:
        """Make the proxy listen if it can reach the program, and register the proxy's address."""
        settings = self.settings
        service = proxy.authorizer.full_name
        _require_protectable(settings, program)

        chosen_host = settings.get("host", "")
        towards_registry = await self._on_thread(
            address_towards(core.channel.connection, core.options.addresses)
        )
        can_bind_chosen_host = is_ip_address(chosen_host) and may_be_local(chosen_host)
        local = chosen_host if can_bind_chosen_host else towards_registry

        route = await _route_to(program, local, towards_registry)
        if route is None:
            self.why_waiting = "its inbound proxy cannot connect to it."
            return

        listener = self._bind(local, program.port)
        host = chosen_host or local
        port = listener.getsockname()[1]

        checks = settings.get("checks")
        served = (program, checks)
        if served != self._served:
            self._relay_checks(checks, service, route)

        behind = Program(
            route,
            join_host_port(host, port),
            target_of(service, host, port),
            {path.encode() for path in self._open_paths},
            self._probes,
        )
        await self._on_thread(proxy.listen(listener, behind))

        self._is_listening = True
        self._served = served
        self._public |= {"host": host, "port": port}
        self.changed.set()

    def _relay_checks(
        self, checks: Sequence[Check] | None, service: str, route: LocalRoute
    ) -> None:
        """Reset the registration's arguments, with checks that lead through the proxy."""
        self._public = {}
        self._probes = {}
        if not checks:
            return

        from waypost._supervisor.local_checks import LocalChecks

        program = Instance(service, "", route.host, route.port)
        relayed = LocalChecks(checks, program, lambda: self._has_stopped_proxy)
        self._public = {"checks": relayed.for_nodes}
        self._probes = relayed.probes

    def _bind(self, host: str, program_port: int) -> socket.socket:
        """Return the proxy's listening socket, or raise ``Invalid`` if that is impossible."""
        if self._port is None and is_loopback(host):
            # The program already uses its port number on loopback, so take any free port.
            self._port = 0
        port = program_port if self._port is None else self._port

        try:
            listener = socket.create_server((host, port), family=address_family(host))
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise Invalid(
                f"Cannot listen on {join_host_port(host, port)} for mutual TLS "
                f"({reason}). Pass a free port with --mtls-port."
            ) from None

        if self._port == 0:  # Keep the port that the system chose, for the next time.
            self._port = listener.getsockname()[1]
        return listener

    async def _report_bypasses(self, proxy: InboundProxy) -> None:
        """Warn about new bypasses, and give the list of all to the proxy's authorizer.

        Raise ``Invalid`` if the program's main port is a bypass, unless ``--mtls-port`` was passed.
        """
        program = self.listening
        assert program is not None

        exposed: dict[int, str] = {}
        for address in {program, *await program_addresses()}:
            if not address.is_private:
                exposed[address.port] = address.host or "0.0.0.0"

        if program.port in exposed and not self._may_be_bypassed:
            raise Invalid(
                f"The program listens on {join_host_port(exposed[program.port], program.port)}, "
                "which bypasses --mtls. Make it listen on 127.0.0.1, or pass --mtls-port and close "
                f"port {program.port} in your firewall."
            )

        new_ports = sorted(exposed.keys() - proxy.authorizer.bypasses)
        if new_ports:
            warn(
                f"Callers can bypass --mtls on the program's port {ports_text(new_ports)}. "
                "Close it in your firewall."
            )
        proxy.authorizer.bypasses = tuple(sorted(exposed)[:_BYPASSES_MAX])


async def _route_to(program: Listening, local: str, towards_registry: str) -> LocalRoute | None:
    """Return the route from an inbound proxy at ``local``, or None if the program is unreachable.

    A program may trust connections from loopback. A proxy that remote callers can reach therefore
    connects from ``local``, or else from another address of this machine that is not loopback.

    Raises:
        Invalid: Remote callers could reach the program only from a loopback address.
    """
    port = program.port
    loopback = "::1" if ":" in local else "127.0.0.1"
    other_loopback = "127.0.0.1" if ":" in local else "::1"
    hosts = [program.host] if program.host else [loopback, other_loopback]
    if is_loopback(local):
        return await find_route([_ANY_SOURCE], hosts, port)

    route = await find_route([local], hosts, port)
    if route is not None:
        return route

    # The program may listen in both versions of IP, or the machine may have addresses of both.
    await asyncio.sleep(_LOOK_S)  # A program opens its sockets one by one.
    hosts += await _other_hosts(program, loopback)
    own_hosts = (towards_registry, *own_addresses())
    other_sources = [host for host in own_hosts if not is_loopback(host)]

    # The error below needs a route from loopback both before and after the other sources have
    # failed. Otherwise, a program that starts or stops between the attempts could cause it.
    loopback_route = await find_route([_ANY_SOURCE], hosts, port)
    route = await find_route([local, *other_sources], hosts, port)
    if route is not None:
        if route.source != local:
            warn(
                f"The program does not listen on {loopback}, so it sees callers as {route.source}."
            )
        return route

    if loopback_route is not None and await find_route([_ANY_SOURCE], hosts, port):
        raise Invalid(
            f"The inbound proxy at {local} can reach the program at "
            f"{join_host_port(loopback_route.host, port)} only from a loopback address, so remote "
            f"callers would look like local ones. Make the program listen on {loopback}."
        )
    return None


async def _other_hosts(program: Listening, loopback: str) -> list[str]:
    """Return the further hosts on the program's port, with ``loopback`` for a wildcard address."""
    others = await program_addresses() - {program}
    on_same_port = [address for address in others if address.port == program.port]
    return sorted(address.host or loopback for address in on_same_port)


def _require_protectable(settings: InstanceSettings, program: Listening) -> None:
    """Raise ``Invalid`` if calls cannot reach the program through an inbound proxy."""
    if program.is_tls or settings.get("meta", {}).get("scheme") in TLS_SCHEMES:
        problem = "has its own TLS. Let it serve plaintext on 127.0.0.1"
    elif not program.port:
        problem = "listens only on a Unix socket. Let it listen on 127.0.0.1"
    elif settings.get("port", program.port) != program.port:
        problem = (
            f"listens on port {program.port}, and not on that of --port. Remove --port, and "
            "choose the registered port with --mtls-port"
        )
    elif settings.get("ports"):
        problem = "registers further ports, but the proxy has only one. Remove ports="
    else:
        return

    raise Invalid(f"The program {problem}, or remove --mtls.")
