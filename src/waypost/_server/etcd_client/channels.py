"""Keep the gRPC connections to the endpoints of an etcd cluster, and make single calls on them.

grpcio is an optional dependency, so this module imports it lazily.
"""

import asyncio
import contextlib
import math
import ssl
import threading
from collections.abc import AsyncGenerator, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple
from urllib.parse import urlsplit

lazy import grpc

from waypost._base.net.host_names import server_names
from waypost._base.net.host_port import join_host_port
from waypost._base.net.tls import load_chain
from waypost._base.os.renewable import Renewable
from waypost._base.user_files import read_user_file
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid, TimedOut

# The timeout for one attempt of a call while etcd responds quickly. It is below etcd's own 7 s
# timeout, so that the client switches to another endpoint sooner.
CALL_S: Final = 2.0

# The longest timeout for one attempt while etcd is slow. It exceeds etcd's own 7 s timeout.
CALL_S_MAX: Final = 8.0

# The timeout as a multiple of the slowest recent call, which leaves a margin for variation.
_CALL_FACTOR: Final = 3

# The time in which a raised timeout halves, so that failover is soon fast again.
_CALL_HALF_LIFE_S: Final = 10.0

_DEFAULT_PORT: Final = 2379

_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.max_send_message_length", -1),
    # Ping every 10 s, because etcd disconnects clients that ping more often than every 5 s.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 100),
    # Despite its name, this option is the connect timeout.
    ("grpc.min_reconnect_backoff_ms", 3_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)

# The gRPC metadata that tells an etcd member to reject requests while it has no leader. Without it,
# calls and watches would hang until a leader is elected.
_NEEDS_LEADER: Final = ("hasleader", "true")

# The maximum number of watch messages to buffer. The limit bounds memory use if messages arrive
# faster than the event loop processes them.
_READ_AHEAD: Final = 64

_Metadata = tuple[tuple[str, str], ...]


class _Target(NamedTuple):
    host: str
    port: int
    is_secure: bool


class _AdaptiveTimeout:
    """The timeout for one attempt, which rises after a slow call and then decays to ``CALL_S``."""

    def __init__(self) -> None:
        # The duration of the slowest recent call, as of the loop time `_slowest_at_s`.
        self._slowest_s = 0.0

        self._slowest_at_s = 0.0

    def current_s(self, now_s: float) -> float:
        wanted_s = _CALL_FACTOR * self._recent_slowest_s(now_s)
        return min(max(CALL_S, wanted_s), CALL_S_MAX)

    def record_call(self, duration_s: float, now_s: float) -> None:
        self._slowest_s = max(self._recent_slowest_s(now_s), duration_s)
        self._slowest_at_s = now_s

    def _recent_slowest_s(self, now_s: float) -> float:
        """Return ``_slowest_s``, halved for each ``_CALL_HALF_LIFE_S`` since it was recorded."""
        return self._slowest_s * math.exp2((self._slowest_at_s - now_s) / _CALL_HALF_LIFE_S)


class Channels:
    """The gRPC channels to the endpoints of one etcd cluster, which are opened on first use.

    Methods identify an endpoint by its ``index`` in ``urls``. New calls should use the endpoint
    ``current``, until ``fail_over`` switches to the next one.
    """

    def __init__(self, settings: EtcdSettings) -> None:
        self.urls = settings.endpoints
        self._targets = [_parse_endpoint(url) for url in self.urls]
        if not self._targets:
            raise Invalid(
                "No etcd endpoint is configured. Specify at least one, as http://host:port.",
                field="etcd",
            )
        files = settings.ca, settings.cert, settings.key
        self._credentials = Renewable(files, partial(_credentials, settings))
        if any(target.is_secure for target in self._targets):
            self._credentials.current()  # Report unusable files now.
        self._open: dict[int, grpc.Channel] = {}
        self._timeout = _AdaptiveTimeout()
        self.current = 0

    def close(self) -> None:
        """Close all channels, failing any calls in progress."""
        channels = self._open
        self._open = {}
        for channel in channels.values():
            channel.close()

    async def call(
        self, index: int, method: str, request: bytes, token: str
    ) -> tuple[grpc.Call, bytes]:
        """Make one gRPC call, and return the finished call object and the response.

        The response is empty if the call failed.
        """
        to_call: grpc.UnaryUnaryMultiCallable[bytes, bytes]
        to_call = (await self._channel(index)).unary_unary(method)

        loop = asyncio.get_running_loop()
        began_s = loop.time()
        timeout_s = self._timeout.current_s(began_s)
        call = to_call.future(request, timeout=timeout_s, metadata=call_metadata(token))
        ended = asyncio.Event()

        def notify(_: object) -> None:
            # Ignore the RuntimeError that a closed event loop raises. No task is waiting for the
            # result in that case.
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(ended.set)

        call.add_done_callback(notify)

        try:
            await ended.wait()
        except asyncio.CancelledError:
            call.cancel()
            raise

        now_s = loop.time()
        self._timeout.record_call(now_s - began_s, now_s)
        response = call.result() if call.code().name == "OK" else b""
        return call, response

    async def streaming_method(
        self, index: int, method: str
    ) -> grpc.UnaryStreamMultiCallable[bytes, bytes]:
        """Return a function that starts a call whose responses ``messages_of`` can read."""
        return (await self._channel(index)).unary_stream(method)

    async def _channel(self, index: int) -> grpc.Channel:
        """Return the channel to an endpoint, and open it if necessary.

        The host name is resolved here, because gRPC would count its lookup toward the timeout of
        the call, and would forget the result whenever the channel is closed.
        """
        if index in self._open:
            return self._open[index]
        host, port, is_secure = self._targets[index]
        try:
            target = _grpc_target(await server_names().resolve(host), port)
        except (OSError, UnicodeError) as error:
            self.fail_over(index)
            raise TimedOut(
                f"Cannot resolve the name of {self.describe(index)} ({error})."
            ) from None

        if index not in self._open:  # Another task may have opened it during the lookup.
            options = (*_OPTIONS, ("grpc.default_authority", join_host_port(host, port)))
            self._open[index] = (
                grpc.secure_channel(target, self._credentials.current(), options)
                if is_secure
                else grpc.insecure_channel(target, options)
            )
        return self._open[index]

    def fail_over(self, index: int) -> None:
        """Switch to the next endpoint, and abort all calls to the failed endpoint.

        If the calls were not aborted, a watch on an unresponsive endpoint would hang for 15 s,
        until the keepalive timeout. gRPC would also reconnect with the certificate that the
        channel was opened with, which may have expired.
        """
        if self.current == index:
            self.current = (index + 1) % len(self._targets)
        channel = self._open.pop(index, None)
        if channel is not None:
            channel.close()

    def describe(self, index: int) -> str:
        return f"etcd at {self.urls[index]}"


