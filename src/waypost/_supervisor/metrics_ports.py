"""Recognizes the ports on which a program serves only its Prometheus metrics.

A library such as prometheus_client opens its port while the application is still loading, and
responds to every path with the metrics and status 200. Callers would take that for a success.
"""

import asyncio
import re
from contextlib import closing, suppress
from typing import Final

from waypost._lifecycle.sockets import Listening
from waypost._os.terminal import warn
from waypost._supervisor.program_ports import connect

_REQUEST: Final = b"GET / HTTP/1.0\r\n\r\n"
"""The port may have any protocol. There is no Host header, which Redis would log as an attack."""
_RESPONSE_S: Final = 2.0
"""How long a program that is busy loading may take. A silent port is registered that much later."""
_BYTES_MAX: Final = 8192
"""How much of a response to read, which covers its headers and its first lines."""
_METRICS: Final = re.compile(
    rb"^(?i:content-type: *(text/plain; *version=\d|application/openmetrics-text))"
    rb"|^# TYPE \S+ (counter|gauge|histogram|summary|untyped)$",
    re.MULTILINE,
)


class MetricsPorts:
    """Asks each port once, so that the program gets one request however long the search takes."""

    def __init__(self) -> None:
        self._asked = set[int]()
        self.found = set[int]()
        """The open ports that have responded with metrics."""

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
