"""Finds the address on which the program of ``waypost run`` serves.

A *hook* is Waypost's code inside the program's server library. It *states* the server's address in
a message. The user may have put the hook into the program's code, the command may have added it, or
there may be none. A *scan* lists the listening sockets of all the program's processes.

A *chosen* port comes from ``--port`` or from the application's file, whose programs always have
one. It is always the registered port. If the program listens on another one, the chosen port
belongs to a proxy or a port mapping in front of the program.

Without a chosen port, the first of these addresses is used:

1. The address from a hook in the program's code.
2. ``$PORT``, once the program opens it.
3. The address from a hook that the command has added.
4. The program's only open port.
"""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from math import inf
from time import monotonic
from typing import Final, Literal, NamedTuple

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
"""The time between the two scans of a guess. They must agree, as ports open one by one."""
_WATCH_S: Final = 2.0
"""How often to check that a server without a hook still listens, which is cheap."""
_SCAN_S_MAX: Final = 60.0
"""The longest time between two searches for further ports, each of which reads all processes."""
_CONNECT_S: Final = 0.5
"""The timeout for a connection to the program's port, which is on this machine."""
_NO_PORT: Final = "it has not opened a TCP port."
_NO_PORT_FIX: Final = (
    "Unless it is still starting, pass --port. If it serves nothing, omit its name, or "
    "make it a worker in its file."
)
_OTHER_PORTS_MAX: Final = 10
"""The number of other ports to name, which keeps the metadata short."""

PortSource = Literal["--port", "port", "$PORT"]
"""The flag, the key or the variable that has chosen the port."""
_PORT_FIXES: Final[dict[PortSource, str]] = {
    "--port": "Check --port. A published port needs the published host in $WAYPOST_INSTANCE_HOST.",
    "port": "Make it listen there, or correct the key 'port' in its table.",
    "$PORT": "Make it listen on $PORT, or set the key 'port' in its table.",
}


class _Clues(NamedTuple):
    """The facts on which a search is based. The search starts again when they change."""

    stated: Listening | None
    """The address that a hook has stated."""
    port: int | None
    """The port that the user has chosen."""
    is_starting: bool
    """Whether a server with a hook is starting, and has not stated its address yet."""


