"""Sends a request of ``urllib.request`` to the instances of a service.

The library opens a connection for each request, so there are no pools. The caller reads the body,
so a truncated body counts as a failure but is not retried.
"""

import copy
import socket
from collections.abc import Callable
from functools import partial
from http.client import HTTPException, HTTPResponse, InvalidURL
from math import inf
from typing import Any
from urllib.error import URLError
from urllib.parse import urlsplit

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import shorter
from waypost._calls.loops import SyncCall
from waypost._calls.mutual_tls import secured
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems
from waypost._calls.route import Route
from waypost._calls.tls import as_called, with_scheme
from waypost._protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._protocol.calls.destinations import Destination, destination_of
from waypost.integrations._urllib.responses import begin_response

Open = Callable[[Any, bool], Any]
"""Sends an attempt's request, with TLS if the second argument is True.

It must create the connection with ``request.waypost_connect(http_class, host, **options)``.
"""


def open_by_name(router: CallRouter, request: Any, send: Open) -> Any:
    """Send a ``Request`` whose host is known to name a service, and return its response."""
    url = urlsplit(f"//{request.host}")
    headers = dict(request.header_items())
    host = url.hostname or ""
    route = router.find(host, url.port, request.type)
    assert route is not None
    return _UrllibCall(router, route, request, host, url.port, headers, send).run()


def _reporting_read(name: str) -> Any:
    """Return the read method ``name`` of a response, which also reports to its ``OpenBody``."""

    def read(self: "_Response", *arguments: Any, **options: Any) -> Any:
        method = getattr(super(_Response, self), name)
        body = self.open_body
        if body is None:
            return method(*arguments, **options)

        self.open_body = None  # These methods call each other, and a wait must count only once.
        try:
            part = body.read(method, *arguments, **options)
        finally:
            self.open_body = body

        if self.isclosed():
            body.close()
        return part

    return read


class _Response(HTTPResponse):
    """A response that tells the balancer how long its body takes, and whether the body breaks."""

    open_body: OpenBody | None = None
    read = _reporting_read("read")
    read1 = _reporting_read("read1")
    readinto = _reporting_read("readinto")
    readline = _reporting_read("readline")

    def close(self) -> None:
        if self.open_body is not None:
            self.open_body.close()
        super().close()


class _UrllibCall(SyncCall[Any]):
    """One call to a service. The base class picks the instances, and retries failed attempts.

    For each attempt, ``send`` passes a copy of the request to urllib through the ``Open`` function.
    urllib gets its connection from the copy's ``waypost_connect``, which is ``_connect``.

    ``_timeout_s`` is the caller's own timeout. The base class adds two limits for each attempt:
    ``connect_s`` for the connection, and ``limit_s`` for the start of the response.
    """

    status_field = "status"

    def __init__(
        self,
        router: CallRouter,
        route: Route,
        request: Any,
        host: str,
        port: int | None,
        headers: dict[str, str],
        send: Open,
    ) -> None:
        self._request = request
        self._host = host
        self._port = port
        self._headers = headers
        self._send = send
        self.needs_tls = request.type == "https"

        # Without a timeout argument, urllib stores a plain ``object()`` as a sentinel.
        is_default = type(request.timeout) is object
        self._timeout_s = socket.getdefaulttimeout() if is_default else request.timeout
        can_resend = isinstance(request.data, bytes | None)
        super().__init__(router, route, request.get_method(), can_resend, self._timeout_s or inf)

    def target(self) -> str:
        return str(self._request.selector)

    def headers(self) -> HeaderItems:
        return self._headers.items()

    def send(self, endpoint: TrackedEndpoint) -> Any:
        """Make one attempt, by sending a copy of the request to an instance."""
        instance = endpoint.record.instance
        sent = copy.copy(self._request)
        destination = destination_of(
            instance, self._host, self._port, self.needs_tls, self.settings.server_name
        )
        destination = secured(destination, instance, self.route.service)
        target = target_of(instance.service, instance.host, instance.port)

        sent.headers = self._headers.copy()
        sent.headers.pop("Proxy-authorization", None)  # A redirect keeps this header.
        sent.unredirected_hdrs = {TARGET_HEADER.capitalize(): target}
        # A destination is "renamed" if the instance expects another host name than the called one.
        if destination.is_renamed and sent.headers.get("Host") == sent.host:
            sent.headers["Host"] = destination.authority

        sent.timeout = shorter(self._timeout_s, self.limit_s)
        sent.waypost_connect = partial(self._connect, destination)
        response = self._send(sent, destination.uses_tls)

        # A redirect must use the name and the scheme that the caller has used.
        location = response.headers.get("location")
        if location:
            if destination.is_renamed:
                location = as_called(location, destination, sent.full_url)
            if self.needs_tls:  # Prevent a downgrade.
                location = with_scheme(location, self._host, "https")
            response.headers.replace_header("location", location)
        return response

    def _connect(
        self,
        destination: Destination,
        http_class: Any,
        host: str,
        timeout: float | None,
        **options: Any,
    ) -> Any:
        """Return an open connection whose socket goes to the instance.

        urllib passes ``host``, ``options`` and the ``timeout`` that ``send`` set on the request.
        """

        def open_socket(_address: object, *arguments: Any) -> socket.socket:
            return socket.create_connection((destination.host, destination.port), *arguments)

        # The certificate is verified for the connection's host.
        host = destination.name if destination.uses_tls else host
        if destination.mutual_tls:
            options["context"] = destination.mutual_tls
        connection = http_class(host, timeout=shorter(timeout, self.connect_s), **options)
        connection._create_connection = open_socket  # noqa: SLF001
        connection.response_class = partial(begin_response, _Response, self._timeout_s)

        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise self.no_instance(error) from error

        if connection.sock is not None:  # A mock may have no socket.
            connection.sock.settimeout(timeout)
        return connection

    def no_instance(self, why: str | OSError) -> Exception:
        error = URLError(why)
        # urllib raises the same type if sending fails, and a body can raise another call's error.
        # ``classify`` therefore recognizes an unsent request by this mark.
        vars(error)["waypost_unsent_by"] = id(self)
        return error

    def classify(self, error: Exception) -> Outcome:
        if getattr(error, "waypost_unsent_by", None) == id(self):
            return "failed_before_sending"
        if isinstance(error, InvalidURL) or not isinstance(error, OSError | HTTPException):
            return "client_error"
        return "failed_after_sending"

    def is_timeout(self, error: Exception) -> bool:
        cause = error.reason if isinstance(error, URLError) else error
        return isinstance(cause, TimeoutError)

    def discard(self, response: Any) -> None:
        response.close()

    def has_open_body(self, response: Any) -> bool:
        return isinstance(response, _Response) and not response.isclosed()

    def follow(self, response: Any, body: OpenBody) -> None:
        response.open_body = body
