"""The connections from urllib3 and requests to instances.

Pools and connections keep the host of the caller's URL, because tracers and mocks read it. Only the
socket goes to the instance. Each instance has an ``InstanceManager``, which creates the pools.
Their connections are ``InstanceConnection`` objects, which follow the ``current_attempt``.
"""

import http.client
from contextvars import ContextVar
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

import msgspec
import urllib3
from urllib3 import Timeout, connection, connectionpool

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.call import shorter
from waypost._calls.reuse import is_too_old, reuse_of
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost._protocol.calls.destinations import Destination
from waypost.integrations._urllib.responses import begin_response
from waypost.integrations.urllib3._internals import RedirectedPool, use_pools


class Attempt(msgspec.Struct, frozen=True):
    """The settings of an attempt, which urllib3 cannot pass to a connection."""

    call_id: int = 0
    """Identifies the call in ``mark_unsent`` and ``is_unsent``."""
    connect_s: float = inf
    """The time limit for the connection. urllib3's own also applies while the body is sent."""
    target: str = ""
    """The value of the header that tells the server which instance the request is meant for."""
    age_checked: TrackedEndpoint | None = None
    """The instance that is being called if the call avoids long-idle connections, or else None."""
    is_limited: bool = False
    """Whether the attempt has its own time limit, which ends with the response headers."""
    body_timeout_s: float | None = None
    """The caller's own read timeout, which applies again after the headers."""


current_attempt: Final = ContextVar("waypost_attempt", default=Attempt())  # noqa: B039 (frozen)
_UNSENT: Final = "waypost_unsent_by"
"""The attribute of an exception in which ``mark_unsent`` stores the id of the call."""

# ``InstanceConnection`` is a mixin, so it has a base class only for type checkers. The real
# connection classes are taken from ``connectionpool``, because the test tool vcrpy replaces those
# in ``connection`` while it records or replays requests.
if TYPE_CHECKING:
    _Base = connection.HTTPConnection
    _real_classes = connection
else:
    _Base = object
    _real_classes = connectionpool


def mark_unsent(error: Exception, call_id: int) -> None:
    """Record that no application has seen the request of the call that raised an error."""
    setattr(error, _UNSENT, call_id)


def is_unsent(error: object, call_id: int) -> bool:
    """Return True if the error occurred while the call was connecting.

    The type of the error does not show this. urllib3 raises the same types for a failed TLS
    handshake as for a failed response, and a request body can raise the error of another call.
    """
    if not isinstance(error, BaseException):
        return False
    if getattr(error, _UNSENT, None) == call_id:
        return True
    return any(is_unsent(inner, call_id) for inner in (error.__cause__, *error.args))


class InstanceConnection(_Base):
    """A mixin for urllib3's connection classes, which adds what a balanced call needs.

    - ``connect`` has a shorter timeout, and marks its errors as safe to retry.
    - ``endheaders`` adds the header that names the instance.
    - ``getresponse`` restores the caller's read timeout after the headers.
    - ``is_connected`` refuses to reuse a connection that the server may be about to close, because
      it has been idle for long or has just carried a chunked response. See ``_calls.reuse``.
    """

    address: tuple[str, int]
    """The host and port of the instance. The pool sets this attribute."""
    _chunked_type: str | None = None
    """The content type of the previous response, if that response was chunked."""
    _responded_s = inf
    """The time of the previous response, or infinity if there was none."""

    def connect(self) -> None:
        self._chunked_type = None
        timeout_s = Timeout.resolve_default_timeout(self.timeout)
        self.timeout = shorter(timeout_s, current_attempt.get().connect_s)

        try:
            super().connect()
        except Exception as error:
            mark_unsent(error, current_attempt.get().call_id)
            raise
        finally:
            self.timeout = timeout_s
        self.sock.settimeout(timeout_s)

    def endheaders(self, *arguments: Any, **options: Any) -> None:
        # Add the header here, because the caller's headers must not change and copying is slower.
        http.client.HTTPConnection.putheader(self, TARGET_HEADER, current_attempt.get().target)
        super().endheaders(*arguments, **options)

    def getresponse(self) -> Any:
        current = current_attempt.get()
        response_class = self.response_class
        if current.is_limited:
            # ``begin_response`` reads the headers, and then sets the socket's timeout for the body.
            limited: Any = partial(begin_response, response_class, current.body_timeout_s)
            self.response_class = limited

        try:
            response = super().getresponse()
        except ConnectionError:
            if self._chunked_type is not None:  # The server may close after each chunked response.
                reuse_of(*self.address).note_closed()
            raise
        finally:
            self.response_class = response_class

        self._responded_s = monotonic()
        self._chunked_type = response.headers.get("content-type", "") if response.chunked else None
        return response

    @property
    def is_connected(self) -> bool:
        """Whether the connection can be reused. The pool checks this before each request."""
        endpoint = current_attempt.get().age_checked
        if endpoint and is_too_old(endpoint, self._responded_s, self._is_open):
            return False
        if self._chunked_type is not None and self.sock is not None:
            reuse = reuse_of(*self.address)
            if not reuse.allows(self._chunked_type, lambda: not self._is_open()):
                return False
        return super().is_connected

    def _is_open(self) -> bool:
        return super().is_connected


