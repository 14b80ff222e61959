"""Puts the inbound proxy in front of the program of ``waypost run --mtls``.

    caller ── mutual TLS ──> inbound proxy ── plaintext ──> program on loopback

The instance is registered with the proxy's address. If other machines can reach a port of the
program directly, they can bypass mutual TLS.

The proxy listens only while the program does and a certificate exists. Otherwise, a caller that has
not heard of a stop would send requests that nobody receives.

The proxy has its own thread and its own registry client. A flood of TLS handshakes therefore cannot
delay the main thread, which renews the instance's lease.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Final, NamedTuple

from waypost._apps.file.options import for_program_in_file
from waypost._apps.file.private_ports import is_private
from waypost._apps.proxy.errors import LoopErrors
from waypost._apps.proxy.inbound.program import LocalRoute, Probe, Program, find_route
from waypost._apps.proxy.inbound.server import InboundProxy
from waypost._apps.run.address_finder import ports_text, program_addresses
from waypost._apps.run.program_server import ProgramServer
from waypost._base.net.backoff import Backoff
from waypost._base.net.event_loop import new_event_loop
from waypost._base.net.host_names import address_family, is_ip_address
from waypost._base.net.host_port import join_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.os.open_files import raise_files_max
from waypost._base.os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._base.os.terminal import warn
from waypost._base.protocol.calls.call_target import target_of
from waypost._base.protocol.schemes import TLS_SCHEMES
from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.core import ClientCore
from waypost._client.lifecycle.connections import is_closed
from waypost._client.lifecycle.settings import InstanceSettings
from waypost._client.lifecycle.sockets import Listening
from waypost._client.provider.check import Check
from waypost._client.provider.own_host import address_towards, may_be_local, own_addresses
from waypost._client.provider.registration import Registration
from waypost._client.settings.arguments import InboundMeta
from waypost._client.settings.options import connect_options
from waypost.errors import Invalid, Rejected, WaypostError
from waypost.model import MTLS_KEY, Instance
lazy from waypost._apps.run.local_checks import LocalChecks

_ANY_PORT: Final = 0  # Lets the system choose a free port.

# Lets the system choose a connection's source, which is loopback for a loopback destination.
_ANY_SOURCE: Final = ""

# How long to wait for further sockets of a program, which opens them one by one.
_OPENING_S: Final = 0.5

_BYPASSES_MAX: Final = 100  # The number of ports that are reported, which keeps a report small.
_LOOK_S: Final = 0.5  # How often to check that the program still listens.

# The pauses between the searches for bypasses. They grow, as each reads all processes.
_SCANS: Final = Backoff(base_ms=500, cap_ms=60_000)


class ProxyPort:
    """Opens the socket to which callers connect."""

    def __init__(self, port: int | None) -> None:
        # The value of `--mtls-port`. None means the same number as the program's port.
        self._port = port

    def bind(self, host: str, program_port: int) -> socket.socket:
        """Return the proxy's listening socket, or raise ``Invalid`` if that is impossible."""
        if self._port is None and is_loopback(host):
            # The program already uses its port number on loopback, so take any free port.
            self._port = _ANY_PORT
        port = program_port if self._port is None else self._port

        try:
            listener = socket.create_server((host, port), family=address_family(host))
        except OSError as error:
            reason = os.strerror(error.errno or 0).lower()
            raise Invalid(
                f"Cannot listen on {join_host_port(host, port)} for mutual TLS "
                f"({reason}). Choose a free port with --mtls-port."
            ) from None

        if self._port == _ANY_PORT:  # Keep the port that the system chose, for the next time.
            self._port = listener.getsockname()[1]
        return listener


