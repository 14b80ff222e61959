"""The manager, the pools and the connections through which urllib3 and requests reach an instance.

Pools and connections keep the host of the caller's URL, because tracers and mocks read it. Only the
socket goes to the instance. The classes have the same names as urllib3's own, because the names
appear in error messages.

The test tool vcrpy replaces urllib3's connection classes with stubs while it records or replays
requests. The classes here must not inherit from those stubs, but the pools must use them.
"""

import http.client
import queue
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

import urllib3
from urllib3 import Timeout

from waypost._base.protocol.calls.call_target import TARGET_HEADER
from waypost._base.protocol.calls.destinations import Destination
from waypost._client.calls.call import shorter
from waypost._client.calls.reuse import is_too_old, reuse_of
from waypost.integrations._urllib.responses import begin_response
from waypost.integrations.urllib3._call import current_attempt, mark_unsent
from waypost.integrations.urllib3._internals import RedirectedPool, use_pools

# ``InstanceConnection`` is a mixin, so it has a base class only for type checkers.
if TYPE_CHECKING:
    from urllib3.connection import HTTPConnection as _Base
else:
    _Base = object


class InstanceConnection(_Base):
    """A mixin for urllib3's connection classes, which adds what a balanced call needs.

    - ``connect`` has a shorter timeout, and marks its errors as safe to retry.
    - ``endheaders`` adds the header that names the instance.
    - ``getresponse`` restores the caller's read timeout after the headers.
    - ``is_connected`` refuses to reuse a connection that the server may be about to close, because
      it has been idle for long or has just carried a chunked response. See ``_client.calls.reuse``.
    """

    address: tuple[str, int]  # The host and port of the instance. The pool sets this attribute.
    _was_chunked = False
    _chunked_content_type = ""  # The content type of the latest chunked response.
    _responded_s = inf  # The time of the previous response, or infinity if there was none.

    def connect(self) -> None:
        self._was_chunked = False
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
            if self._was_chunked:  # The server may close after each chunked response.
                reuse_of(*self.address).note_closed()
            raise
        finally:
            self.response_class = response_class

        self._responded_s = monotonic()
        self._was_chunked = response.chunked
        if self._was_chunked:
            self._chunked_content_type = response.headers.get("content-type", "")
        return response

    @property
    def is_connected(self) -> bool:
        """Whether the connection can be reused. The pool checks this before each request."""
        endpoint = current_attempt.get().endpoint_for_age_check
        if endpoint and is_too_old(endpoint, self._responded_s, self._is_open, lambda: self.sock):
            return False
        if self._was_chunked and self._may_close_after_chunks():
            return False
        return super().is_connected

    def _may_close_after_chunks(self) -> bool:
        """Return True if the server is one that closes its connections after chunked responses."""
        if self.sock is None:
            return False
        reuse = reuse_of(*self.address)
        return not reuse.allows(self._chunked_content_type, is_closed=lambda: not self._is_open())

    def _is_open(self) -> bool:
        """Return the result of urllib3's own check, which only looks at the socket."""
        return super().is_connected


# Both modules have the connection classes. Type checkers know only those in ``connection``, but
# vcrpy may have replaced them there.
if TYPE_CHECKING:
    from urllib3 import connection as _real_classes
else:
    from urllib3 import connectionpool as _real_classes


class HTTPConnection(InstanceConnection, _real_classes.HTTPConnection):
    pass


class HTTPSConnection(InstanceConnection, _real_classes.HTTPSConnection):
    pass


def _unless_stubbed(own_class: type, urllib3_pool: Any) -> Any:
    """Return a property whose value is ``own_class``, or the stub that ``urllib3_pool`` uses."""

    def connection_class(_pool: object) -> Any:
        current_class = urllib3_pool.ConnectionCls
        # ``own_class`` inherits from urllib3's real class, but not from a stub.
        is_stubbed = not issubclass(own_class, current_class)
        return current_class if is_stubbed else own_class

    return property(connection_class)


class HTTPConnectionPool(RedirectedPool):
    ConnectionCls: Any = _unless_stubbed(HTTPConnection, urllib3.HTTPConnectionPool)


class HTTPSConnectionPool(RedirectedPool, urllib3.HTTPSConnectionPool):
    ConnectionCls: Any = _unless_stubbed(HTTPSConnection, urllib3.HTTPSConnectionPool)


class InstanceManager(urllib3.PoolManager):
    """The pools of one instance, which connect to that instance for any URL."""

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

        # The `Host` to add to requests, or "" if urllib3 derives the right one.
        self.host_header = "" if derives_right_host else destination.authority

        # The latest lookup and its pool, cached because a lookup takes 3% of a call's CPU time.
        self._latest: tuple[object, Any] = None, None

    def connection_from_host(
        self,
        host: str | None,
        port: int | None = None,
        scheme: str | None = "http",
        pool_kwargs: dict[str, Any] | None = None,
    ) -> Any:
        # The lookup omits the scheme, because "http" and "https" calls have separate managers.
        lookup = host, port, pool_kwargs, self.connection_pool_kw.copy()
        latest_lookup, pool = self._latest
        if lookup != latest_lookup:
            pool = self._find_pool(host, port, scheme, dict(pool_kwargs or {}))
            self._latest = lookup, pool
        return pool

    def _find_pool(
        self, host: str | None, port: int | None, scheme: str | None, options: dict[str, Any]
    ) -> Any:
        """Adapt a lookup to the instance, and let urllib3 find or create the pool."""
        if self.destination.uses_tls:
            self._add_tls_options(options)
            # The default port of the URL's scheme must not appear in ``Host``.
            if scheme == "http" and port == 80:
                port = None
            scheme = "https"

        if not self._redirects_sockets:
            host = self.destination.host
            port = self.destination.port
        return super().connection_from_host(host, port, scheme, options)

    def _add_tls_options(self, options: dict[str, Any]) -> None:
        """Add the pool options with which the instance's certificate is verified."""
        name = self.connection_pool_kw.get("server_hostname") or self.destination.name
        options.setdefault("server_hostname", name)

        # With mutual TLS, the instance presents a certificate from Waypost. A host name or a
        # fingerprint that the caller expects would not match that certificate.
        context = self.destination.mutual_tls
        if context:
            options.update(ssl_context=context, assert_hostname=None, assert_fingerprint=None)

    def disconnect(self) -> None:
        """Close the connections, which ``clear`` leaves open for as long as a response exists."""
        for key in self.pools.keys():  # noqa: SIM118 (the container cannot be iterated)
            self.pools[key].close()

    def clear(self) -> None:
        if self.destination.mutual_tls:
            # A response keeps its pool alive. Let other calls have the pool's TLS connections.
            for key in self.pools.keys():  # noqa: SIM118
                _close_idle(self.pools.get(key))
        super().clear()
        self._latest = None, None


def _close_idle(pool: Any) -> None:
    """Close a pool's idle connections, but not the pool, which another thread may still use."""
    slots = getattr(pool, "pool", None)
    if slots is None:
        return

    taken = 0
    with suppress(queue.Empty):
        while True:  # The queue returns the connections before the slots that were never used.
            connection = slots.get(block=False)
            taken += 1
            if connection is None:
                break
            connection.close()
    with suppress(queue.Full):
        for _ in range(taken):
            slots.put(None, block=False)
