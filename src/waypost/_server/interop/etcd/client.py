"""A minimal etcd client with endpoint failover, TLS and token authentication.

A call that raises ``TimedOut`` may have been applied. A call that raises any other error has not
been applied. Every response must carry the same etcd cluster id as the first response, or
``CorruptData`` is raised.

The client uses grpcio with hand-encoded messages (see ``rpc``) instead of an etcd library. aetcd
1.0 is no faster, has no type hints and requires the protobuf runtime. etcd's JSON gateway takes
twice as long for small transactions and six times as long for large ones, because etcd has to
decode base64 inside JSON. ``grpc.aio`` is as fast as grpcio's threaded API, but supports only one
event loop per process.
"""

import asyncio
import contextlib
import math
import threading
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

from waypost._client.link.backoff import Backoff
from waypost._net.host_names import server_names
from waypost._net.host_port import join_host_port
from waypost._os.rng import random
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import (
    CorruptData,
    Invalid,
    Overloaded,
    ReadOnly,
    TimedOut,
    Unavailable,
    WaypostError,
)

if TYPE_CHECKING:
    import grpc

CALL_S: Final = 2.0
"""The timeout for one attempt of an etcd call while etcd responds quickly.

The value is below etcd's own 7 s timeout, so that the client switches to another endpoint sooner.
"""
CALL_S_MAX: Final = 8.0
"""The longest timeout for one attempt while etcd is slow. By then, etcd has given up itself."""
_CALL_FACTOR: Final = 3
"""The timeout as a multiple of the slowest recent call, which leaves a margin for variation."""
_CALL_HALF_LIFE_S: Final = 10.0
"""The time in which a raised timeout halves, so that failover is soon fast again."""
READ_S: Final = 5.0
"""The total time for which an idempotent call is retried.

The value leaves time for another attempt after two attempts have timed out.
"""
RETRY: Final = Backoff(base_ms=50, cap_ms=500, min_ms=25)
"""The backoff between attempts. The cap is low, because the node is unusable without etcd."""
LOGIN: Final = Backoff(base_ms=200, cap_ms=5_000, min_ms=100)
"""The backoff between logins that fail, or whose token etcd soon rejects.

Each login costs etcd about 100 ms of CPU for bcrypt, whether or not the password is correct.
"""
_TOKEN_LASTS_S: Final = 1.0
"""How long etcd must accept a token for the login to count as successful."""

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
_NEEDS_LEADER: Final = ("hasleader", "true")
"""The gRPC metadata that tells an etcd member to reject requests while it has no leader.

Without this metadata, calls and watches would hang until a leader is elected.
"""

_READ_AHEAD: Final = 64
"""The maximum number of watch messages to buffer.

The limit bounds memory use if messages arrive faster than the event loop processes them.
"""

_Metadata = tuple[tuple[str, str], ...]


def load_grpc() -> None:
    """Import grpcio, or raise ``Invalid`` if it is not installed.

    The import is deferred because grpcio is an optional dependency and slow to load.
    """
    try:
        import_module("grpc")
    except ImportError:
        raise Invalid(
            "Using etcd requires grpcio, which is not installed. Run 'pip install grpcio'.",
            field="etcd",
        ) from None


async def pause_after(failures: int) -> None:
    """Wait before the next attempt, after a number of consecutive failures."""
    await asyncio.sleep(RETRY.wait_ms(failures, random()) / 1000)


class Compacted(Exception):
    """The requested revision has been compacted. The caller must read the current state instead."""