class ProgramServer(ObservedServer):
    """Searches for the program's address while no hook states the right one.

    Every update calls ``_locate``, which collects the current clues. If they have changed, it
    cancels the task in ``_search``, and starts another unless a hook confirms the chosen port. The
    task looks for an address, stores it in ``_found``, and then watches it. When the socket closes
    or a better one opens, the task clears ``_found`` and looks again.

    Attributes:
        stop_program: The function that ends the program after the drain.
        on_error: The function that stops the program, and ends the command with an error.
        port_source: The origin of the chosen port, if there is one.
    """

    stop_program: Callable[[], Awaitable[None]]
    on_error: Callable[[WaypostError], None]
    port_source: PortSource = "--port"

    def __init__(
        self, settings: InstanceSettings, listener: socket.socket, secret: str, load_from: str
    ) -> None:
        super().__init__(settings, listener, secret)

        self._found: Listening | None = None
        """The program's address, or None while it is unknown."""
        self._search: asyncio.Task[None] | None = None
        self._clues: _Clues | None = None
        """The clues of the latest search, or None before the first one."""
        self._was_port_open: bool | None = None
        """Whether the chosen port accepted connections at the first look, or None before it."""
        self._is_hidden = False
        """Whether the chosen port is open although scans miss its socket, as with a container."""

        self._candidate = Listening("", 0)
        """The address at which the metrics are read, even before the model is loaded."""
        self._metrics = ModelMetrics(load_from, lambda: self._candidate) if load_from else None
        """The reader of a model server's metrics, or None if the program is not one."""
        self._reporting: asyncio.Task[None] | None = None
        """The task that sends the load from those metrics to the registry."""

    async def watch(self) -> None:
        self.update()
        try:
            await super().watch()
        finally:
            for task in (self._search, self._reporting):
                if task is not None:
                    await cancel_and_wait(task)

    def _locate(self, stated: Listening | None) -> Listening | None:
        """Return the address that is known so far, and search again if the clues have changed."""
        serves_no_port = stated is not None and stated.port == PLACEHOLDER_PORT
        if serves_no_port and self.port_source == "$PORT":
            # A program such as a Celery worker never opens $PORT, so do not wait for that port.
            self.settings.options.pop("port", None)

        is_starting = stated is None and bool(self.in_phase("starting"))
        clues = _Clues(stated, self.settings.get("port"), is_starting)
        if clues != self._clues:
            self._abandon_search(clues)
            self._begin_search(clues)

        has_moved = self._found is not None and self._found != self.listening
        if has_moved:
            self.other_ports = ()
        return self._found

    def _abandon_search(self, new_clues: _Clues) -> None:
        """Cancel the search, and forget its result if that depended on the old clues."""
        if self._clues is not None:
            was_stated = self._found == self._clues.stated
            has_port_changed = new_clues.port != self._clues.port
            if was_stated or has_port_changed:
                self._found = None

        if self._search is not None:
            self._search.cancel()
            self._search = None

    def _begin_search(self, clues: _Clues) -> None:
        """Take the stated address if possible, and start a search unless the address is certain."""
        self._clues = clues
        stated = clues.stated
        port = clues.port

        # Port 0 stands for a Unix socket, which cannot be registered.
        is_usable = stated is not None and stated.port != 0 and port in (None, stated.port)
        # A model server listens before it has loaded its model. The search waits for the model.
        may_be_loading = self._metrics is not None and self.listening != stated
        if is_usable and not may_be_loading:
            self._found = stated
            self._is_hidden = False

        hook_confirms_port = is_usable and bool(port)
        if self._found is None or not hook_confirms_port:
            self._search = start_task("search", partial(self._keep_searching, clues))

    async def _keep_searching(self, clues: _Clues) -> None:
        """Find the address, and find it again whenever it becomes outdated."""
        if clues.is_starting:
            await self._wait_for_hook(clues.port)

        while True:
            while self._found is None:
                await self._search_once(clues)

            await self._follow(self._found, clues.stated, clues.port)
            self._found = None
            self.update()

    async def _wait_for_hook(self, port: int | None) -> None:
        """Give the hook of a starting server time to state the address."""
        starting = self.in_phase("starting")[0]
        self.why_waiting = STARTING.format(starting.state.library)

        may_open_port = port is None or not starting.ports or port in starting.ports
        if may_open_port:
            # The hook's message normally cancels this search during the sleep. If the hook does
            # not work with this version of the library, the search goes on without it.
            await asyncio.sleep(WARN_S)

    async def _search_once(self, clues: _Clues) -> None:
        """Look for the address, and either store it or pause before the next look."""
        self._is_hidden = False
        if clues.port:
            result = await self._find_port(clues.stated, clues.port)
        else:
            result = await self._guess(clues.stated)

        if isinstance(result, str):  # The text says why there is no address yet.
            if not clues.is_starting:
                self.why_waiting = result
            looks_slowly = self._is_late or clues.is_starting
            await asyncio.sleep(_GUESS_S if looks_slowly else _PROBE_S)
            return

        if clues.is_starting:  # The hook's message may be on its way.
            await asyncio.sleep(_GUESS_S)

        self._candidate = result
        if self._metrics is not None:
            self.why_waiting = "it has not loaded its model."
            await self._metrics.wait_until_loaded()

        self._found = result
        self.update()

    @property
    def _is_late(self) -> bool:
        """Whether the program has had the usual time to start."""
        return monotonic() > self._began_s + WARN_S

    async def _guess(self, stated: Listening | None) -> Listening | str:
        """Return the program's address if no port is chosen, or the reason why there is none."""
        if stated is not None and stated.port:
            return await self._stated_or_port_variable(stated)

        before = await self._open_addresses(stated)
        await asyncio.sleep(_GUESS_S)
        addresses = await self._open_addresses(stated) if before else set[Listening]()

        ports = sorted({address.port for address in addresses})
        on_port_variable = {address for address in addresses if address.port == _port_variable()}
        if on_port_variable:
            candidates = on_port_variable
        elif self.listening and self.listening in addresses:  # The server has restarted.
            candidates = {self.listening}
        elif len(ports) > 1:
            return f"it has the ports {ports_text(ports)}. Choose one with --port."
        elif addresses == before:
            candidates = addresses
        else:  # The program is still opening its sockets.
            candidates = set[Listening]()

        if candidates:
            best = preferred(candidates)
            if await accepts(best):
                return best
        return UNIX_ONLY if stated else f"{_NO_PORT} {_NO_PORT_FIX}"

    async def _stated_or_port_variable(self, stated: Listening) -> Listening:
        """Return a hook's address, unless it is uncertain and the program serves on ``$PORT``."""
        port = _port_variable()
        if port is None or self._is_certain(current=stated, stated=stated, port=None):
            return stated

        best = preferred({stated, *await program_addresses()}, port)
        is_serving = best.port == port and await accepts(best)
        return best if is_serving else stated

    async def _find_port(self, stated: Listening | None, port: int) -> Listening | str:
        """Return the address that serves the chosen port, or the reason why there is none.

        The result has another port if the program is behind a proxy or a port mapping. A host is
        *published* if it is registered but is not an address of this machine, as in a container.
        """
        if stated is not None and stated.port == port:
            return stated

        host = self.settings.get("host", "")
        is_published = bool(host) and not await _is_here(host)
        local = Listening("" if is_published else host, port)
        is_open = await accepts(local)
        if self._was_port_open is None:
            # ``accepts`` is also true for a UDP port, but only a TCP port suggests a proxy.
            self._was_port_open = is_open and not is_closed(local)

        addresses = await self._open_addresses(stated)
        scanned = preferred(addresses, port) if addresses else None
        if scanned is not None and scanned.port == port:
            is_serving = is_open or await accepts(scanned)
            return scanned if is_serving else self._closed_port_text(local, set())

        # The program does not listen on the chosen port, so a proxy or a mapping must lead to it.
        # A mapping on another host cannot be tested from here. It needs a port that is known in
        # advance, so none is assumed for $PORT.
        may_be_mapped = is_published and self.port_source != "$PORT"
        if not is_open and not may_be_mapped:
            return self._closed_port_text(local, addresses)
        if stated is not None:
            return stated
        if scanned is not None and await accepts(scanned):
            return scanned

        if is_open and self._may_have_hidden_socket():
            self._is_hidden = True
            return Listening("", port)
        return _NO_PORT

    def _closed_port_text(self, chosen: Listening, others: set[Listening]) -> str:
        """Describe a closed port, with the other addresses on which the program listens."""
        where = join_host_port(chosen.host or "localhost", chosen.port)
        problem = f"nothing accepts connections at {where}."

        ports = sorted({address.port for address in others})
        if ports:
            problem += f" The program listens only on {ports_text(ports)}."
        return f"{problem} {_PORT_FIXES[self.port_source]}"

    def _may_have_hidden_socket(self) -> bool:
        """Return True if the open port may be the program's, although no scan finds its socket."""
        # The socket may be hidden from us, as that of a container is. A port that was open from the
        # beginning more likely belongs to a proxy, whose server is still starting.
        is_likely_proxy = self._was_port_open and not self._is_late
        return not is_likely_proxy and not self.in_phase("starting")

    async def _open_addresses(self, stated: Listening | None) -> set[Listening]:
        """Return the program's addresses, or only the expected ones while a server is starting."""
        addresses = await program_addresses()

        starting = self.in_phase("starting")
        has_no_address = stated is None and self._found is None
        if has_no_address and starting:
            expected = {*starting[0].ports, self.settings.get("port")}
            return {address for address in addresses if address.port in expected}
        return addresses

    async def _follow(self, current: Listening, stated: Listening | None, port: int | None) -> None:
        """Return when the server has closed its socket, or has opened a better one.

        The better socket is the one on the chosen port, or else on ``$PORT``. If ``current`` is
        hidden, any socket that a scan finds is better. Scans are slow, so their pauses double.
        """
        is_certain = self._is_certain(current, stated, port)
        is_visible = not is_closed(current)
        scan_pause_s = _WATCH_S
        next_scan_s = 0.0
        better_port = port or _port_variable()
        was_better_open = False

        while True:
            await asyncio.sleep(_WATCH_S)
            if is_visible and is_closed(current):
                return

            needs_scans = self._is_hidden or not is_certain
            if not needs_scans:
                continue

            # A look at one port is cheap, but only a scan shows whether the port is the program's.
            is_better_open = better_port is not None and not is_closed(Listening("", better_port))
            has_better_opened = is_better_open and not was_better_open
            was_better_open = is_better_open

            if has_better_opened or monotonic() >= next_scan_s:
                next_scan_s = monotonic() + scan_pause_s
                scan_pause_s = min(2 * scan_pause_s, _SCAN_S_MAX)

                ports = {address.port for address in await self._open_addresses(stated)}
                has_become_visible = self._is_hidden and bool(ports)
                if better_port in ports or has_become_visible:
                    return
                self._note_other_ports(current, ports)

    def _is_certain(self, current: Listening, stated: Listening | None, port: int | None) -> bool:
        """Return True if no socket that the program opens later can be a better choice."""
        if port:
            return current.port == port
        if current.port in (PLACEHOLDER_PORT, _port_variable()):
            return True
        # A hook that the command has added may belong to a helper, such as a metrics exporter.
        return current == stated and any(worker.state.is_in_code for worker in self.selected)

    def _note_other_ports(self, current: Listening, ports: set[int]) -> None:
        """Store the ports that are not registered, and warn if the user has not chosen one."""
        is_chosen = "port" in self.settings.options or current.port == _port_variable()
        others = [] if is_chosen else sorted(ports - {current.port})[:_OTHER_PORTS_MAX]
        if others and not self.other_ports:
            warn(
                f"The program is registered with port {current.port}, but also listens on "
                f"{ports_text(others)}. Choose one with --port."
            )

        self.other_ports = tuple(others)
        self.changed.set()

    def report_to(self, core: ClientCore, registration: Registration) -> None:
        super().report_to(core, registration)
        if self._metrics is None:
            return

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
        has_stopped_responding = count is None and self._metrics.last_count is not None
        if count or has_stopped_responding:
            # Requests may still run, but the metrics give no details. One entry stands for all.
            await asyncio.sleep(SCRAPE_S)
            return [InFlight(inf)]

        # The metrics omit a request that is being parsed, and a response that is not sent yet.
        requests = await super().requests()
        if requests is None and count == 0:
            return []
        return requests

    async def stop(self) -> None:
        await super().stop()
        await self.stop_program()


