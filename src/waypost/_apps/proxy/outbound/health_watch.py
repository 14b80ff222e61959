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

import msgspec
from msgspec.structs import replace

from waypost._apps.proxy.errors import ProxyError
from waypost._apps.proxy.forward import TARGET, Forwarder
from waypost._apps.proxy.outbound.dialer import Heard
from waypost._apps.proxy.outbound.port import LocalPort
from waypost._base.net.http import grpc
from waypost._base.net.http.stream import (
    Header,
    Part,
    Response,
    ServerStream,
    StreamError,
    index_of,
)
from waypost._base.net.silence import silence_timeout
from waypost._base.os.rng import random
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.calls.call import CONNECT_S
from waypost._client.calls.route import Route

WATCH: Final = b"/grpc.health.v1.Health/Watch"
# The two `HealthCheckResponse` messages, encoded as protobuf and with their prefixes.
SERVING = b"\0\0\0\0\2\x08\x01"
NOT_SERVING = b"\0\0\0\0\2\x08\x02"
_PREFIX_BYTES: Final = 5  # A message begins with one byte of flags, and four bytes with its length.
POLL_S: Final = 5.0  # The time between polls while the service serves. Each costs one short call.
RETRY_S: Final = 0.5  # The time between polls while the service is not serving.
_REQUEST_POLL_S: Final = RETRY_S / 10  # How often to look for the end of the caller's request.
# The number of instances in one poll, which limits its cost while a large service is down.
_ASKED_MAX: Final = 10

# The length from which a response is not a health status, which has a single number.
_MESSAGE_BYTES_MAX: Final = 1_024


class _Message(msgspec.Struct, frozen=True):
    """An encoded ``HealthCheckResponse``, such as ``SERVING``."""

    data: bytes

    @property
    def allows_calls(self) -> bool:
        return self.data == SERVING


class _FinalStatus(msgspec.Struct, frozen=True):
    """A gRPC status, which ends the stream."""

    trailers: list[Header]

    @property
    def allows_calls(self) -> bool:
        """A caller treats a server that does not implement health checks as healthy."""
        status = grpc.status_in(dict(self.trailers))
        return status is not None and status.code == "UNIMPLEMENTED"


_Health = _Message | _FinalStatus


async def watch_health(port: LocalPort, route: Route, forwarder: Forwarder) -> None:
    """Send each change of the service's health, until the caller leaves."""
    # The request's message normally arrives with its head, so this loop seldom runs.
    while not forwarder.has_whole_upload:  # noqa: ASYNC110
        await asyncio.sleep(_REQUEST_POLL_S)

    # The polls reuse the caller's request. Their responses are compared as raw bytes, so they must
    # not be compressed. The caller's timeout is meant for the whole watch, and not for one poll.
    forwarder.request.remove((b"grpc-accept-encoding", grpc.TIMEOUT))
    reporter = _Reporter(forwarder.caller)

    while True:
        if route.service.is_released:  # The client no longer updates this route.
            route = await port.route(port.router)
        health = await _poll(port, route, forwarder)

        wait_s = port.router.settings_for(route.service).wait_s
        reporter.update(health, grace_s=wait_s)
        if reporter.has_ended:
            return
        await asyncio.sleep(POLL_S if health == _Message(SERVING) else RETRY_S)


