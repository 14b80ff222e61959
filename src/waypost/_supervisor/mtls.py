"""Puts the inbound proxy in front of the program of ``waypost run --mtls``.

The proxy listens only while the program does and a certificate exists. Otherwise, a caller that has
not heard of a stop would send requests that nobody receives. It has a thread and a registry client
of its own, so that a flood of handshakes cannot delay the instance's lease.
"""

import asyncio
import os
import socket
import threading
from collections.abc import Coroutine, Sequence
from typing import Any, Final, TypeVar

from waypost._client.consumer.consumer_core import ConsumerCore
from waypost._client.core import ClientCore
from waypost._client.provider.own_host import address_towards, may_be_local, own_addresses
from waypost._client.provider.registration import Registration
from waypost._client.settings.arguments import InboundMeta
from waypost._client.settings.options import connect_options
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.processes import descendants
from waypost._lifecycle.settings import InstanceSettings
from waypost._lifecycle.sockets import Listening, listeners_of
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
from waypost._supervisor.program_server import ProgramServer
from waypost.errors import Invalid, Rejected, WaypostError
from waypost.model import MTLS_KEY, Instance

_T = TypeVar("_T")
_LOOK_S: Final = 0.5
"""How often to check that the program still listens. Until then, callers are sent elsewhere."""
_SCAN_S: Final = 60.0
"""The longest time between two searches for further ports, each of which reads all processes."""
_BYPASSES_MAX: Final = 100
"""The number of ports that are reported, which keeps a report small."""


class ProtectedServer(ProgramServer):
    """A program whose instance has the address of an inbound proxy."""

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
        """``port`` is that of ``--mtls-port``, or None for the number of the program's port."""
        super().__init__(settings, listener, secret, load_from)
        self._port, self._open_paths, self._is_due = port, open_paths, asyncio.Event()
        self._may_be_bypassed, self._expects_enforcement = port is not None, expects_enforcement
        self._loop = new_event_loop()
        self._loop.set_exception_handler(LoopErrors())
        self._running: tuple[ConsumerCore, InboundProxy] | None = None
        self._is_listening = False
        self._served: tuple[Listening, object] | None = None
        """The program's address and its checks, when the proxy last began to listen."""
        self._public: dict[str, Any] = {}
        """The arguments of the registration that lead to the proxy."""
        self._probes: dict[bytes, Probe] = {}
        self._registration: Registration | None = None
        self._protecting: asyncio.Task[None] | None = None

    @property
    def is_registrable(self) -> bool:
        return self._served == (self.listening, self.settings.get("checks"))

    def arguments(self, listening: Listening) -> dict[str, Any]:
        values = super().arguments(listening) | self._public
        return values | {"meta": InboundMeta(values["meta"] | {MTLS_KEY: "1"})}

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
        if self._protecting is not None:
            await cancel_and_wait(self._protecting)
        if self._running is not None:
            await self._on_thread(self._running[1].stop_listening())
        await super().stop()

    def _on_thread(self, work: Coroutine[Any, Any, _T]) -> "asyncio.Future[_T]":
        return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))

    async def _open(self) -> tuple[ConsumerCore, InboundProxy]:
        settings = self.settings
        options = connect_options(settings.get("registry"), namespace=settings.get("namespace"))
        if options.static is not None or not settings.get("registers", True):
            raise Invalid("--mtls needs a registry. Set $WAYPOST to a connection string.")
        if self._running is None:
            core = ConsumerCore(options)
            expects = self._expects_enforcement
            proxy = InboundProxy(core, settings.name, expects_enforcement=expects)
            self._running = core, proxy
        await self._running[1].settled()
        return self._running

    async def _close(self) -> None:
        if self._running is not None:
            await self._running[1].close()
            await self._running[0].close()

    async def _protect(self) -> None:
        while self.listening is None:  # A hook in the program can still change the settings.
            await wait_for_event(self._is_due, _LOOK_S)
        now, pause_s, scan_s = asyncio.get_running_loop().time, _LOOK_S, 0.0
        try:
            core, proxy = await self._on_thread(self._open())
            while True:
                if now() >= scan_s or not self.is_registrable:
                    await self._find_bypasses(proxy)
                    pause_s, scan_s = min(2 * pause_s, _SCAN_S), now() + pause_s
                await self._follow_program(core, proxy)
                await wait_for_event(self._is_due, _LOOK_S)
        except WaypostError as error:
            self.on_error(error)

    async def _follow_program(self, core: ConsumerCore, proxy: InboundProxy) -> None:
        program, error = self.listening, proxy.error
        assert program is not None
        if isinstance(error, Rejected) and self._served is None:
            raise error
        can_serve = error is None and not is_closed(program)
        if self._is_listening and not (can_serve and self.is_registrable):
            self._is_listening = False
            await self._on_thread(proxy.stop_listening())
        if error is not None:
            self.why_waiting = f"it cannot set up mutual TLS. {error}"
        elif can_serve and not self._is_listening:
            await self._listen(core, proxy, program)
        if self._registration is not None:
            instance = self._registration.instance
            if proxy.authorizer.instance != (instance.id, instance.incarnation):
                proxy.authorizer.instance = instance.id, instance.incarnation
                self._loop.call_soon_threadsafe(proxy.authorizer.poll_now)

    async def _listen(self, core: ConsumerCore, proxy: InboundProxy, program: Listening) -> None:
        settings, service = self.settings, proxy.authorizer.full_name
        _require_protectable(settings, program)
        host = local = settings.get("host", "")
        towards = await self._on_thread(
            address_towards(core.channel.connection, core.options.addresses)
        )
        if not (is_ip_address(host) and may_be_local(host)):
            local = towards
        if (route := await _route_to(program, local, towards)) is None:
            self.why_waiting = "its inbound proxy cannot connect to it."
            return
        listener = self._bind(local, program.port)
        host, port = host or local, listener.getsockname()[1]
        served = program, settings.get("checks")
        if served != self._served:
            self._public, self._probes = {}, {}
            if checks := settings.get("checks"):
                from waypost._supervisor.local_checks import LocalChecks

                relayed = LocalChecks(checks, Instance(service, "", route.host, route.port))
                self._public, self._probes = {"checks": relayed.for_nodes}, relayed.probes
        behind = Program(
            route,
            join_host_port(host, port),
            target_of(service, host, port),
            {path.encode() for path in self._open_paths},
            self._probes,
        )
        await self._on_thread(proxy.listen(listener, behind))
        self._is_listening, self._served = True, served
        self._public |= {"host": host, "port": port}
        self.changed.set()

    def _bind(self, host: str, program_port: int) -> socket.socket:
        if self._port is None and is_loopback(host):  # The program has its own port there.
            self._port = 0
        port = program_port if self._port is None else self._port
        try:
            listener = socket.create_server((host, port), family=address_family(host))
        except OSError as error:
            raise Invalid(
                f"Cannot listen on {join_host_port(host, port)} for mutual TLS "
                f"({os.strerror(error.errno or 0).lower()}). Pass a free port with --mtls-port."
            ) from None
        if self._port == 0:  # A free port is chosen only once.
            self._port = listener.getsockname()[1]
        return listener

    async def _find_bypasses(self, proxy: InboundProxy) -> None:
        """Report the program's public ports, or raise ``Invalid`` if its main one is unexpected."""
        program = self.listening
        assert program is not None
        sockets = {program, *await asyncio.to_thread(lambda: listeners_of(descendants()))}
        exposed = {each.port: each.host or "0.0.0.0" for each in sockets if not each.is_private}
        if program.port in exposed and not self._may_be_bypassed:
            raise Invalid(
                f"The program listens on {join_host_port(exposed[program.port], program.port)}, "
                "which bypasses --mtls. Make it listen on 127.0.0.1, or pass --mtls-port and close "
                f"port {program.port} in your firewall."
            )
        if new := sorted(exposed.keys() - proxy.authorizer.bypasses):
            warn(
                f"Callers can bypass --mtls on the program's port {', '.join(map(str, new))}. "
                "Close it in your firewall."
            )
        proxy.authorizer.bypasses = tuple(sorted(exposed)[:_BYPASSES_MAX])


