"""Tracks which of aiohttp's connections lead to which instance, and whether they can be reused.

aiohttp keeps the connections to all hosts in one pool. It has two objects for a connection: a
*protocol*, which lasts as long as the socket, and a ``Connection``, which lends the protocol to one
request. A ``ConnectionGroup`` lists the protocols of one instance, so that they can be closed
together. A ``ConnectionState`` holds the facts that the rules in ``_calls.reuse`` need.
"""

import selectors
from math import inf
from typing import Any

import msgspec
from aiohttp.connector import Connection
from yarl import URL

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.pool import ServicePool
from waypost._calls.reuse import reuse_of
from waypost._protocol.access.addresses import Address
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost.model import Instance


class ConnectionGroup:
    """The connections in aiohttp's pool whose latest request went to one instance.

    Attributes:
        origin: The URL with the instance's address, to which aiohttp connects.
        target: The value of the ``TARGET_HEADER`` for the instance.
        reuse: What is known about the server's handling of idle connections.
    """

    def __init__(self, instance: Instance, destination: Destination) -> None:
        self.destination = destination
        scheme = "https" if destination.uses_tls else "http"
        self.origin = URL(f"{scheme}://{Address(destination.host, destination.port)}", encoded=True)
        self.target = target_of(instance.service, instance.host, instance.port)
        self.reuse = reuse_of(destination.host, destination.port)
        self.is_closed = False
        self.connections: dict[Any, Connection] = {}
        """The latest ``Connection`` of each protocol."""

    def is_busy(self) -> bool:
        # aiohttp sets ``Connection.protocol`` to None when a request releases its connection.
        return any(connection.protocol is not None for connection in self.connections.values())

    def remove(self, protocol: Any) -> None:
        """Take a connection out of the group, so that closing the group does not abort it."""
        self.connections.pop(protocol, None)

    def forget_closed(self) -> None:
        self.connections = {
            protocol: connection
            for protocol, connection in self.connections.items()
            if protocol.is_connected()
        }

    def close(self) -> None:
        self.is_closed = True
        while self.connections:
            # With TLS, ``close`` would keep the socket open until the instance responds.
            protocol, _ = self.connections.popitem()
            protocol.abort()


class ConnectionState(msgspec.Struct):
    """The instance and the latest response of a connection. It is ``protocol.waypost_state``."""

    group: ConnectionGroup
    instances: ServicePool
    """The current instances of the service."""
    endpoint: TrackedEndpoint
    """The instance to which the connection leads."""
    responded_s: float = inf
    """The time of the latest response, or infinity if there has been none."""
    was_chunked: bool = False
    """Whether the latest response was chunked."""
    chunked_content_type: str = ""
    """The content type of the latest chunked response."""

    def has_instance_left(self) -> bool:
        return self.instances.find(self.endpoint.id) is not self.endpoint


def is_open(protocol: Any) -> bool:
    """Check the socket, because an event loop that was blocked has not seen the server close it."""
    if not protocol.is_connected():
        return False
    sock = protocol.transport.get_extra_info("socket")
    if not sock:
        return False

    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return not selector.select(timeout=0)  # A socket that the server has closed is readable.


async def keep_or_close_after_chunks(connection: Any, state: ConnectionState) -> bool:
    """Return True if a connection may be reused after a chunked response, or else close it.

    Some servers close the connection just after each streamed response, without announcing it.
    """
    protocol = connection.protocol
    is_safe = False
    try:
        is_safe = await state.group.reuse.allows_async(
            state.chunked_content_type, is_closed=lambda: not protocol.is_connected()
        )
    finally:
        if not is_safe:
            connection.close()
    return is_safe
