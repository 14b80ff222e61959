"""Puts the inbound proxy in front of the program of ``waypost run --mtls``.

The program listens on loopback. Callers connect to the proxy with mutual TLS, and the proxy
forwards their requests to the program. The instance is registered with the proxy's address.

The proxy listens only while the program does and a certificate exists. Otherwise, a caller that has
not heard of a stop would send requests that nobody receives. It has a thread and a registry client
of its own, so that a flood of handshakes cannot delay the instance's lease.
"""

import asyncio
import socket
import threading
from collections.abc import Coroutine, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.core import ClientCore
from waypost._client.provider.check import Check
from waypost._client.provider.own_host import address_towards, may_be_local
from waypost._client.provider.registration import Registration
from waypost._client.settings.arguments import InboundMeta
from waypost._client.settings.options import connect_options
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening
from waypost._net.event_loop import new_event_loop
from waypost._net.host_names import is_ip_address
from waypost._net.host_port import join_host_port
from waypost._os.open_files import raise_files_max
from waypost._os.tasks import cancel_and_wait, start_task, wait_for_event
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.schemes import TLS_SCHEMES
from waypost._proxy.inbound.program import LocalRoute, Probe, Program
from waypost._proxy.inbound.server import InboundProxy
from waypost._proxy.loop_errors import LoopErrors
from waypost._supervisor.mtls_addresses import ProxyPort, report_bypasses, route_to
from waypost._supervisor.program_server import ProgramServer
from waypost.errors import Invalid, Rejected, WaypostError
from waypost.model import MTLS_KEY, Instance

_T = TypeVar("_T")
_LOOK_S: Final = 0.5
"""How often to check that the program still listens. Until then, callers are sent elsewhere."""
_SCAN_S_MAX: Final = 60.0
"""The longest time between two searches for unprotected ports. Each one reads all processes."""


class _Inbound(NamedTuple):
    """The objects that run on the proxy's thread."""

    core: ConsumerCore
    proxy: InboundProxy


class _Setup(NamedTuple):
    """The facts about the program for which the proxy is set up."""

    address: Listening | None
    checks: Sequence[Check] | None


