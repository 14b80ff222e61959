"""The program of ``waypost run`` as a server, whether or not a hook observes it.

``--port`` wins, then the address that a hook states, and then the program's only open port. If the
program does not listen on ``--port`` itself, that port belongs to a proxy or a port mapping.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from functools import partial
from math import inf
from time import monotonic
from typing import Final

from waypost._client.core import ClientCore
from waypost._client.provider.own_host import may_be_local
from waypost._client.provider.registration import Registration
from waypost._client.registry import Registry
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.messages import InFlight
from waypost._lifecycle.observed import UNIX_ONLY, ObservedServer
from waypost._lifecycle.processes import descendants
from waypost._lifecycle.settings import STARTING, WARN_S, InstanceSettings
from waypost._lifecycle.sockets import (
    Listening,
    count_waiting,
    listeners_of,
    preferred,
    takes_datagrams,
)
from waypost._net.host_names import server_names, try_each
from waypost._net.host_port import join_host_port
from waypost._os.tasks import cancel_and_wait, start_task
from waypost._os.terminal import warn
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._supervisor.load import SCRAPE_S, ModelMetrics
from waypost.errors import WaypostError
from waypost.model import LoadReport

_PROBE_S: Final = 0.05
"""How often to test a known port. The instance is registered only after a test has succeeded."""
_GUESS_S: Final = 0.3
"""The time between two looks, which must agree, because a program opens its ports one by one."""
_WATCH_S: Final = 2.0
"""How often to check that a server without a hook still listens, which is cheap."""
_SCAN_S_MAX: Final = 60.0
"""The longest time between two searches for further ports, each of which reads all processes."""
_CONNECT_S: Final = 0.5
"""The timeout for a connection to the program's port, which is on this machine."""
_NO_PORT: Final = "it has not opened a TCP port."
_OTHER_PORTS_MAX: Final = 10
"""The number of other ports to name, which keeps the metadata short."""


