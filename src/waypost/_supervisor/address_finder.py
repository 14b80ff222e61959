"""Finds the address on which the program of ``waypost run`` listens.

There are two sources. A *hook*, which is Waypost's code inside the program's server library,
*states* the address in a message. Not every program has a hook. A *scan* lists the listening
sockets of all the program's processes.

A port may have been *chosen* in advance: with ``--port``, or for a program in an application's
file, with the key ``port`` or else with ``$PORT``. The instance is then registered with that port.
The program may still listen on another one, behind a proxy or a port mapping, and this module
returns the address on which it really listens.

If no port is chosen, the address is guessed, in this order:

1. The address from a hook that the user has put into the program's code.
2. The port in an inherited ``$PORT``, once the program opens it.
3. The address from a hook that ``waypost run`` has added.
4. The previous address, if the server has restarted there.
5. The program's only open port, apart from those that serve Prometheus metrics.

While a hook says that its server is starting, only the ports of that server count.
"""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final, Literal, NamedTuple

from waypost._client.provider.own_host import may_be_local
from waypost._lifecycle.connections import is_closed
from waypost._lifecycle.observed import UNIX_ONLY, ObservedServer, Worker
from waypost._lifecycle.settings import WARN_S
from waypost._lifecycle.sockets import Listening, preferred
from waypost._net.host_names import server_names
from waypost._net.host_port import join_host_port
from waypost._protocol.instance_address import PLACEHOLDER_PORT
from waypost._supervisor.metrics_ports import MetricsPorts
from waypost._supervisor.program_ports import accepts, port_variable, ports_text, program_addresses

GUESS_S: Final = 0.3
"""The time between the two scans of a guess. They must agree, as ports open one by one."""
_NO_PORT: Final = "it has not opened a TCP port."
_NO_PORT_FIX: Final = (
    "Unless it is still starting, pass --port. If it serves nothing, omit its name, or "
    "make it a worker in its file."
)
_ONLY_METRICS: Final = (
    "it serves only Prometheus metrics. Unless it is still starting, choose a port with --port."
)

PortSource = Literal["--port", "port", "$PORT"]
"""The flag, the key or the variable that has chosen the port."""
_PORT_FIXES: Final[dict[PortSource, str]] = {
    "--port": "Check --port. A published port needs the published host in $WAYPOST_INSTANCE_HOST.",
    "port": "Make it listen there, or correct the key 'port' in its table.",
    "$PORT": "Make it listen on $PORT, or set the key 'port' in its table.",
}


class Found(NamedTuple):
    """The address on which the program listens."""

    address: Listening
    is_hidden: bool = False
    """Whether the port is open although scans do not find its socket, as with a container."""


