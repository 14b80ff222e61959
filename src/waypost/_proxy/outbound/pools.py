"""The interface of a pool of connections to one instance. See ``http1_pool`` and ``http2_pool``.

A call first tries ``take``, which never waits. If that returns None, it awaits ``acquire``.
"""

from abc import ABC, abstractmethod
from typing import Any, Protocol

from waypost._balance.endpoint import TrackedEndpoint
from waypost._net.host_names import is_ip_address
from waypost._net.http.stream import ClientStream
from waypost._protocol.calls.call_target import target_of
from waypost._protocol.calls.destinations import Destination
from waypost._proxy.outbound.dialer import Dialer
from waypost.model import Instance


class ClientConnection(Protocol):
    label: Any
    """The service and the instance that the connection leads to, or None before its first use."""

    @property
    def is_usable(self) -> bool:
        """Whether the instance accepts further requests on the connection."""
        ...

    def open_stream(self) -> ClientStream: ...


class Pool(ABC):
    """The connections to one instance, in one version of HTTP.

    With ``checks_age``, a call avoids a connection that the instance may be closing as idle.
    """

    def __init__(self, dialer: Dialer, instance: Instance, to: Destination) -> None:
        self._dialer = dialer
        self.to = to
        self.authority = to.authority.encode()
        self.needs_name = to.has_own_tls or not is_ip_address(to.host)
        """Whether the instance may route by ``Host``, as an ingress or a server with TLS does."""
        self.target = target_of(instance.service, instance.host, instance.port).encode()
        """The intended service and address, which each request carries in a header.

        If another service has taken over the address, its server can then reject the request.
        """

    @abstractmethod
    def take(self, endpoint: TrackedEndpoint, checks_age: bool, /) -> ClientConnection | None:
        """Return a connection that can carry a request now, if there is one."""

    @abstractmethod
    async def acquire(
        self, endpoint: TrackedEndpoint, checks_age: bool, limit_s: float
    ) -> ClientConnection:
        """Return an open or a new connection, or raise ``OSError``.

        ``limit_s`` is how long the call will wait for the connection. The call enforces that limit
        itself, and ``Dialer.dial`` only uses it to divide the time between its steps.
        """

    @abstractmethod
    def close(self) -> None:
        """Close the connections that carry no request."""