async def route_to(program: Listening, local: str, towards_registry: str) -> LocalRoute | None:
    """Return the route from an inbound proxy at ``local``, or None if the program is unreachable.

    A program may trust connections from loopback. A proxy that remote callers can reach therefore
    connects from ``local``, or else from another address of this machine that is not loopback. The
    first such address to try is ``towards_registry``, from which this machine reaches the registry.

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

    # The source and the destination need the same IP version, so try further ones of each. The
    # program may listen on both IPv4 and IPv6, or the machine may have addresses of both.
    await asyncio.sleep(_OPENING_S)
    hosts += await _other_hosts(program, loopback)
    own_hosts = (towards_registry, *own_addresses())
    other_sources = [host for host in own_hosts if not is_loopback(host)]

    loopback_route = await find_route([_ANY_SOURCE], hosts, port)
    route = await find_route([local, *other_sources], hosts, port)
    if route is not None:
        if route.source != local:
            warn(
                f"The program does not listen on {loopback}, so it sees callers as {route.source}."
            )
        return route

    # Loopback must work both before and after the failed attempt. Otherwise, that attempt may have
    # failed only because the program was starting or stopping.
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


async def report_bypasses(
    program: Listening, proxy: InboundProxy, *, may_be_bypassed: bool
) -> None:
    """Warn about new bypasses, and give the list of all to the proxy's authorizer.

    Raise ``Invalid`` if the program's main port is a bypass, unless ``may_be_bypassed`` is True.
    """
    exposed: dict[int, str] = {}  # The host of each bypass, by port
    for address in {program, *await program_addresses()}:
        if not address.is_private:
            exposed[address.port] = address.host or "0.0.0.0"

    if program.port in exposed and not may_be_bypassed:
        raise Invalid(
            f"The program listens on {join_host_port(exposed[program.port], program.port)}, "
            "which bypasses mutual TLS. Make it listen on 127.0.0.1, or set --mtls-port and "
            f"close port {program.port} in your firewall."
        )

    new_ports = sorted(exposed.keys() - proxy.authorizer.bypasses)
    if new_ports:
        warn(
            f"Callers can bypass mutual TLS on the program's port {ports_text(new_ports)}. "
            "Close it in your firewall."
        )
    proxy.authorizer.bypasses = tuple(sorted(exposed)[:_BYPASSES_MAX])


class Inbound(NamedTuple):
    """The proxy and its registry client. Run their coroutines with ``ProxyThread.run``."""

    core: ConsumerCore
    proxy: InboundProxy


class ProxyThread:
    """The proxy's thread and its event loop. The main thread calls all public methods."""

    def __init__(self, *, expects_enforcement: bool) -> None:
        self._expects_enforcement = expects_enforcement
        self._loop = new_event_loop()
        self._loop.set_exception_handler(LoopErrors())
        self._inbound: Inbound | None = None  # None until `open` has created the proxy.

    def start(self) -> None:
        threading.Thread(target=self._loop.run_forever, name="waypost inbound", daemon=True).start()

    def run[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Future[T]:
        """Run a coroutine on the proxy's thread, and return a future for its result."""
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    def call_soon(self, callback: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(callback)

    async def open(self, settings: InstanceSettings) -> Inbound:
        """Create the proxy and its registry client once, and wait until the proxy has settled."""
        return await self.run(self._open(settings))

    async def stop_listening(self) -> None:
        if self._inbound is not None:
            await self.run(self._inbound.proxy.stop_listening())

    async def close(self) -> None:
        """Close the proxy and its registry client, and end the thread."""
        await self.run(self._close())
        self.call_soon(self._loop.stop)

    # These methods run on the proxy's thread.

    async def _open(self, settings: InstanceSettings) -> Inbound:
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        has_registry = options.static is None and settings.get("registers", True)
        if not has_registry:
            raise Invalid("--mtls needs a registry. Set $WAYPOST to a connection string.")

        if self._inbound is None:
            core = ConsumerCore(options)
            proxy = InboundProxy(core, settings.name, expects_enforcement=self._expects_enforcement)
            self._inbound = Inbound(core, proxy)

        await self._inbound.proxy.settled()
        return self._inbound

    async def _close(self) -> None:
        if self._inbound is not None:
            await self._inbound.proxy.close()
            await self._inbound.core.close()


class _Setup(NamedTuple):
    """The facts about the program for which the proxy is set up."""

    address: Listening | None
    checks: Sequence[Check] | None


class ProtectedServer(ProgramServer):
    """A program whose instance has the address of an inbound proxy.

    The proxy runs on ``_thread``, and all methods of this class run on the main thread. The base
    class keeps the program's address in ``listening``. The task ``_protect`` moves the proxy
    between two states, which ``_is_listening`` tells apart:

    - The proxy begins to listen when it has a certificate and can connect to the program.
      ``_setup`` then records the program's address and health checks.
    - The proxy stops listening if it has an error, if the program closes its socket, or if the
      address or the checks no longer match ``_setup``.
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
        is_deployed: bool = False,
        is_in_file: bool = False,
    ) -> None:
        """Prepare the proxy, which ``watch`` starts.

        ``port`` is that of ``--mtls-port``: 0 for any free port, or None for the same number as the
        program's port. ``open_paths`` are the paths that callers may use without a certificate.
        With ``is_in_file``, errors name the keys of a file instead of flags.
        """
        super().__init__(settings, listener, secret, load_from)
        self._port = ProxyPort(port)
        self._open_paths = open_paths
        self._is_deployed = is_deployed
        self._is_in_file = is_in_file

        # Whether it is only a warning, and no error, if the program's main port is exposed. With
        # `--mtls-port`, the proxy has its own port, so a firewall can close the program's.
        self._may_be_bypassed = port is not None

        self._thread = ProxyThread(expects_enforcement=expects_enforcement)

        # The task that controls the proxy
        self._protecting: asyncio.Task[None] | None = None

        # Makes `_protect` check the program now, instead of after its pause.
        self._wake = asyncio.Event()

        self._is_listening = False

        # Whether `stop` was called, after which the proxy never listens again.
        self._has_stopped_proxy = False

        # The setup with which the proxy last began to listen, or None if it never has.
        self._setup: _Setup | None = None

        # The registration, in which the proxy takes the program's place
        self._registration: Registration | None = None
        # The arguments "host" and "port", at which the proxy last began to listen.
        self._proxy_address: dict[str, Any] = {}
        # The checks that lead through the proxy, or None if the program has no checks.
        self._relayed_checks: Sequence[Check] | None = None
        # The program's checks that the proxy runs when a node asks for them.
        self._probes: dict[bytes, Probe] = {}

    @property
    def is_registrable(self) -> bool:
        """Whether the proxy was set up for the program's current address and checks."""
        return self._setup == _Setup(self.listening, self.settings.get("checks"))

    def arguments(self, listening: Listening) -> dict[str, Any]:
        """Return the arguments of the registration, which lead callers to the proxy."""
        values = super().arguments(listening) | self._proxy_address
        if self._relayed_checks is not None:
            values["checks"] = self._relayed_checks

        meta = InboundMeta(values["meta"] | {MTLS_KEY: "1"})
        return values | {"meta": meta}

    def update(self) -> None:
        super().update()
        self._wake.set()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        self._registration = registration
        self._wake.set()

    async def watch(self) -> None:
        raise_files_max()
        self._thread.start()
        self._protecting = start_task("inbound proxy", self._protect)

        try:
            await super().watch()
        finally:
            await cancel_and_wait(self._protecting)
            await self._thread.close()

    async def stop(self) -> None:
        self._has_stopped_proxy = True
        if self._protecting is not None:
            await cancel_and_wait(self._protecting)
        await self._thread.stop_listening()
        await super().stop()

    async def _protect(self) -> None:
        """Keep the proxy in front of the program, and pass any error to ``on_error``."""
        while self.listening is None:  # A hook in the program can still change the settings.
            await wait_for_event(self._wake, _LOOK_S)

        loop = asyncio.get_running_loop()
        scans = 0
        next_scan_s = 0.0
        try:
            core, proxy = await self._thread.open(self.settings)
            while True:
                if loop.time() >= next_scan_s or not self.is_registrable:
                    await report_bypasses(
                        self.listening, proxy, may_be_bypassed=self._may_be_bypassed
                    )
                    scans += 1
                    next_scan_s = loop.time() + _SCANS.wait_ms(scans, jitter=1) / 1000

                is_open = self._is_deployed and not is_private(int(os.environ["PORT"]))
                proxy.authorizer.is_open_to_neighbors = is_open

                await self._follow_program(core, proxy)
                await wait_for_event(self._wake, _LOOK_S)
        except Invalid as error:
            message = for_program_in_file(error.message) if self._is_in_file else error.message
            self.on_error(Invalid(message, field=error.field))
        except WaypostError as error:
            self.on_error(error)

    async def _follow_program(self, core: ConsumerCore, proxy: InboundProxy) -> None:
        """Make the proxy start or stop listening, to match the state of the program."""
        program_address = self.listening
        assert program_address is not None
        error = proxy.error
        has_never_listened = self._setup is None
        if isinstance(error, Rejected) and has_never_listened:
            raise error

        can_serve = error is None and not is_closed(program_address)
        may_keep_listening = can_serve and self.is_registrable
        if self._is_listening and not may_keep_listening:
            self._is_listening = False
            await self._thread.stop_listening()

        if error is not None:
            self.why_waiting = f"it cannot set up mutual TLS. {error}"
        elif can_serve and not self._is_listening:
            await self._listen(core, proxy, program_address)

        self._update_authorizer(proxy)

    def _update_authorizer(self, proxy: InboundProxy) -> None:
        if self._registration is None:
            return

        instance = self._registration.instance
        identity = (instance.id, instance.incarnation)
        if proxy.authorizer.instance != identity:
            proxy.authorizer.instance = identity
            self._thread.call_soon(proxy.authorizer.poll_now)

    async def _listen(
        self, core: ConsumerCore, proxy: InboundProxy, program_address: Listening
    ) -> None:
        """Make the proxy listen if it can reach the program, and register the proxy's address."""
        settings = self.settings
        service = proxy.authorizer.full_name
        _require_protectable(settings, program_address)

        # The proxy listens on the host that the user has chosen, if that is an address of this
        # machine. Otherwise, it listens on the address that leads to the registry.
        chosen_host = settings.get("host", "")
        towards_registry = await self._thread.run(
            address_towards(core.channel.connection, core.options.addresses)
        )
        can_bind_chosen_host = is_ip_address(chosen_host) and may_be_local(chosen_host)
        bind_host = chosen_host if can_bind_chosen_host else towards_registry

        route = await route_to(program_address, bind_host, towards_registry)
        if route is None:
            self.why_waiting = "its inbound proxy cannot connect to it."
            return

        listener = self._port.bind(bind_host, program_address.port)
        port = listener.getsockname()[1]
        registered_host = chosen_host or bind_host  # Even a host that the proxy cannot bind

        checks = settings.get("checks")
        setup = _Setup(program_address, checks)
        if setup != self._setup:
            # A probe names the service as its callers do, without the default namespace.
            self._relay_checks(checks, settings.name, route)

        program = Program(
            route=route,
            authority=join_host_port(registered_host, port),
            target=target_of(service, registered_host, port),
            open_paths={path.encode() for path in self._open_paths},
            probes=self._probes,
        )
        await self._thread.run(proxy.listen(listener, program))

        self._is_listening = True
        self._setup = setup
        self._proxy_address = {"host": registered_host, "port": port}
        self.changed.set()

    def _relay_checks(
        self, checks: Sequence[Check] | None, service: str, route: LocalRoute
    ) -> None:
        """Replace the program's checks with ones that lead through the proxy."""
        self._relayed_checks = None
        self._probes = {}
        if not checks:
            return

        target = Instance(service, "", route.host, route.port)
        relayed = LocalChecks(checks, target, lambda: self._has_stopped_proxy)
        self._relayed_checks = relayed.for_nodes
        self._probes = relayed.probes


def _require_protectable(settings: InstanceSettings, program: Listening) -> None:
    """Raise ``Invalid`` if calls cannot reach the program through an inbound proxy."""
    if program.is_tls or settings.get("meta", {}).get("scheme") in TLS_SCHEMES:
        problem = "has its own TLS. Let it serve plaintext on 127.0.0.1"
    elif not program.port:
        problem = "listens only on a Unix socket. Let it listen on 127.0.0.1"
    elif settings.get("port", program.port) != program.port:
        problem = (
            f"listens on port {program.port} instead of {settings.get('port')}. Use one port for "
            "the program, and choose the registered port with --mtls-port"
        )
    elif settings.get("ports"):
        problem = "registers further ports, but the proxy has only one. Remove ports="
    else:
        return

    raise Invalid(f"The program {problem}, or remove --mtls.")
