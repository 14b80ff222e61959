"""Responds to gRPC's ``Health/Watch`` for a whole service.

A caller with ``healthCheckConfig`` opens this stream, and stops using its channel while the stream
reports anything but SERVING (gRFC A17). If the proxy forwarded the stream to one instance, that
instance's health would decide for all of them. The proxy therefore polls the instances, and reports
SERVING if one of them does. It reads only the first message of an instance's own watch and then
closes it, so that no open stream delays the instance's stop.
"""

import asyncio
from time import monotonic
from typing import Final

from msgspec.structs import replace

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.call import CONNECT_S
from waypost._calls.route import Route
from waypost._net.http import grpc
from waypost._net.http.stream import Header, Part, Response, StreamError, index_of
from waypost._os.rng import random
from waypost._proxy.errors import ProxyError
from waypost._proxy.forward import TARGET, Forwarder
from waypost._proxy.outbound.port import LocalPort

WATCH: Final = b"/grpc.health.v1.Health/Watch"
SERVING = b"\0\0\0\0\2\x08\x01"
NOT_SERVING = b"\0\0\0\0\2\x08\x02"
"""The two ``HealthCheckResponse`` messages, encoded as protobuf and with their prefixes."""
_PREFIX_BYTES: Final = 5
"""A message begins with one byte of flags, and four bytes with its length."""
POLL_S: Final = 5.0
"""The time between polls while the service serves. Each costs one short call."""
RETRY_S: Final = 0.5
"""The time between other polls, during which the caller makes no calls."""
_REQUEST_POLL_S: Final = RETRY_S / 10
"""How often to look for the end of the caller's request."""
_ASKED_MAX: Final = 10
"""The number of instances in one poll, which limits its cost while a large service is down."""
_MESSAGE_BYTES_MAX: Final = 1_024
"""The length from which a response is not a health status, which has a single number."""

_Result = bytes | list[Header]
"""An encoded message, or the trailers with a status that ends the stream."""
_NO_RESULT: Final = b""
"""The result of a response that has neither a message nor a status."""


async def watch_health(port: LocalPort, route: Route, forwarder: Forwarder) -> None:
    """Send each change of the service's health, until the caller leaves."""
    while not forwarder.is_complete:  # noqa: ASYNC110 (The message normally arrives with the head.)
        await asyncio.sleep(_REQUEST_POLL_S)

    forwarder.request.remove((b"grpc-accept-encoding", grpc.TIMEOUT))
    headers = [(b"content-type", grpc.CONTENT_TYPE)]
    head: Response | None = Response(headers, dict(headers), 200)
    last_sent: _Result | None = None
    serves_until_s = monotonic()

    while True:
        if route.service.is_released:  # The client no longer updates this route.
            route = await port.route(port.router)
        result = await _poll(port, route, forwarder)
        is_usable = _is_usable(result)
        if is_usable:
            serves_until_s = monotonic() + POLL_S  # That is the time of the next poll.

        # After NOT_SERVING, the caller fails its calls at once. Delay that result for as long as a
        # call would wait for the next instance.
        wait_s = port.router.settings_for(route.service).wait_s
        has_waited = not wait_s or monotonic() >= serves_until_s + wait_s
        if result != last_sent and (is_usable or has_waited):
            if not isinstance(result, bytes):
                forwarder.caller.send(Part(head, is_last=True, trailers=result))
                return
            forwarder.caller.send(Part(head, result))
            head = None  # Only the first part has the head.
            last_sent = result

        await asyncio.sleep(POLL_S if result == SERVING else RETRY_S)


async def _poll(port: LocalPort, route: Route, forwarder: Forwarder) -> _Result:
    """Ask instances in random order. Return the first usable result, or else the last result."""
    route.service.idle_s = 0.0  # Mark the service as being in use.
    result: _Result = NOT_SERVING
    shuffled = sorted(route.service.pool.serving, key=lambda _: random())
    for endpoint in shuffled[:_ASKED_MAX]:
        try:
            async with asyncio.timeout(CONNECT_S):
                response = await _ask(port, route, endpoint, forwarder)
                if response != _NO_RESULT:
                    result = response
        except TimeoutError:  # A direct caller also keeps using an instance that is only busy.
            return SERVING
        except ProxyError as error:
            port.warn(error)
            result = error.grpc_status
        except OSError:
            continue
        if _is_usable(result):
            break
    return result


def _is_usable(result: _Result) -> bool:
    """Return True if a caller sends calls after this result.

    A caller treats a server that does not implement health checks as healthy.
    """
    if isinstance(result, bytes):
        return result == SERVING
    status = grpc.status_in(dict(result))
    return status is not None and status.code == "UNIMPLEMENTED"


async def _ask(
    port: LocalPort, route: Route, endpoint: TrackedEndpoint, forwarder: Forwarder
) -> _Result:
    """Send the caller's request to one instance, and return the start of its response."""
    service = route.service
    original = forwarder.request
    server_name = port.router.settings_for(service).server_name
    pool = port.http2_pools.of(
        service, endpoint, port.upstream.host, port.grpc_port, port.needs_tls, server_name
    )

    request = replace(original, headers=[*original.headers], by_name={**original.by_name})
    request.set(TARGET, pool.target)
    if pool.needs_name or server_name:
        request.authority = pool.authority

    connection = await pool.acquire(endpoint, checks_age=False, limit_s=CONNECT_S)
    stream = connection.open_stream()
    first = _FirstMessage()
    stream.receiver = first
    try:
        stream.send(Part(request, forwarder.body, is_last=True))
        return await first.result
    finally:
        stream.abort()


class _FirstMessage:
    """Receives a response, and resolves ``result`` with its first message or its status."""

    def __init__(self) -> None:
        self.result: asyncio.Future[_Result] = asyncio.get_running_loop().create_future()
        self._data = b""

    def on_part(self, part: Part[Response]) -> None:
        data = (self._data + part.data)[:_MESSAGE_BYTES_MAX]
        self._data = data
        message_size = _PREFIX_BYTES + int.from_bytes(data[1:_PREFIX_BYTES])

        if part.head is not None and part.head.status == 404:
            # gRPC's own clients also translate the HTTP status 404 to UNIMPLEMENTED.
            self._set(grpc.encode_status("UNIMPLEMENTED", "The instance has responded with 404."))
        elif len(data) >= message_size:
            self._set(data[:message_size])
        elif part.is_last:
            headers = part.head.headers if part.head else ()
            status = grpc.status_in(index_of(part.trailers or headers))
            self._set(grpc.encode_status(status.code, status.message) if status else _NO_RESULT)

    def on_error(self, error: StreamError) -> None:  # noqa: ARG002
        self._set(_NO_RESULT)

    def _set(self, result: _Result) -> None:
        if not self.result.done():
            self.result.set_result(result)

    def on_writable(self) -> None:
        pass

    def on_half_close(self) -> None:
        pass