class _Reporter:
    """Sends the changes of a service's health to one caller.

    Good news is sent at once. Bad news makes the caller fail its calls, although the proxy would
    let a call wait for an instance to appear. It is therefore delayed by that same wait.

    For example, the poll at 0 s finds SERVING, and the polls from 5 s on find NOT_SERVING. If calls
    may wait for 3 s, the caller learns of the outage at 8 s.
    """

    def __init__(self, caller: ServerStream) -> None:
        self._caller = caller
        headers = [(b"content-type", grpc.CONTENT_TYPE)]
        self._unsent_head: Response | None = Response(headers, dict(headers), 200)
        self._last_sent: _Health | None = None

        # The time of the poll that follows the latest good one, or else the watch's start.
        self._grace_begins_s = monotonic()

        self.has_ended = False

    def update(self, health: _Health, grace_s: float) -> None:
        """Send the result of a poll if it is new, but hold bad news back for ``grace_s``."""
        if health.allows_calls:
            self._grace_begins_s = monotonic() + POLL_S
        elif grace_s and monotonic() < self._grace_begins_s + grace_s:
            return

        if health != self._last_sent:
            self._send(health)

    def _send(self, health: _Health) -> None:
        if isinstance(health, _Message):
            self._caller.send(Part(self._unsent_head, health.data))
        else:
            self._caller.send(Part(self._unsent_head, is_last=True, trailers=health.trailers))
            self.has_ended = True
        self._unsent_head = None
        self._last_sent = health


async def _poll(port: LocalPort, route: Route, forwarder: Forwarder) -> _Health:
    """Ask instances in random order. Return the first result that allows calls, or the last."""
    route.service.idle_s = 0.0  # Mark the service as being in use.
    health: _Health = _Message(NOT_SERVING)
    shuffled = sorted(route.service.pool.serving, key=lambda _: random())
    for endpoint in shuffled[:_ASKED_MAX]:
        try:
            async with silence_timeout(CONNECT_S) as silence:
                response = await _ask(port, route, endpoint, forwarder, silence.heard)
                if response is not None:
                    health = response
        except TimeoutError:  # A direct caller also keeps using an instance that is only busy.
            return _Message(SERVING)
        except ProxyError as error:
            port.warn(error)
            health = _FinalStatus(forwarder.shown(error).grpc_status)
        except OSError:
            continue
        if health.allows_calls:
            break
    return health


async def _ask(
    port: LocalPort, route: Route, endpoint: TrackedEndpoint, forwarder: Forwarder, heard: Heard
) -> _Health | None:
    """Send the caller's request to one instance, and return its health, or None if unknown."""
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

    connection = await pool.acquire(endpoint, checks_age=False, limit_s=CONNECT_S, heard=heard)
    heard()
    stream = connection.open_stream()
    first = _FirstMessage()
    stream.receiver = first
    try:
        stream.send(Part(request, forwarder.body, is_last=True))
        return await first.result
    finally:
        stream.abort()


class _FirstMessage:
    """Receives a response, and resolves ``result`` with its first message or its status.

    The result is None if the response ends without either.
    """

    def __init__(self) -> None:
        self.result: asyncio.Future[_Health | None] = asyncio.get_running_loop().create_future()
        self._data = b""

    def on_part(self, part: Part[Response]) -> None:
        self._data = (self._data + part.data)[:_MESSAGE_BYTES_MAX]
        message = _first_message_in(self._data)

        if part.head is not None and part.head.status == 404:
            # gRPC's own clients also translate the HTTP status 404 to UNIMPLEMENTED.
            self._set_status("UNIMPLEMENTED", "The instance has responded with 404.")
        elif message is not None:
            self._set(message)
        elif part.is_last:
            headers = part.head.headers if part.head else ()
            status = grpc.status_in(index_of(part.trailers or headers))
            if status is None:
                self._set(None)
            else:
                self._set_status(status.code, status.message)

    def on_error(self, error: StreamError) -> None:  # noqa: ARG002
        self._set(None)

    def _set_status(self, code: str, text: str) -> None:
        self._set(_FinalStatus(grpc.encode_status(code, text)))

    def _set(self, result: _Health | None) -> None:
        if not self.result.done():
            self.result.set_result(result)

    def on_writable(self) -> None:
        pass

    def on_half_close(self) -> None:
        pass


def _first_message_in(data: bytes) -> _Message | None:
    if len(data) < _PREFIX_BYTES:
        return None
    size = _PREFIX_BYTES + int.from_bytes(data[1:_PREFIX_BYTES])
    return _Message(data[:size]) if len(data) >= size else None