# These classes have the names of urllib3's classes, because the names appear in error messages.
class HTTPConnection(InstanceConnection, _real_classes.HTTPConnection):
    pass


class HTTPSConnection(InstanceConnection, _real_classes.HTTPSConnection):
    pass


def _connection_class_property(own: type, pool_class: Any) -> Any:
    """Return a ``ConnectionCls`` property whose value is normally the class ``own``.

    If a test tool such as vcrpy has put a stub into ``pool_class``, the value is the stub.
    """

    def connection_class(_pool: object) -> Any:
        current = pool_class.ConnectionCls
        return own if issubclass(own, current) else current

    return property(connection_class)


class HTTPConnectionPool(RedirectedPool):
    ConnectionCls: Any = _connection_class_property(HTTPConnection, urllib3.HTTPConnectionPool)


class HTTPSConnectionPool(RedirectedPool, urllib3.HTTPSConnectionPool):
    ConnectionCls: Any = _connection_class_property(HTTPSConnection, urllib3.HTTPSConnectionPool)


class InstanceManager(urllib3.PoolManager):
    """The pools of one instance, which connect to that instance for any URL.

    Attributes:
        destination: The instance's address and name.
        host_header: The ``Host`` to add to requests, or "" if urllib3 derives the right one.
    """

    def __init__(self, destination: Destination, defaults: dict[str, Any]) -> None:
        super().__init__()
        self.destination = destination
        self.connection_pool_kw = defaults

        address = destination.host, destination.port
        self._redirects_sockets = use_pools(
            self,
            http=partial(HTTPConnectionPool, address),
            https=partial(HTTPSConnectionPool, address),
        )

        # If the pool classes could not be replaced, the pools get the instance's address as their
        # host instead. urllib3 would derive the wrong ``Host`` header from that address.
        derives_right_host = self._redirects_sockets and not destination.is_renamed
        self.host_header = "" if derives_right_host else destination.authority
        self._latest: tuple[object, Any] = None, None
        """The latest lookup and its pool, cached because a lookup takes 3% of a call's CPU time."""

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        lookup = host, port, pool_kwargs, self.connection_pool_kw.copy()
        latest_lookup, pool = self._latest
        if lookup == latest_lookup:
            return pool

        destination = self.destination
        options = dict(pool_kwargs or {})
        if destination.uses_tls:
            name = self.connection_pool_kw.get("server_hostname") or destination.name
            options.setdefault("server_hostname", name)
            if destination.mutual_tls:
                options.update(
                    ssl_context=destination.mutual_tls,
                    assert_hostname=None,
                    assert_fingerprint=None,
                )
            # The default port of the URL's scheme must not appear in ``Host``.
            if scheme == "http" and port == 80:
                port = None
            scheme = "https"

        if not self._redirects_sockets:
            host = destination.host
            port = destination.port

        pool = super().connection_from_host(host, port, scheme, options)
        self._latest = lookup, pool
        return pool

    def disconnect(self) -> None:
        """Close the connections, which ``clear`` leaves open for as long as a response exists."""
        for key in self.pools.keys():  # noqa: SIM118 (the container cannot be iterated)
            self.pools[key].close()

    def clear(self) -> None:
        super().clear()
        self._latest = None, None