async def program_addresses() -> set[Listening]:
    """Return the addresses on which the descendants of this process listen."""
    # A look is slow on a machine with many sockets, and must not delay a hook or a signal.
    return await asyncio.to_thread(lambda: listeners_of(descendants()))


async def accepts(address: Listening) -> bool:
    """Return True if a program accepts connections at an address, or takes datagrams there.

    A completed TCP handshake is no proof, because many servers listen before they have loaded the
    application. This function therefore also waits until the program has accepted the connection.
    """
    try:
        hosts = await server_names().resolve(address.host or "localhost")
        reader, writer = await try_each(hosts, partial(_connect, address.port))
    except OSError:
        return takes_datagrams(address.port)

    try:
        # A server that handles one connection at a time would wait for a request on this one.
        writer.write_eof()

        # The queue of a busy server may never be empty, but the server reacts to the end of input.
        while count_waiting(address.port):
            if await _has_reacted(reader):
                break
    except OSError:  # Some servers reset the connection, but so does the close of a listener.
        return not is_closed(address)
    finally:
        writer.close()
    return True


async def _has_reacted(reader: asyncio.StreamReader) -> bool:
    """Return True if the server sends data or closes the connection within a short time."""
    try:
        async with asyncio.timeout(_PROBE_S):
            await reader.read(1)
    except TimeoutError:
        return False
    return True


async def _connect(port: int, host: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    # Each address needs its own timeout, because Windows takes up to 2 s to report a refusal.
    async with asyncio.timeout(_CONNECT_S):
        return await asyncio.open_connection(host, port)


async def _is_here(host: str) -> bool:
    """Return True if ``host`` is an address of this machine."""
    try:
        addresses = await server_names().resolve(host)
        return any(may_be_local(address) for address in addresses)
    except OSError:
        return False


def _port_variable() -> int | None:
    """Return the port in ``$PORT``, if the variable has one."""
    text = os.environ.get("PORT", "")
    is_port = text.isdecimal() and 0 < int(text) < 65536
    return int(text) if is_port else None


def ports_text(ports: Iterable[int]) -> str:
    """Format ports as a list for a message."""
    return ", ".join(str(port) for port in ports)