async def messages_of(call: Iterable[bytes]) -> AsyncGenerator[bytes]:
    """Yield the messages of a streaming gRPC call.

    Reading from the call blocks, so a separate thread reads the messages into a bounded buffer.
    """
    loop = asyncio.get_running_loop()
    messages: asyncio.Queue[bytes | None] = asyncio.Queue()
    room = threading.Semaphore(_READ_AHEAD)

    def read() -> None:
        # A closed event loop raises RuntimeError. In that case, let the thread exit silently.
        with contextlib.suppress(RuntimeError):
            try:
                for message in call:
                    loop.call_soon_threadsafe(messages.put_nowait, message)
                    room.acquire()
            except grpc.RpcError:
                pass  # The caller reads the error from the call object.
            finally:
                loop.call_soon_threadsafe(messages.put_nowait, None)  # The stream has ended.

    threading.Thread(target=read, name="waypost-etcd-watch", daemon=True).start()
    try:
        while (message := await messages.get()) is not None:
            room.release()
            yield message
    finally:
        room.release()  # The thread may be waiting for room, and could otherwise never exit.


def call_metadata(token: str) -> _Metadata:
    return (_NEEDS_LEADER, ("token", token)) if token else (_NEEDS_LEADER,)


def _grpc_target(addresses: Sequence[str], port: int) -> str:
    """Return a gRPC target that lists IP addresses, such as "ipv4:10.0.0.1:2379,10.0.0.2:2379".

    A target has a single family, so IPv4 addresses are mapped to IPv6 if any address is IPv6.
    """
    if not any(":" in address for address in addresses):
        return "ipv4:" + ",".join(f"{address}:{port}" for address in addresses)
    mapped = (address if ":" in address else f"::ffff:{address}" for address in addresses)
    return "ipv6:" + ",".join(join_host_port(address, port) for address in mapped)


def _parse_endpoint(endpoint: str) -> _Target:
    parts = urlsplit(endpoint)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path.strip("/"):
        raise Invalid(
            f"{endpoint!r} is not a valid etcd endpoint. Use http://host:port or "
            "https://host:port.",
            field="etcd",
        )
    return _Target(parts.hostname, parts.port or _DEFAULT_PORT, is_secure=parts.scheme == "https")


def _credentials(settings: EtcdSettings) -> grpc.ChannelCredentials:
    if bool(settings.cert) != bool(settings.key):
        raise Invalid(
            "An etcd client certificate and its key must be specified together.", field="etcd"
        )

    try:
        ca = _read_optional(settings.ca)
        key = _read_optional(settings.key)
        cert = _read_optional(settings.cert)
    except OSError as error:
        raise Invalid(
            f"Cannot read the etcd TLS file {error.filename}: {error}", field="etcd"
        ) from None

    # gRPC accepts any bytes and only fails to connect, so it cannot detect a half-written renewal.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.set_ciphers("DEFAULT:@SECLEVEL=0")  # Leave the strength of the keys to gRPC and etcd.
    try:
        if ca is not None:
            context.load_verify_locations(cadata=ca.decode("ascii", "ignore"))
    except ssl.SSLError, ValueError:
        raise Invalid(
            f"{settings.ca} is empty or damaged. Use a file with CA certificates in PEM format.",
            field="etcd",
        ) from None
    try:
        if cert is not None and key is not None:
            load_chain(context, key, cert)
    except ssl.SSLError:
        raise Invalid(
            f"{settings.cert} and {settings.key} are damaged or do not belong together. Use a "
            "certificate and its unencrypted private key in PEM format.",
            field="etcd",
        ) from None
    return grpc.ssl_channel_credentials(ca, key, cert)


def _read_optional(path: str) -> bytes | None:
    return read_user_file(path).encode() if path else None
