"""Finds the address on which the program of ``waypost run`` listens.

The user may choose the port in advance: with ``--port``, or for a program in an application's file,
with the key ``port`` or else with ``$PORT``. The instance is then registered with that port. The
program may still listen on another one, behind a proxy or a port mapping, and this module returns
the address on which it really listens.

If no port is chosen, the address is guessed, in this order:

1. The address from a hook that the user has put into the program's code.
2. The port in an inherited ``$PORT``, once the program opens it.
3. The address from a hook that ``waypost run`` has added.
4. The previous address, if the server has restarted there.
5. The program's only open port, apart from those that serve Prometheus metrics.

Without a hook, the address comes from a scan of the sockets on which the program's processes
listen. While a hook says that its server is starting, only the ports of that server count.
"""

import asyncio
import os
import re
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from time import monotonic
from typing import Final, Literal, NamedTuple

from waypost._base.net.host_names import server_names, try_each
from waypost._base.net.host_port import join_host_port
from waypost._base.os.terminal import warn
from waypost._base.protocol.instance_address import PLACEHOLDER_PORT
from waypost._client.lifecycle.connections import is_closed
from waypost._client.lifecycle.observed import UNIX_ONLY, ObservedServer, Worker
from waypost._client.lifecycle.settings import WARN_S
from waypost._client.lifecycle.sockets import (
    Listening,
    count_waiting,
    descendants,
    listeners_of,
    preferred,
    takes_datagrams,
)
from waypost._client.provider.own_host import may_be_local

PROBE_S: Final = 0.05  # How often to test a known port. Registration waits for a successful test.

# The timeout for a connection to the program's port, which is on this machine.
_CONNECT_S: Final = 0.5

# The request that tests a port, which may have any protocol. It has no Host header, which Redis
# would log as an attack.
_REQUEST: Final = b"GET / HTTP/1.0\r\n\r\n"

# How long a program that is busy loading may take to respond. A silent port is registered this much
# later.
_RESPONSE_S: Final = 2.0

# How much of a response to read, which covers its headers and its first lines.
_BYTES_MAX: Final = 8192

_METRICS: Final = re.compile(
    rb"^(?i:content-type: *(text/plain; *version=\d|application/openmetrics-text))"
    rb"|^# TYPE \S+ (counter|gauge|histogram|summary|untyped)$",
    re.MULTILINE,
)

# The time between the two scans of a guess. They must agree, as ports open one by one.
GUESS_S: Final = 0.3

_NO_PORT: Final = "it has not opened a TCP port."

PortSource = Literal["--port", "port", "$PORT"]  # The flag, key or variable that chose the port.
_PORT_FIXES: Final[dict[PortSource, str]] = {
    "--port": "Check --port. A published port needs the published host in $WAYPOST_INSTANCE_HOST.",
    "port": "Make it listen there, or correct the key 'port' in its table.",
    "$PORT": "Make it listen on $PORT, or set the key 'port' in its table.",
}


async def program_addresses() -> set[Listening]:
    """Return the addresses on which the descendants of this process listen."""
    # The scan is slow on a machine with many sockets, and must not delay a hook or a signal.
    return await asyncio.to_thread(lambda: listeners_of(descendants()))


async def accepts(address: Listening) -> bool:
    """Return True if a program accepts connections at an address, or takes datagrams there.

    A completed TCP handshake is no proof, because many servers listen before they have loaded the
    application. This function therefore also waits until the program has accepted the connection.
    """
    try:
        reader, writer = await connect(address)
    except OSError:
        return takes_datagrams(address.port)

    try:
        # A server that handles one connection at a time would wait for a request on this one.
        writer.write_eof()

        # The connection has been accepted once the port's accept queue is empty. A busy server's
        # queue may never be empty, so a reaction to the end of input also counts.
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
        async with asyncio.timeout(PROBE_S):
            await reader.read(1)
    except TimeoutError:
        return False
    return True


