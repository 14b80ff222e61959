"""Decides which address of a program ``waypost run`` registers.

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
from collections.abc import Callable
from time import monotonic
from typing import Final, Literal

from waypost._client.provider.own_host import may_be_local
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.observed import UNIX_ONLY, ObservedServer
from waypost._lifecycle.settings import WARN_S
from waypost._lifecycle.sockets import Listening, preferred
from waypost._net.host_names import server_names
from waypost._net.host_port import join_host_port
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._supervisor.program_ports import accepts, port_variable, ports_text, program_addresses

GUESS_S: Final = 0.3
"""The time between the two scans of a guess. They must agree, as ports open one by one."""
_NO_PORT: Final = "it has not opened a TCP port."
_NO_PORT_FIX: Final = (
    "Unless it is still starting, pass --port. If it serves nothing, omit its name, or "
    "make it a worker in its file."
)

PortSource = Literal["--port", "port", "$PORT"]
"""The flag, the key or the variable that has chosen the port."""
_PORT_FIXES: Final[dict[PortSource, str]] = {
    "--port": "Check --port. A published port needs the published host in $WAYPOST_INSTANCE_HOST.",
    "port": "Make it listen there, or correct the key 'port' in its table.",
    "$PORT": "Make it listen on $PORT, or set the key 'port' in its table.",
}


class AddressFinder:
    """Makes single attempts to find the program's address.

    In all methods, ``stated`` is the address from a hook and ``port`` is the chosen port. Either is
    None if there is none.

    Attributes:
        is_hidden: Whether the latest result is a port that is open although scans do not find its
            socket, as with a program in a container.
    """

    def __init__(
        self, server: ObservedServer, began_s: float, has_address: Callable[[], bool]
    ) -> None:
        """Prepare the attempts for a server that began to start at the time ``began_s``.

        ``has_address`` returns True while the caller knows the program's address.
        """
        self._server = server
        self._began_s = began_s
        self._has_address = has_address
        self._was_port_open: bool | None = None
        """Whether the chosen port accepted connections at its first test, or None before it."""
        self.is_hidden = False

    @property
    def is_late(self) -> bool:
        """Whether the program has had the usual time to start."""
        return monotonic() > self._began_s + WARN_S

    async def find(
        self, stated: Listening | None, port: int | None, source: PortSource
    ) -> Listening | str:
        """Return the program's address, or a text that says why there is none yet."""
        self.is_hidden = False
        if port:
            return await self._find_port(stated, port, source)
        return await self._guess(stated)

    async def _guess(self, stated: Listening | None) -> Listening | str:
        """Return the program's address if no port is chosen, or the reason why there is none."""
        if stated is not None and stated.port:
            return await self._stated_or_port_variable(stated)

        # A program opens its sockets one by one, so compare two scans.
        before = await self.open_addresses(stated)
        await asyncio.sleep(GUESS_S)
        addresses = await self.open_addresses(stated) if before else set[Listening]()

        previous = self._server.listening
        ports = sorted({address.port for address in addresses})
        on_port_variable = {address for address in addresses if address.port == port_variable()}
        if on_port_variable:
            candidates = on_port_variable
        elif previous and previous in addresses:  # The server has restarted.
            candidates = {previous}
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

        # A stated address without a port is a Unix socket.
        return UNIX_ONLY if stated else f"{_NO_PORT} {_NO_PORT_FIX}"

    async def _stated_or_port_variable(self, stated: Listening) -> Listening:
        """Return a hook's address, unless it is uncertain and the program serves on ``$PORT``."""
        port = port_variable()
        if port is None or self.is_certain(current=stated, stated=stated, port=None):
            return stated

        best = preferred({stated, *await program_addresses()}, port)
        is_serving = best.port == port and await accepts(best)
        return best if is_serving else stated

    async def _find_port(
        self, stated: Listening | None, port: int, source: PortSource
    ) -> Listening | str:
        """Return the address that serves the chosen port, or the reason why there is none.

        The result has another port if the program is behind a proxy or a port mapping. A host is
        *published* if it is registered but is not an address of this machine, as in a container.
        """
        if stated is not None and stated.port == port:
            return stated

        host = self._server.settings.get("host", "")
        is_published = bool(host) and not await _is_here(host)
        local = Listening("" if is_published else host, port)
        is_open = await accepts(local)
        if self._was_port_open is None:
            # ``accepts`` is also true for a UDP port, but only a TCP port suggests a proxy.
            self._was_port_open = is_open and not is_closed(local)

        addresses = await self.open_addresses(stated)
        scanned = preferred(addresses, port) if addresses else None
        if scanned is not None and scanned.port == port:
            is_serving = is_open or await accepts(scanned)
            return scanned if is_serving else _closed_port_text(local, source, others=set())

        # The program does not listen on the chosen port, so a proxy or a mapping must lead to it.
        # A mapping on another host cannot be tested from here. It needs a port that is known in
        # advance, so none is assumed for $PORT.
        may_be_mapped = is_published and source != "$PORT"
        if not is_open and not may_be_mapped:
            return _closed_port_text(local, source, others=addresses)

        # Find the socket behind that proxy or mapping.
        if stated is not None:
            return stated
        if scanned is not None and await accepts(scanned):
            return scanned

        if is_open and self._may_have_hidden_socket():
            self.is_hidden = True
            return Listening("", port)
        return _NO_PORT

    def _may_have_hidden_socket(self) -> bool:
        """Return True if the open port may be the program's, although no scan finds its socket."""
        # The socket may be hidden from us, as that of a container is. A port that was open from the
        # beginning more likely belongs to a proxy, whose server is still starting.
        is_likely_proxy = self._was_port_open and not self.is_late
        return not is_likely_proxy and not self._server.in_phase("starting")

    async def open_addresses(self, stated: Listening | None) -> set[Listening]:
        """Return the program's addresses, or only the expected ones while a server is starting."""
        addresses = await program_addresses()

        starting = self._server.in_phase("starting")
        has_no_address = stated is None and not self._has_address()
        if has_no_address and starting:
            expected = {*starting[0].ports, self._server.settings.get("port")}
            return {address for address in addresses if address.port in expected}
        return addresses

    def is_certain(self, current: Listening, stated: Listening | None, port: int | None) -> bool:
        """Return True if no socket that the program opens later can be a better choice."""
        if port:
            return current.port == port
        if current.port in (PLACEHOLDER_PORT, port_variable()):
            return True

        # A hook that the command has added may belong to a helper, such as a metrics exporter.
        workers = self._server.selected
        return current == stated and any(worker.state.is_in_code for worker in workers)


async def _is_here(host: str) -> bool:
    """Return True if ``host`` is an address of this machine."""
    try:
        addresses = await server_names().resolve(host)
        return any(may_be_local(address) for address in addresses)
    except OSError:
        return False


def _closed_port_text(chosen: Listening, source: PortSource, others: set[Listening]) -> str:
    """Describe a closed port, with the other addresses on which the program listens."""
    where = join_host_port(chosen.host or "localhost", chosen.port)
    problem = f"nothing accepts connections at {where}."

    ports = sorted({address.port for address in others})
    if ports:
        problem += f" The program listens only on {ports_text(ports)}."
    return f"{problem} {_PORT_FIXES[source]}"