class AddressFinder:
    """Makes single attempts to find the program's address.

    In all methods, ``stated`` is the address from a hook and ``port`` is the chosen port. Either is
    None if there is none. A method that finds no address returns a text that says why.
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
        self._was_open_at_first: bool | None = None
        """Whether a TCP socket served the chosen port at its first test. None before that test."""
        self.metrics_ports = MetricsPorts()

    @property
    def is_late(self) -> bool:
        """Whether the program has had the usual time to start."""
        return monotonic() > self._began_s + WARN_S

    async def find(
        self, stated: Listening | None, port: int | None, source: PortSource
    ) -> Found | str:
        """Return the program's address, or the reason why there is none yet."""
        if port:
            return await self._find_chosen(stated, port, source)
        return await self._guess(stated)

    # Without a chosen port

    async def _guess(self, stated: Listening | None) -> Found | str:
        """Apply the five rules in the module's docstring."""
        if stated is not None and stated.port:
            return Found(await self._stated_or_port_variable(stated))

        # A program opens its sockets one by one, so compare two scans.
        before = await self.open_addresses(stated)
        await asyncio.sleep(GUESS_S)
        addresses = await self.open_addresses(stated) if before else set[Listening]()

        previous = self._server.listening
        on_port_variable = {address for address in addresses if address.port == port_variable()}
        if on_port_variable:
            candidates = on_port_variable
        elif previous and previous in addresses:  # The server has restarted.
            candidates = {previous}
        elif addresses == before:
            candidates = await self._without_metrics(addresses)
            ports = sorted({address.port for address in candidates})
            if len(ports) > 1:
                return f"it has the ports {ports_text(ports)}. Choose one with --port."
            if addresses and not candidates and not stated:
                return _ONLY_METRICS
        else:  # The program is still opening its sockets.
            candidates = set[Listening]()

        if candidates:
            best = preferred(candidates)
            if await accepts(best):
                return Found(best)

        # A stated address without a port is a Unix socket.
        return UNIX_ONLY if stated else f"{_NO_PORT} {_NO_PORT_FIX}"

    async def _without_metrics(self, addresses: set[Listening]) -> set[Listening]:
        """Return the addresses that do not respond with metrics."""
        ports = {address.port for address in addresses}
        is_only_port = len(ports) == 1 and ports != self.metrics_ports.found
        # A port can respond only once it accepts. Of several ports, one may never do so.
        if is_only_port and not await accepts(preferred(addresses)):
            return set()
        return await self.metrics_ports.remove_from(addresses)

    async def _stated_or_port_variable(self, stated: Listening) -> Listening:
        """Return a hook's address, unless it is uncertain and the program serves on ``$PORT``."""
        port = port_variable()
        if port is None or self.is_certain(current=stated, stated=stated, port=None):
            return stated

        best = preferred({stated, *await program_addresses()}, port)
        is_serving = best.port == port and await accepts(best)
        return best if is_serving else stated

    # With a chosen port

    async def _find_chosen(
        self, stated: Listening | None, port: int, source: PortSource
    ) -> Found | str:
        """Return the address of the socket that serves the chosen port, directly or not."""
        if stated is not None and stated.port == port:
            return Found(stated)

        # Test the port. If the host to register is not this machine, test it on localhost instead.
        host = self._server.settings.get("host", "")
        is_remote_host = bool(host) and not await _is_here(host)
        chosen = Listening("" if is_remote_host else host, port)
        is_open = await self._test_chosen(chosen)

        addresses = await self.open_addresses(stated)
        scanned = preferred(addresses, port) if addresses else None

        # The program itself listens on the port.
        if scanned is not None and scanned.port == port:
            if is_open or await accepts(scanned):
                return Found(scanned)
            return _closed_port_text(chosen, source, others=set())

        # Something else listens on the port, and presumably forwards to the program.
        if is_open:
            behind_proxy = await _forwarding_target(stated, scanned)
            return behind_proxy or self._hidden_socket(port) or _NO_PORT

        # A remote host may map the port to the program, as the host of a container does. That
        # cannot be tested from here. A mapping needs a fixed port, so none is assumed for $PORT.
        if is_remote_host and source != "$PORT":
            return await _forwarding_target(stated, scanned) or _NO_PORT

        return _closed_port_text(chosen, source, others=addresses)

    async def _test_chosen(self, chosen: Listening) -> bool:
        """Return True if the chosen port is open for TCP or UDP, and remember the first test."""
        is_open = await accepts(chosen)
        if self._was_open_at_first is None:
            self._was_open_at_first = is_open and _may_be_tcp(chosen)
        return is_open

    def _hidden_socket(self, port: int) -> Found | None:
        """Assume that an open port is the program's own, unless a scan may still find a socket."""
        # A port that was open from the beginning more likely belongs to a proxy, behind which the
        # program is still starting.
        is_likely_proxy = self._was_open_at_first and not self.is_late
        if is_likely_proxy or self._starting_worker() is not None:
            return None
        return Found(Listening("", port), is_hidden=True)

    # In both cases

    def _starting_worker(self) -> Worker | None:
        """Return a process whose hook has reported that its server is starting, if there is one."""
        workers = self._server.in_phase("starting")
        return workers[0] if workers else None

    async def open_addresses(self, stated: Listening | None) -> set[Listening]:
        """Return the program's addresses, or only the expected ones while a server is starting."""
        addresses = await program_addresses()

        worker = self._starting_worker()
        has_address = stated is not None or self._has_address()
        if worker is None or has_address:
            return addresses

        # The application may open other ports before its server does, such as one for metrics.
        expected_ports = {*worker.ports, self._server.settings.get("port")}
        return {address for address in addresses if address.port in expected_ports}

    def is_certain(self, current: Listening, stated: Listening | None, port: int | None) -> bool:
        """Return True if no socket that the program opens later can be a better choice."""
        if port:
            return current.port == port

        serves_no_port = current.port == PLACEHOLDER_PORT  # For example, a Celery worker
        if serves_no_port or current.port == port_variable():
            return True

        # Trust only a hook in the program's code. One that ``waypost run`` has added may belong to
        # a helper, such as a metrics exporter.
        server_processes = self._server.selected
        return current == stated and any(worker.state.is_in_code for worker in server_processes)


async def _forwarding_target(stated: Listening | None, scanned: Listening | None) -> Found | None:
    """Return the program's socket behind a proxy or a port mapping, if it has one yet."""
    if stated is not None:
        return Found(stated)
    if scanned is not None and await accepts(scanned):
        return Found(scanned)
    return None


def _may_be_tcp(address: Listening) -> bool:
    """Return False if the kernel reports no listening TCP socket at an address."""
    return not is_closed(address)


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