class EtcdClient:
    """A client for one etcd cluster that fails over between the cluster's endpoints."""

    def __init__(self, settings: EtcdSettings) -> None:
        load_grpc()
        self._settings = settings
        self._targets = [_target(endpoint) for endpoint in settings.endpoints]
        if not self._targets:
            raise Invalid(
                "No etcd endpoint is configured. Specify at least one, as http://host:port.",
                field="etcd",
            )
        self._credentials = _credentials(settings)
        self._channels: dict[int, grpc.Channel] = {}
        self._current = 0
        """The position of the endpoint in use. Methods call such a position ``number``."""
        self._token = ""
        self._login: asyncio.Task[str] | None = None
        """The latest login, which all callers without a token wait for."""
        self._failed_logins = 0
        """The number of recent logins that failed, or whose token may not have lasted."""
        self._logged_in_s = math.inf
        """The loop time at which the latest login succeeded, or infinity if it has not."""
        self._slowest_s = 0.0
        """The duration of the slowest recent call, as of the loop time ``_slowest_at_s``."""
        self._slowest_at_s = 0.0
        self.read_s = READ_S
        self.cluster_id = 0
        """The expected etcd cluster id, or 0 to adopt the id from the first response."""

    @property
    def endpoint(self) -> str:
        """The endpoint that is currently in use."""
        return self._settings.endpoints[self._current]

    def close(self) -> None:
        """Close all connections, failing any calls in progress."""
        if self._login is not None:
            self._login.cancel()
        channels = self._channels
        self._channels = {}
        for channel in channels.values():
            channel.close()

    # etcd operations

    async def txn(
        self, compares: list[bytes], success: list[bytes], failure: Sequence[bytes] = ()
    ) -> rpc.TxnResponse:
        """Run a transaction without retrying.

        If this raises ``TimedOut``, etcd may still apply the transaction.
        """
        encoded = rpc.txn(compares, success, list(failure))
        response = rpc.parse_txn(await self._call(rpc.TXN, encoded))
        self._check_cluster_id(response.header)
        return response

    async def range(self, request: bytes) -> rpc.RangeResponse:
        """Read a range of keys, retrying on other endpoints for up to ``read_s`` seconds."""
        response = rpc.parse_range(await self._call_with_retries(rpc.RANGE, request))
        self._check_cluster_id(response.header)
        return response

    async def snapshot_of(self, operations: list[bytes]) -> rpc.TxnResponse:
        """Read several ranges at a single revision, retrying for up to ``read_s`` seconds."""
        response = rpc.parse_txn(
            await self._call_with_retries(rpc.TXN, rpc.txn([], operations, []))
        )
        self._check_cluster_id(response.header)
        return response

    async def delete(self, key: bytes, end: bytes = b"") -> None:
        """Delete a key or a range. Deletion is idempotent, so failed attempts are retried."""
        await self._call_with_retries(rpc.DELETE, rpc.delete_request(key, end))

    async def grant(self, ttl_s: int) -> int:
        """Create a lease, and return its id."""
        response = await self._call_with_retries(rpc.GRANT, rpc.grant_request(ttl_s))
        lease, _ = rpc.parse_lease(response)
        return lease

    async def revoke(self, lease: int) -> None:
        """Revoke a lease, which deletes the keys attached to it."""
        await self._call(rpc.REVOKE, rpc.lease_request(lease))

    async def keep_alive(self, lease: int) -> bool:
        """Renew a lease. Return False if the lease has already expired."""
        # LeaseKeepAlive is a streaming RPC, but we invoke it as a unary call. This works because a
        # stream with one message in each direction has the same wire format as a unary call.
        _, ttl_s = rpc.parse_lease(await self._call(rpc.KEEP_ALIVE, rpc.lease_request(lease)))
        return ttl_s > 0

    async def has_leader(self) -> bool:
        """Return True if the current endpoint responds and has a leader. This never fails over."""
        # Unlike reads, lease renewals and the status, the member list does not wait for a disk.
        try:
            call, _ = await self._attempt(self._current, rpc.MEMBER_LIST, b"", self._token)
        except TimedOut:
            return False
        # Since 3.6.9, etcd requires a token here, but a login does wait for the disk. The refusal
        # is enough, because etcd checks for a leader before it checks the token.
        return call.code().name == "OK" or "user name is empty" in (call.details() or "")

    async def database_bytes(self) -> int:
        """Return the size of etcd's database in bytes."""
        return rpc.parse_database_bytes(await self._call_with_retries(rpc.STATUS, b""))

    async def raft_index(self) -> tuple[rpc.ResponseHeader, int]:
        """Return the response header and the committed Raft index of one etcd member."""
        return rpc.parse_raft_index(await self._call_with_retries(rpc.STATUS, b""))

    async def alarms(self) -> list[int]:
        """Return the types of the active alarms (1 for NOSPACE, 2 for CORRUPT)."""
        return rpc.parse_alarms(await self._call_with_retries(rpc.ALARM, b""))

    async def watch(self, request: bytes) -> AsyncIterator[rpc.WatchResponse]:
        """Start a watch and yield its responses until an error occurs.

        Raise ``Compacted`` if etcd no longer has the start revision.
        """
        number = self._current
        token = await self._authenticated()

        # Watch is a bidirectional streaming RPC, but only one request is sent, so it can be called
        # as a server-streaming RPC.
        to_stream: grpc.UnaryStreamMultiCallable[bytes, bytes]
        to_stream = (await self._channel(number)).unary_stream(rpc.WATCH)
        call = to_stream(request, metadata=_metadata(token))

        try:
            async with contextlib.aclosing(_messages_of(call)) as messages:
                async for encoded in messages:
                    response = rpc.parse_watch(encoded)
                    self._check_cluster_id(response.header)
                    if response.compact_revision:
                        raise Compacted
                    if response.canceled:
                        self._token = ""
                        raise Unavailable(f"etcd canceled the watch ({response.cancel_reason}).")
                    yield response
            self._discard_refused_token(call, token)
            raise self._translate_error(call, number)
        finally:
            call.cancel()

    # Retries, authentication and failover

    async def _call_with_retries(self, method: str, request: bytes) -> bytes:
        """Retry a call until it succeeds or ``read_s`` seconds have passed."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.read_s
        failures = 0
        while True:
            try:
                return await self._call(method, request)
            except (TimedOut, Overloaded):
                if loop.time() >= deadline:
                    raise
            failures += 1
            await pause_after(failures)

    async def _call(self, method: str, request: bytes) -> bytes:
        """Call an RPC method. If etcd rejects the auth token, retry once with a new token."""
        number = self._current
        for is_last in (False, True):
            token = await self._authenticated()
            call, response = await self._attempt(number, method, request, token)
            if call.code().name == "OK":
                return response
            if is_last or not self._discard_refused_token(call, token):
                break
        raise self._translate_error(call, number)

    async def _authenticated(self) -> str:
        """Return the auth token. Concurrent callers without a token share one login."""
        if self._token or not self._settings.user:
            return self._token
        if self._login is None or self._login.done():
            self._login = asyncio.create_task(self._log_in())
        login = self._login
        # Retrieve the error even if all callers are canceled, so that asyncio does not log it.
        login.add_done_callback(lambda done: done.cancelled() or done.exception())
        await asyncio.wait([login])
        if login.cancelled():
            raise Unavailable("The connection to etcd was closed.")
        return login.result()

    async def _log_in(self) -> str:
        """Obtain a new token, after a backoff that grows with ``_failed_logins``.

        Even a login that succeeds counts as failed at first. The next login resets the count if the
        token has lasted for ``_TOKEN_LASTS_S``.
        """
        loop = asyncio.get_running_loop()
        settings = self._settings
        if loop.time() - self._logged_in_s > _TOKEN_LASTS_S:
            self._failed_logins = 0
        self._logged_in_s = math.inf
        await asyncio.sleep(LOGIN.wait_ms(self._failed_logins, random()) / 1000)

        number = self._current
        request = rpc.authenticate_request(settings.user, settings.password)
        call, response = await self._attempt(number, rpc.AUTHENTICATE, request, "")

        # An unreachable endpoint has done no work, so the next endpoint can be tried immediately.
        if call.code().name != "UNAVAILABLE":
            self._failed_logins += 1
        if call.code().name != "OK":
            raise self._translate_error(call, number)

        self._token = rpc.parse_token(response)
        self._logged_in_s = loop.time()
        return self._token

    def _discard_refused_token(self, call: "grpc.Call", token: str) -> bool:
        """Discard the auth token if etcd has rejected it, and return True in that case.

        The token is also discarded after a timeout, but the result is then False. A token contains
        a Raft index, and etcd blocks the call until it has applied that index, which may never
        happen after a restore has reset the index.
        """
        message = call.details() or ""
        is_refused = "invalid auth token" in message or "auth store is old" in message
        if (is_refused or call.code().name == "DEADLINE_EXCEEDED") and self._token == token:
            self._token = ""
        return is_refused and bool(token)

    async def _attempt(
        self, number: int, method: str, request: bytes, token: str
    ) -> "tuple[grpc.Call, bytes]":
        """Make one gRPC call, and return the finished call object and the response.

        The response is empty if the call failed.
        """
        to_call: grpc.UnaryUnaryMultiCallable[bytes, bytes]
        to_call = (await self._channel(number)).unary_unary(method)

        loop = asyncio.get_running_loop()
        began_s = loop.time()
        wanted_s = _CALL_FACTOR * self._recent_slowest_s(began_s)
        timeout_s = min(max(CALL_S, wanted_s), CALL_S_MAX)
        call = to_call.future(request, timeout=timeout_s, metadata=_metadata(token))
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
        self._slowest_s = max(self._recent_slowest_s(now_s), now_s - began_s)
        self._slowest_at_s = now_s
        response = call.result() if call.code().name == "OK" else b""
        return call, response

    def _recent_slowest_s(self, now_s: float) -> float:
        """Return ``_slowest_s``, halved for each ``_CALL_HALF_LIFE_S`` since it was recorded."""
        return self._slowest_s * math.exp2((self._slowest_at_s - now_s) / _CALL_HALF_LIFE_S)

    async def _channel(self, number: int) -> "grpc.Channel":
        """Return the channel to an endpoint, and open it if necessary.

        The host name is resolved here, because gRPC would count its lookup toward the timeout of
        the call, and would forget the result whenever the channel is closed.
        """
        if number in self._channels:
            return self._channels[number]
        import grpc

        host, port, is_secure = self._targets[number]
        try:
            target = _grpc_target(await server_names().resolve(host), port)
        except (OSError, UnicodeError) as error:
            self._fail_over(number)
            raise TimedOut(f"Cannot resolve the name of {self._shown(number)} ({error}).") from None

        if number not in self._channels:
            options = (*_OPTIONS, ("grpc.default_authority", join_host_port(host, port)))
            self._channels[number] = (
                grpc.secure_channel(target, self._credentials, options)
                if is_secure
                else grpc.insecure_channel(target, options)
            )
        return self._channels[number]

    def _fail_over(self, number: int) -> None:
        """Switch to the next endpoint, and abort all calls to the failed endpoint.

        If the calls were not aborted, a watch on an unresponsive endpoint would hang for 15 s,
        until the keepalive timeout.
        """
        if self._current == number:
            self._current = (number + 1) % len(self._targets)
        channel = self._channels.pop(number, None)
        if channel is not None:
            channel.close()

    def _shown(self, number: int) -> str:
        return f"etcd at {self._settings.endpoints[number]}"

    def _check_cluster_id(self, header: rpc.ResponseHeader) -> None:
        if not self.cluster_id:
            self.cluster_id = header.cluster_id
        elif header.cluster_id != self.cluster_id:
            raise CorruptData(
                f"etcd at {self.endpoint} belongs to cluster {header.cluster_id:x}, but this "
                f"registry's data is in cluster {self.cluster_id:x}. The etcd cluster may have "
                "been replaced or restored from a backup. Check the etcd endpoints."
            )

    def _translate_error(self, call: "grpc.Call", number: int) -> WaypostError:
        """Return the Waypost error for a failed gRPC call.

        If the failure suggests that the endpoint is down, also switch to the next endpoint.
        """
        code = call.code().name
        message = call.details() or code
        where = self._shown(number)

        if code == "OUT_OF_RANGE":
            raise Compacted
        if code == "RESOURCE_EXHAUSTED":
            if "space" in message:
                return ReadOnly(
                    f"{where} is full ({message}). Compact and defragment it, then disarm its "
                    "alarm."
                )
            return Overloaded(f"{where} is overloaded ({message}). Try again shortly.")
        if code == "DATA_LOSS":
            return ReadOnly(
                f"{where} has raised its corruption alarm ({message}). Replace the corrupt "
                "member, then disarm the alarm."
            )
        if code == "INVALID_ARGUMENT" and "too large" in message:
            return Invalid(
                f"{where} rejected the batch ({message}). Send a smaller batch.", field="batch"
            )
        if code in _CREDENTIALS:
            return Invalid(f"{where} rejected the credentials ({message}). {_REMEDY}", field="etcd")
        if code == "UNIMPLEMENTED":
            return Invalid(
                f"{where} does not implement the required API ({message}). Use etcd 3.4 or later.",
                field="etcd",
            )
        self._fail_over(number)
        return TimedOut(f"{where} did not respond ({message}).")


_CREDENTIALS: Final = (
    "PERMISSION_DENIED",
    "UNAUTHENTICATED",
    "FAILED_PRECONDITION",
    "INVALID_ARGUMENT",
)
_REMEDY: Final = (
    "Check the username and password, and that the user's role can read and write under the prefix."
)


async def _messages_of(call: Iterable[bytes]) -> AsyncGenerator[bytes, None]:
    """Yield the messages of a streaming gRPC call.

    Reading from the call blocks, so a separate thread reads the messages into a bounded buffer.
    """
    import grpc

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


def _metadata(token: str) -> _Metadata:
    return (_NEEDS_LEADER, ("token", token)) if token else (_NEEDS_LEADER,)


def _grpc_target(addresses: Sequence[str], port: int) -> str:
    """Return a gRPC target that lists IP addresses, which must all be of the same family."""
    if not any(":" in address for address in addresses):
        return "ipv4:" + ",".join(f"{address}:{port}" for address in addresses)
    mapped = (address if ":" in address else f"::ffff:{address}" for address in addresses)
    return "ipv6:" + ",".join(join_host_port(address, port) for address in mapped)


def _target(endpoint: str) -> tuple[str, int, bool]:
    """Return an endpoint's host, its port and whether it uses TLS."""
    parts = urlsplit(endpoint)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.path.strip("/"):
        raise Invalid(
            f"{endpoint!r} is not a valid etcd endpoint. Use http://host:port or "
            "https://host:port.",
            field="etcd",
        )
    return parts.hostname, parts.port or 2379, parts.scheme == "https"


def _credentials(settings: EtcdSettings) -> "grpc.ChannelCredentials":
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
    import grpc

    return grpc.ssl_channel_credentials(ca, key, cert)


def _read_optional(path: str) -> bytes | None:
    return Path(path).read_bytes() if path else None