class ProgramServer(ObservedServer):
    """Searches for the program's address while no hook states the right one.

    Attributes:
        stop_program: The function that ends the program after the drain.
        on_error: The function that stops the program, and ends the command with an error.
    """

    stop_program: Callable[[], Awaitable[None]]
    on_error: Callable[[WaypostError], None]

    def __init__(
        self, settings: InstanceSettings, listener: socket.socket, secret: str, load_from: str
    ) -> None:
        super().__init__(settings, listener, secret)
        self._found: Listening | None = None
        self._search: asyncio.Task[None] | None = None
        self._clues: tuple[Listening | None, int | None, bool] | None = None
        """The stated address, the chosen port, and whether a hooked server is starting."""
        self._was_port_open: bool | None = None
        self._is_hidden = False
        """Whether the chosen port was found without any socket of the program."""
        self._candidate = Listening("", 0)
        self._metrics = ModelMetrics(load_from, lambda: self._candidate) if load_from else None
        self._reporting: asyncio.Task[None] | None = None

    async def watch(self) -> None:
        self.update()
        try:
            await super().watch()
        finally:
            for task in filter(None, (self._search, self._reporting)):
                await cancel_and_wait(task)

    def _locate(self, stated: Listening | None) -> Listening | None:
        port = self.settings.get("port")
        is_stated = stated is not None and stated.port != 0 and port in (None, stated.port)
        clues = stated, port, stated is None and bool(self.in_phase("starting"))
        if clues != self._clues:
            if self._clues and (self._found == self._clues[0] or port != self._clues[1]):
                self._found = None
            if self._search is not None:
                self._search.cancel()
            self._clues, self._search = clues, None
            if is_stated and (self._metrics is None or self.listening == stated):
                self._found, self._is_hidden = stated, False
            if self._found is None or not (is_stated and port):
                self._search = start_task("search", partial(self._keep_searching, *clues))
        if self._found not in (None, self.listening):
            self.other_ports = ()
        return self._found

    async def _keep_searching(
        self, stated: Listening | None, port: int | None, is_starting: bool
    ) -> None:
        if is_starting:
            starting = self.in_phase("starting")[0]
            self.why_waiting = STARTING.format(starting.state.library)
            if port is None or not starting.ports or port in starting.ports:
                # The hook should state the address, unless its patch does not fit this version.
                await asyncio.sleep(WARN_S)
        while True:
            while self._found is None:
                self._is_hidden = False
                result = await (self._find_port(stated, port) if port else self._guess(stated))
                if isinstance(result, str):
                    self.why_waiting = self.why_waiting if is_starting else result
                    await asyncio.sleep(_GUESS_S if self._is_late or is_starting else _PROBE_S)
                    continue
                if is_starting:  # The hook's message may be on its way.
                    await asyncio.sleep(_GUESS_S)
                self._candidate = result
                if self._metrics is not None:
                    self.why_waiting = "it has not loaded its model."
                    await self._metrics.wait_until_loaded()
                self._found = result
                self.update()
            await self._follow(self._found, stated, port)
            self._found = None
            self.update()

    @property
    def _is_late(self) -> bool:
        return monotonic() > self._began_s + WARN_S

    async def _guess(self, stated: Listening | None) -> Listening | str:
        """Return the program's only address or the one in ``$PORT``, or else the obstacle."""
        if stated is not None and stated.port:
            return stated
        before = await self._open_addresses(stated)
        await asyncio.sleep(_GUESS_S)
        addresses = before and await self._open_addresses(stated)
        ports = sorted({each.port for each in addresses})
        if self.listening and self.listening in addresses:  # The server has restarted.
            addresses = before = {self.listening}
        elif named := {each for each in addresses if str(each.port) == os.environ.get("PORT")}:
            addresses = before = named
        elif len(ports) > 1:
            return f"it has the ports {', '.join(map(str, ports))}. Choose one with --port."
        if addresses and addresses == before and await accepts(found := preferred(addresses)):
            return found
        fix = "Unless it is still starting, pass --port. If it serves nothing, omit its name, or "
        fix += "make it a worker in its file."
        return UNIX_ONLY if stated else f"{_NO_PORT} {fix}"

    async def _find_port(self, stated: Listening | None, port: int) -> Listening | str:
        """Return the address that serves the chosen port, or the reason why there is none."""
        if stated is not None and stated.port == port:
            return stated
        host = self.settings.get("host", "")
        is_published = bool(host) and not await _is_here(host)
        local = Listening("" if is_published else host, port)
        why = (
            f"nothing accepts connections at {join_host_port(local.host or 'localhost', port)}. "
            "Check --port. A published port needs the published host in $WAYPOST_INSTANCE_HOST."
        )
        is_open = await accepts(local)
        if self._was_port_open is None:
            self._was_port_open = is_open and not is_closed(local)  # A UDP port is no proxy's.
        addresses = await self._open_addresses(stated)
        inner = preferred(addresses, port) if addresses else None
        if inner is not None and inner.port == port:
            return inner if is_open or await accepts(inner) else why
        if is_open or is_published:
            if stated is not None:
                return stated
            if inner is not None and await accepts(inner):
                return inner
        # The socket may be hidden from us, as that of a container is. A port that was open from the
        # beginning more likely belongs to a proxy, whose server is still starting.
        if is_open and (self._is_late or not self._was_port_open) and not self.in_phase("starting"):
            self._is_hidden = True
            return Listening("", port)
        return _NO_PORT if is_open or is_published else why

    async def _open_addresses(self, stated: Listening | None) -> set[Listening]:
        # A look is slow on a machine with many sockets, and must not delay a hook or a signal.
        addresses = await asyncio.to_thread(lambda: listeners_of(descendants()))
        if stated is None and self._found is None and (starting := self.in_phase("starting")):
            expected = {*starting[0].ports, self.settings.get("port")}
            return {each for each in addresses if each.port in expected}
        return addresses

    async def _follow(self, found: Listening, stated: Listening | None, port: int | None) -> None:
        """Return when the server has closed its socket, or has opened a better one."""
        # A hook that the command has added may belong to a helper, such as a metrics exporter.
        is_in_code = found == stated and any(each.state.is_in_code for each in self.selected)
        is_certain = found.port == port if port else is_in_code or found.port == PLACEHOLDER_PORT
        is_visible, pause_s, scan_s = not is_closed(found), _WATCH_S, 0.0
        while True:
            await asyncio.sleep(_WATCH_S)
            if is_visible and is_closed(found):
                return
            if (self._is_hidden or not is_certain) and monotonic() >= scan_s:
                pause_s, scan_s = min(2 * pause_s, _SCAN_S_MAX), monotonic() + pause_s
                ports = {each.port for each in await self._open_addresses(stated)}
                if port in ports or (ports and self._is_hidden):
                    return
                self._note_other_ports(found, ports)

    def _note_other_ports(self, found: Listening, ports: set[int]) -> None:
        others = tuple(sorted(ports - {found.port})[:_OTHER_PORTS_MAX])
        if "port" in self.settings.options or str(found.port) == os.environ.get("PORT"):
            others = ()
        if others and not self.other_ports:
            warn(
                f"The program is registered with port {found.port}, but also listens on "
                f"{', '.join(map(str, others))}. Choose one with --port."
            )
        self.other_ports = others
        self.changed.set()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        if self._metrics is not None:
            if self._reporting is not None:
                self._reporting.cancel()
            report = partial(self._metrics.report, Registry(core), registration)
            self._reporting = start_task("load report", report)

    def _send_load(self, load: LoadReport) -> None:
        if self._metrics is None:
            super()._send_load(load)

    async def requests(self) -> list[InFlight] | None:
        if self._metrics is None:
            return await super().requests()
        if self._reporting is not None:
            await cancel_and_wait(self._reporting)
        count = await self._metrics.count()
        if count or (count is None and self._metrics.last_count is not None):
            await asyncio.sleep(SCRAPE_S)
            return [InFlight(inf)]
        # The metrics omit a request that is being parsed, and a response that is not sent yet.
        requests = await super().requests()
        return [] if requests is None and count == 0 else requests

    async def stop(self) -> None:
        await super().stop()
        await self.stop_program()


async def accepts(address: Listening) -> bool:
    """Return True if a program accepts connections at an address, or takes datagrams there.

    A completed TCP handshake is no proof, because many servers listen before they have loaded the
    application. This function therefore also waits until the accept queue is empty.
    """
    try:
        hosts = await server_names().resolve(address.host or "localhost")
        writer = await try_each(hosts, partial(_connect, address.port))
    except OSError:
        return takes_datagrams(address.port)
    try:
        while count_waiting(address.port):  # noqa: ASYNC110  (there is no event to wait for)
            await asyncio.sleep(_PROBE_S)
    finally:
        writer.close()
    return True


async def _connect(port: int, host: str) -> asyncio.StreamWriter:
    # Each address needs its own timeout, because Windows takes up to 2 s to report a refusal.
    async with asyncio.timeout(_CONNECT_S):
        return (await asyncio.open_connection(host, port))[1]


async def _is_here(host: str) -> bool:
    """Return True if ``host`` is an address of this machine."""
    try:
        return any(map(may_be_local, await server_names().resolve(host)))
    except OSError:
        return False