async def connect(address: Listening) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to an address on which the program listens, or raise ``OSError``."""
    hosts = await server_names().resolve(address.host or "localhost")
    return await try_each(hosts, partial(_connect, address.port))


async def _connect(port: int, host: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    # Each address needs its own timeout, because Windows takes up to 2 s to report a refusal.
    async with asyncio.timeout(_CONNECT_S):
        return await asyncio.open_connection(host, port)


def port_variable() -> int | None:
    text = os.environ.get("PORT", "")
    is_port = text.isdecimal() and 0 < int(text) < 65536
    return int(text) if is_port else None


def ports_text(ports: Iterable[int]) -> str:
    return ", ".join(str(port) for port in ports)


class MetricsPorts:
    """Recognizes the ports on which a program serves only its Prometheus metrics.

    A library such as prometheus_client opens its port while the application is still loading, and
    responds to every path with the metrics and status 200. Callers would take that for a success.
    Each port is asked once, so the program gets one request however long the search takes.
    """

    def __init__(self) -> None:
        self._asked = set[int]()
        self.found = set[int]()  # The open ports that have responded with metrics.

    async def remove_from(self, addresses: set[Listening]) -> set[Listening]:
        """Return the program's addresses without those of metrics, and warn about new ones."""
        by_port = {address.port: address for address in sorted(addresses)}
        new_ports = sorted(by_port.keys() - self._asked)
        results = await asyncio.gather(*(_serves_metrics(by_port[port]) for port in new_ports))

        self._asked = set(by_port)
        self.found &= self._asked
        for port, is_metrics in zip(new_ports, results, strict=True):
            if is_metrics:
                self.found.add(port)
                warn(
                    f"Port {port} is not registered, because it serves Prometheus metrics. If it "
                    f"is the service's port, pass --port {port}."
                )
        return {address for address in addresses if address.port not in self.found}


async def _serves_metrics(address: Listening) -> bool:
    with suppress(OSError):  # This includes the timeout.
        async with asyncio.timeout(_RESPONSE_S):
            reader, writer = await connect(address)
            with closing(writer):
                writer.write(_REQUEST)
                return await _reads_metrics(reader)
    return False


async def _reads_metrics(reader: asyncio.StreamReader) -> bool:
    response = b""
    while chunk := await reader.read(_BYTES_MAX - len(response)):
        response += chunk
        if not b"HTTP/".startswith(response[:5]):
            return False
        if _METRICS.search(response):
            return True
    return False


class Found(NamedTuple):
    address: Listening

    # Whether the port is open although scans do not find its socket, as with a container.
    is_hidden: bool = False


