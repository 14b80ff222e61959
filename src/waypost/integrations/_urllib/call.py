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

from waypost._base.protocol.calls.call_target import TARGET_HEADER, target_of
from waypost._base.protocol.calls.destinations import Destination, destination_of
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.call import SyncCall, shorter
from waypost._client.calls.mutual_tls import secured
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.redirects import as_called, with_scheme
from waypost._client.calls.request import HeaderItems
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter
from waypost.integrations._urllib.responses import ReportingResponse, begin_response

# A function `(request, uses_tls)` that has urllib send a request, and returns the response. Instead
# of connecting to the URL's host, it gets its connection from `request.waypost_connect`.
UrllibOpen = Callable[[Any, bool], Any]


def open_by_name(router: CallRouter, request: Any, urllib_open: UrllibOpen) -> Any:
    """Send a ``Request`` whose host is known to name a service, and return its response."""
    url = urlsplit(f"//{request.host}")
    headers = dict(request.header_items())
    host = url.hostname or ""
    route = router.find(host, url.port, request.type)
    assert route is not None
    return _UrllibCall(router, route, request, host, url.port, headers, urllib_open).run()


class _UrllibCall(SyncCall[Any]):
    """One call to a service. Each attempt has three phases with their own timeouts.

    1. Connecting: the shortest of the caller's timeout, ``limit_s`` and ``connect_s``.
    2. Sending, and waiting for the headers: the shorter of the caller's timeout and ``limit_s``.
    3. Reading the body: the caller's timeout.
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
        urllib_open: UrllibOpen,
    ) -> None:
        self._request = request
        self._host = host
        self._port = port
        self._headers = headers
        self._urllib_open = urllib_open
        self.needs_tls = request.type == "https"

        # Without a timeout argument, urllib stores a plain ``object()`` as a sentinel.
        is_default = type(request.timeout) is object
        self._caller_timeout_s = socket.getdefaulttimeout() if is_default else request.timeout
        can_resend = isinstance(request.data, bytes | None)
        super().__init__(
            router, route, request.get_method(), can_resend, self._caller_timeout_s or inf
        )

    def target(self) -> str:
        return str(self._request.selector)

    def headers(self) -> HeaderItems:
        return self._headers.items()

    def send(self, endpoint: TrackedEndpoint) -> Any:
        instance = endpoint.record.instance
        attempt = copy.copy(self._request)
        destination = destination_of(
            instance, self._host, self._port, self.needs_tls, self.settings.server_name
        )
        destination = secured(destination, instance, self.route.service)
        target = target_of(instance.service, instance.host, instance.port)

        attempt.headers = self._headers.copy()
        attempt.headers.pop("Proxy-authorization", None)  # A redirect keeps this header.
        attempt.unredirected_hdrs = {TARGET_HEADER.capitalize(): target}
        # A destination is "renamed" if the instance expects another host name than the called one.
        if destination.is_renamed and attempt.headers.get("Host") == attempt.host:
            attempt.headers["Host"] = destination.authority

        # urllib calls ``_connect`` with this timeout, and sends the request on that connection.
        attempt.timeout = shorter(self._caller_timeout_s, self.limit_s)
        attempt.waypost_connect = partial(self._connect, destination)
        response = self._urllib_open(attempt, destination.uses_tls)

        location = response.headers.get("location")
        if location:
            location = self._location_for_caller(location, destination, attempt.full_url)
            response.headers.replace_header("location", location)
        return response

    def _location_for_caller(self, location: str, destination: Destination, url: str) -> str:
        """Rewrite a redirect's location to the host name and scheme that the caller has used."""
        if destination.is_renamed:
            location = as_called(location, destination, url)
        if self.needs_tls:  # Prevent a downgrade.
            location = with_scheme(location, self._host, "https")
        return location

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

        def open_socket(_address: object, timeout_s: float | None, local: Any = None) -> Any:
            address = destination.host, destination.port
            open_tcp = partial(socket.create_connection, address, timeout_s, local)
            if destination.mutual_tls:
                return destination.mutual_tls.connect((address, local), open_tcp, timeout_s)
            return open_tcp()

        # The certificate is verified for the connection's host.
        host = destination.name if destination.uses_tls else host
        if destination.mutual_tls:
            options["context"] = destination.mutual_tls

        connect_timeout_s = shorter(timeout, self.connect_s)
        headers_timeout_s = timeout
        body_timeout_s = self._caller_timeout_s

        connection = http_class(host, timeout=connect_timeout_s, **options)
        connection._create_connection = open_socket  # noqa: SLF001
        # ``begin_response`` reads the headers, and then sets the socket's timeout for the body.
        connection.response_class = partial(begin_response, ReportingResponse, body_timeout_s)

        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise self._unsent_error(error) from error

        if connection.sock is not None:  # A mock may have no socket.
            connection.sock.settimeout(headers_timeout_s)
        return connection

    def no_instance(self, why: str) -> Exception:
        return self._unsent_error(why)

    def _unsent_error(self, why: str | OSError) -> URLError:
        """Return the error for a request that was never sent."""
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

    def discard(self, response: HTTPResponse) -> None:
        response.close()

    def has_open_body(self, response: HTTPResponse) -> bool:
        return isinstance(response, ReportingResponse) and not response.isclosed()

    def follow(self, response: ReportingResponse, body: OpenBody) -> None:
        response.open_body = body