async def _route_to(program: Listening, local: str, towards_registry: str) -> LocalRoute | None:
    """Return the route from an inbound proxy at ``local``, or None if the program is unreachable.

    Raises:
        Invalid: Remote callers could reach the program only from a loopback address.
    """
    port, own = program.port, "::1" if ":" in local else "127.0.0.1"
    hosts = [program.host] if program.host else [own, *{"127.0.0.1", "::1"} - {own}]
    if is_loopback(local):
        return await find_route([""], hosts, port)
    if route := await find_route([local], hosts, port):
        return route
    # The program may listen in both versions of IP, or the machine may have addresses of both.
    await asyncio.sleep(_LOOK_S)  # A program opens its sockets one by one.
    sockets = await asyncio.to_thread(lambda: listeners_of(descendants()))
    hosts += sorted(each.host or own for each in sockets - {program} if each.port == port)
    others = [each for each in (towards_registry, *own_addresses()) if not is_loopback(each)]
    # In this order, a program that is just starting or stopping cannot cause the error.
    was_open = await find_route([""], hosts, port)
    if route := await find_route([local, *others], hosts, port):
        if route.source != local:
            warn(f"The program does not listen on {own}, so it sees callers as {route.source}.")
        return route
    if was_open and await find_route([""], hosts, port):
        raise Invalid(
            f"The inbound proxy at {local} can reach the program at "
            f"{join_host_port(was_open.host, port)} only from a loopback address, so remote "
            f"callers would look like local ones. Make the program listen on {own}."
        )
    return None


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