class AddressFinder:
    """Makes single attempts to find the program's address.

    In all methods, ``reported`` is the address from a hook and ``port`` is the chosen port. Either
    is None if there is none. A method that finds no address returns a text that says why.
    """

    def __init__(
        self, server: ObservedServer, began_s: float, has_address: Callable[[], bool]
    ) -> None:
        self._server = server
        self._began_s = began_s  # When the server began to start.

        # Returns True while the caller knows the program's address.
        self._has_address = has_address

        # Whether a TCP socket served the chosen port at its first test. None before that test.
        self._was_open_at_first: bool | None = None
        self.metrics_ports = MetricsPorts()

    @property
    def is_late(self) -> bool:
        """Whether the program has had the usual time to start."""
        return monotonic() > self._began_s + WARN_S

    async def find(
        self, reported: Listening | None, port: int | None, source: PortSource
    ) -> Found | str:
        """Return the program's address, or the reason why there is none yet."""
        if port:
            return await self._find_chosen(reported, port, source)
        return await self._guess(reported)

    # Without a chosen port

    async def _guess(self, reported: Listening | None) -> Found | str:
        """Apply the five rules in the module's docstring."""
        if reported is not None and reported.port:
            return Found(await self._reported_or_port_variable(reported))

        # A program opens its sockets one by one, so compare two scans.
        before = await self.open_addresses(reported)
        await asyncio.sleep(GUESS_S)
        addresses = await self.open_addresses(reported) if before else set[Listening]()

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
            if addresses and not candidates and not reported:
                return (
                    "it serves only Prometheus metrics. Unless it is still starting, choose a port "
                    "with --port."
                )
        else:  # The program is still opening its sockets.
            candidates = set[Listening]()

        if candidates:
            best = preferred(candidates)
            if await accepts(best):
                return Found(best)

        if reported:  # A reported address without a port is a Unix socket.
            return UNIX_ONLY
        return (
            f"{_NO_PORT} Unless it is still starting, pass --port. If it serves nothing, omit its "
            "name, or make it a worker in its file."
        )

    async def _without_metrics(self, addresses: set[Listening]) -> set[Listening]:
        ports = {address.port for address in addresses}
        is_only_port = len(ports) == 1 and ports != self.metrics_ports.found
        # A port can respond only once it accepts. Of several ports, one may never do so.
        if is_only_port and not await accepts(preferred(addresses)):
            return set()
        return await self.metrics_ports.remove_from(addresses)

    async def _reported_or_port_variable(self, reported: Listening) -> Listening:
        """Return a hook's address, unless it is uncertain and the program serves on ``$PORT``."""
        port = port_variable()
        if port is None or self.is_certain(current=reported, reported=reported, port=None):
            return reported

        best = preferred({reported, *await program_addresses()}, port)
        is_serving = best.port == port and await accepts(best)
        return best if is_serving else reported

    # With a chosen port

    async def _find_chosen(
        self, reported: Listening | None, port: int, source: PortSource
    ) -> Found | str:
        """Return the address of the socket that serves the chosen port, directly or not."""
        if reported is not None and reported.port == port:
            return Found(reported)

        # Test the port. If the host to register is not this machine, test it on localhost instead.
        host = self._server.settings.get("host", "")
        is_remote_host = bool(host) and not await _is_here(host)
        chosen = Listening("" if is_remote_host else host, port)
        is_open = await self._test_chosen(chosen)

        addresses = await self.open_addresses(reported)
        scanned = preferred(addresses, port) if addresses else None

        # The program itself listens on the port.
        if scanned is not None and scanned.port == port:
            if is_open or await accepts(scanned):
                return Found(scanned)
            return _closed_port_text(chosen, source, others=set())

        # Something else listens on the port, and presumably forwards to the program.
        if is_open:
            behind_proxy = await _forwarding_target(reported, scanned)
            return behind_proxy or self._hidden_socket(port) or _NO_PORT

        # A remote host may map the port to the program, as the host of a container does. That
        # cannot be tested from here. A mapping needs a fixed port, so none is assumed for $PORT.
        if is_remote_host and source != "$PORT":
            return await _forwarding_target(reported, scanned) or _NO_PORT

        return _closed_port_text(chosen, source, others=addresses)

    async def _test_chosen(self, chosen: Listening) -> bool:
        """Return True if the chosen port is open for TCP or UDP, and remember the first test."""
        is_open = await accepts(chosen)
        if self._was_open_at_first is None:
            # The port counts as closed if the kernel reports no listening TCP socket there.
            self._was_open_at_first = is_open and not is_closed(chosen)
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

    async def open_addresses(self, reported: Listening | None) -> set[Listening]:
        """Return the program's addresses, or only the expected ones while a server is starting."""
        addresses = await program_addresses()

        worker = self._starting_worker()
        has_address = reported is not None or self._has_address()
        if worker is None or has_address:
            return addresses

        # The application may open other ports before its server does, such as one for metrics.
        expected_ports = {*worker.ports, self._server.settings.get("port")}
        return {address for address in addresses if address.port in expected_ports}

    def is_certain(self, current: Listening, reported: Listening | None, port: int | None) -> bool:
        """Return True if no socket that the program opens later can be a better choice."""
        if port:
            return current.port == port

        serves_no_port = current.port == PLACEHOLDER_PORT  # For example, a Celery worker
        if serves_no_port or current.port == port_variable():
            return True

        # Trust only a hook in the program's code. One that ``waypost run`` has added may belong to
        # a helper, such as a metrics exporter.
        server_processes = self._server.selected
        return current == reported and any(worker.state.is_in_code for worker in server_processes)


async def _forwarding_target(reported: Listening | None, scanned: Listening | None) -> Found | None:
    """Return the program's socket behind a proxy or a port mapping, if it has one yet."""
    if reported is not None:
        return Found(reported)
    if scanned is not None and await accepts(scanned):
        return Found(scanned)
    return None


async def _is_here(host: str) -> bool:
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
        return f"{problem} The program listens only on {ports_text(ports)}. {_PORT_FIXES[source]}"
    return f"{problem} The program may still be starting. {_PORT_FIXES[source]}"