class ProtectedServer(ProgramServer):
    """A program whose instance has the address of an inbound proxy.

    ``watch`` starts two things. The proxy runs on ``_loop`` in another thread, to which
    ``_on_thread`` sends its coroutines. The task ``_protect`` runs on the main event loop, and
    moves the proxy between two states, which ``_is_listening`` tells apart:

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
    ) -> None:
        """Prepare the proxy, which ``watch`` starts.

        ``port`` is that of ``--mtls-port``: 0 for any free port, or None for the same number as the
        program's port. ``open_paths`` are the paths that callers may use without a certificate.
        """
        super().__init__(settings, listener, secret, load_from)
        self._port = ProxyPort(port)
        self._open_paths = open_paths
        self._may_be_bypassed = port is not None
        """Whether it is only a warning, and no error, if the program's main port is exposed."""
        self._expects_enforcement = expects_enforcement

        self._loop = new_event_loop()
        self._loop.set_exception_handler(LoopErrors())
        self._inbound: _Inbound | None = None
        """The proxy and its registry client, or None until ``_open`` has created them."""

        self._wake = asyncio.Event()
        """Makes ``_protect`` check the program now, instead of after its pause."""
        self._is_listening = False
        self._has_stopped_proxy = False
        """Whether ``stop`` was called, after which the proxy never listens again."""
        self._setup: _Setup | None = None
        """The setup with which the proxy last began to listen, or None if it never has."""
        self._proxy_arguments: dict[str, Any] = {}
        """The host, port and checks that replace those of the program in the registration."""
        self._probes: dict[bytes, Probe] = {}
        """The program's checks that the proxy runs when a node asks for them."""
        self._registration: Registration | None = None
        self._protecting: asyncio.Task[None] | None = None

    @property
    def is_registrable(self) -> bool:
        """Whether the proxy was set up for the program's current address and checks."""
        return self._setup == _Setup(self.listening, self.settings.get("checks"))

    def arguments(self, listening: Listening) -> dict[str, Any]:
        """Return the arguments of the registration, which lead callers to the proxy."""
        values = super().arguments(listening) | self._proxy_arguments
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
        if self._inbound is not None:
            await self._on_thread(self._inbound.proxy.stop_listening())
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

        if self._inbound is None:
            core = ConsumerCore(options)
            proxy = InboundProxy(core, settings.name, expects_enforcement=self._expects_enforcement)
            self._inbound = _Inbound(core, proxy)

        await self._inbound.proxy.settled()
        return self._inbound

    async def _close(self) -> None:
        if self._inbound is not None:
            await self._inbound.proxy.close()
            await self._inbound.core.close()

    async def _protect(self) -> None:
        """Keep the proxy in front of the program, and pass any error to ``on_error``."""
        while self.listening is None:  # A hook in the program can still change the settings.
            await wait_for_event(self._wake, _LOOK_S)

        loop = asyncio.get_running_loop()
        scan_pause_s = _LOOK_S
        next_scan_s = 0.0
        try:
            core, proxy = await self._on_thread(self._open())
            while True:
                # The search for unprotected ports is slow, so the pauses between searches double.
                if loop.time() >= next_scan_s or not self.is_registrable:
                    await report_bypasses(
                        self.listening, proxy, may_be_bypassed=self._may_be_bypassed
                    )
                    next_scan_s = loop.time() + scan_pause_s
                    scan_pause_s = min(2 * scan_pause_s, _SCAN_S_MAX)

                await self._follow_program(core, proxy)
                await wait_for_event(self._wake, _LOOK_S)
        except WaypostError as error:
            self.on_error(error)

    async def _follow_program(self, core: ConsumerCore, proxy: InboundProxy) -> None:
        """Make the proxy start or stop listening, to match the state of the program."""
        program = self.listening
        assert program is not None
        error = proxy.error
        has_never_listened = self._setup is None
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

        # The proxy listens on the host that the user has chosen, if that is an address of this
        # machine. Otherwise, it listens on the address that leads to the registry.
        chosen_host = settings.get("host", "")
        towards_registry = await self._on_thread(
            address_towards(core.channel.connection, core.options.addresses)
        )
        can_bind_chosen_host = is_ip_address(chosen_host) and may_be_local(chosen_host)
        local_host = chosen_host if can_bind_chosen_host else towards_registry

        route = await route_to(program, local_host, towards_registry)
        if route is None:
            self.why_waiting = "its inbound proxy cannot connect to it."
            return

        listener = self._port.bind(local_host, program.port)
        host = chosen_host or local_host
        port = listener.getsockname()[1]

        checks = settings.get("checks")
        setup = _Setup(program, checks)
        if setup != self._setup:
            self._relay_checks(checks, service, route)

        upstream = Program(
            route=route,
            authority=join_host_port(host, port),
            target=target_of(service, host, port),
            open_paths={path.encode() for path in self._open_paths},
            probes=self._probes,
        )
        await self._on_thread(proxy.listen(listener, upstream))

        self._is_listening = True
        self._setup = setup
        self._proxy_arguments |= {"host": host, "port": port}
        self.changed.set()

    def _relay_checks(
        self, checks: Sequence[Check] | None, service: str, route: LocalRoute
    ) -> None:
        """Reset the registration's arguments, with checks that lead through the proxy."""
        self._proxy_arguments = {}
        self._probes = {}
        if not checks:
            return

        from waypost._supervisor.local_checks import LocalChecks

        program = Instance(service, "", route.host, route.port)
        relayed = LocalChecks(checks, program, lambda: self._has_stopped_proxy)
        self._proxy_arguments = {"checks": relayed.for_nodes}
        self._probes = relayed.probes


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
