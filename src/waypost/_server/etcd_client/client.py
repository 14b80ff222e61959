"""A minimal etcd client with endpoint failover, TLS and token authentication.

A call that raises ``TimedOut`` may have been applied. A call that raises any other error has not
been applied. Every response must carry the same etcd cluster id as the first response, or
``CorruptData`` is raised. ``channels`` has the connections to the endpoints.

The client uses grpcio with hand-encoded messages (see ``rpc``) instead of an etcd library. aetcd
1.0 is no faster, has no type hints and requires the protobuf runtime. etcd's JSON gateway takes
twice as long for small transactions and six times as long for large ones, because etcd has to
decode base64 inside JSON. ``grpc.aio`` is as fast as grpcio's threaded API, but supports only one
event loop per process.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from importlib import import_module
from typing import Final

lazy import grpc

from waypost._base.net.backoff import Backoff
from waypost._base.os.rng import random
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.channels import Channels, call_metadata, messages_of
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import (
    CorruptData,
    Invalid,
    Overloaded,
    ReadOnly,
    TimedOut,
    Unavailable,
    WaypostError,
)

# The total time for which an idempotent call is retried. It leaves time for another attempt after
# two have timed out.
READ_S: Final = 5.0

# The backoff between attempts. The cap is low, because the node is unusable without etcd.
RETRY: Final = Backoff(base_ms=50, cap_ms=500, min_ms=25)

# The backoff between logins that fail, or whose token etcd soon rejects. Each login costs etcd
# about 100 ms of CPU for bcrypt, whether or not the password is correct.
LOGIN: Final = Backoff(base_ms=200, cap_ms=5_000, min_ms=100)

_TOKEN_LASTS_S: Final = 1.0  # A login counts as successful if etcd accepts its token this long.

# The gRPC status codes with which etcd rejects a login or a user's permissions.
_CREDENTIAL_CODES: Final = (
    "PERMISSION_DENIED",
    "UNAUTHENTICATED",
    "FAILED_PRECONDITION",
    "INVALID_ARGUMENT",
)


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
        self._channels = Channels(settings)
        self._auth = _Authenticator(settings, self._channels)
        self.read_s = READ_S

        # The expected etcd cluster id, or 0 to adopt the id from the first response.
        self.cluster_id = 0

    @property
    def endpoint(self) -> str:
        return self._channels.urls[self._channels.current]

    def close(self) -> None:
        """Close all connections, failing any calls in progress."""
        self._auth.cancel_login()
        self._channels.close()

    # etcd operations

    async def txn(
        self, compares: list[bytes], success: list[bytes], failure: Sequence[bytes] = ()
    ) -> rpc.TxnResponse:
        """Run a transaction without retrying. After a ``TimedOut``, etcd may still apply it."""
        encoded = rpc.txn(compares, success, list(failure))
        response = rpc.parse_txn(await self._call(rpc.TXN, encoded))
        self._check_cluster_id(response.header)
        return response

    async def range(self, request: bytes) -> rpc.RangeResponse:
        """Read a range of keys, retrying on other endpoints for up to ``read_s`` seconds."""
        response = rpc.parse_range(await self._call_with_retries(rpc.RANGE, request))
        self._check_cluster_id(response.header)
        return response

    async def get(self, key: bytes) -> rpc.KeyValue:
        """Read one key like ``range``. The result is ``rpc.ABSENT`` if it does not exist."""
        return (await self.range(rpc.range_request(key))).one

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
        index = self._channels.current
        try:
            call, _ = await self._channels.call(index, rpc.MEMBER_LIST, b"", self._auth.token)
        except TimedOut:
            return False
        # Since 3.6.9, etcd requires a token for this call. A login would wait for the disk, so none
        # is made. etcd checks for a leader first, so a refusal for a missing token also proves one.
        return call.code().name == "OK" or "user name is empty" in (call.details() or "")

    async def database_bytes(self) -> int:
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
        index = self._channels.current
        token = await self._auth.current_token()

        # Watch is a bidirectional streaming RPC, but only one request is sent, so it can be called
        # as a server-streaming RPC.
        start_watch = await self._channels.streaming_method(index, rpc.WATCH)
        call = start_watch(request, metadata=call_metadata(token))

        try:
            async with contextlib.aclosing(messages_of(call)) as messages:
                async for encoded in messages:
                    response = rpc.parse_watch(encoded)
                    self._check_cluster_id(response.header)
                    if response.compact_revision:
                        raise Compacted
                    if response.canceled:
                        self._auth.token = ""
                        raise Unavailable(f"etcd canceled the watch ({response.cancel_reason}).")
                    yield response
            self._auth.discard_if_refused(call, token)
            raise _translate_error(call, self._channels, index)
        finally:
            call.cancel()

    # Retries and checks

    async def _call_with_retries(self, method: str, request: bytes) -> bytes:
        """Retry a call until it succeeds or ``read_s`` seconds have passed."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self.read_s
        failures = 0
        while True:
            try:
                return await self._call(method, request)
            except TimedOut, Overloaded:
                if loop.time() >= deadline:
                    raise
            failures += 1
            await pause_after(failures)

    async def _call(self, method: str, request: bytes) -> bytes:
        """Call an RPC method. If etcd rejects the auth token, retry once with a new token."""
        index = self._channels.current
        for is_last_attempt in (False, True):
            token = await self._auth.current_token()
            call, response = await self._channels.call(index, method, request, token)
            if call.code().name == "OK":
                return response
            if is_last_attempt or not self._auth.discard_if_refused(call, token):
                break
        raise _translate_error(call, self._channels, index)

    def _check_cluster_id(self, header: rpc.ResponseHeader) -> None:
        if not self.cluster_id:
            self.cluster_id = header.cluster_id
        elif header.cluster_id != self.cluster_id:
            raise CorruptData(
                f"etcd at {self.endpoint} belongs to cluster {header.cluster_id:x}, but this "
                f"registry's data is in cluster {self.cluster_id:x}. The etcd cluster may have "
                "been replaced or restored from a backup. Check the etcd endpoints."
            )


class _Authenticator:
    """Logs in to etcd with a user name and a password, and keeps the resulting token."""

    def __init__(self, settings: EtcdSettings, channels: Channels) -> None:
        self._settings = settings
        self._channels = channels

        # The password that etcd last accepted, or the one from the start.
        self._password = settings.password

        # The token from the latest login, or "" if there is none or it has been discarded.
        self.token = ""

        # The latest login, which all callers without a token wait for.
        self._login: asyncio.Task[str] | None = None

        # The number of logins since the last one whose token lasted for `_TOKEN_LASTS_S`.
        self._recent_logins = 0

        # The loop time at which the latest login succeeded, or None if it has not.
        self._logged_in_s: float | None = None

    def cancel_login(self) -> None:
        if self._login is not None:
            self._login.cancel()

    async def current_token(self) -> str:
        """Return the token, after a login if necessary, or "" if no user is configured.

        Concurrent callers share one login.
        """
        if self.token or not self._settings.user:
            return self.token
        if self._login is None or self._login.done():
            self._login = asyncio.create_task(self._log_in())
        login = self._login
        login.add_done_callback(_retrieve_error)
        await asyncio.wait([login])
        if login.cancelled():
            raise Unavailable("The connection to etcd was closed.")
        return login.result()

    async def _log_in(self) -> str:
        """Obtain a new token, after a backoff that grows with ``_recent_logins``."""
        loop = asyncio.get_running_loop()
        logged_in_s = self._logged_in_s
        has_token_lasted = logged_in_s is not None and loop.time() - logged_in_s > _TOKEN_LASTS_S
        if has_token_lasted:
            self._recent_logins = 0
        self._logged_in_s = None
        await asyncio.sleep(LOGIN.wait_ms(self._recent_logins, random()) / 1000)

        index = self._channels.current
        password = self._newest_password()
        call, response = await self._authenticate(index, password)
        # The file may be half written, or may have been changed before the password in etcd.
        if call.code().name in _CREDENTIAL_CODES and password != self._password:
            password = self._password
            call, response = await self._authenticate(index, password)

        # An unreachable endpoint has done no work, so the next endpoint can be tried immediately.
        if call.code().name != "UNAVAILABLE":
            self._recent_logins += 1
        if call.code().name != "OK":
            raise _translate_error(call, self._channels, index)

        self.token = rpc.parse_token(response)
        self._password = password
        self._logged_in_s = loop.time()
        return self.token

    def _newest_password(self) -> str:
        """Return the password from its file, or the previous one while the file has none."""
        if self._settings.renewed_password is not None:
            with contextlib.suppress(OSError, Invalid):
                return self._settings.renewed_password() or self._password
        return self._password

    async def _authenticate(self, index: int, password: str) -> tuple[grpc.Call, bytes]:
        request = rpc.authenticate_request(self._settings.user, password)
        return await self._channels.call(index, rpc.AUTHENTICATE, request, "")

    def discard_if_refused(self, call: grpc.Call, token: str) -> bool:
        """Discard the auth token if etcd has rejected it, and return True in that case.

        The token is also discarded after a timeout, but the result is then False. A token contains
        a Raft index, and etcd blocks the call until it has applied that index, which may never
        happen after a restore has reset the index.
        """
        message = call.details() or ""
        is_refused = "invalid auth token" in message or "auth store is old" in message
        has_timed_out = call.code().name == "DEADLINE_EXCEEDED"
        if (is_refused or has_timed_out) and self.token == token:
            self.token = ""
        return is_refused and bool(token)


def _retrieve_error(task: asyncio.Task[str]) -> None:
    """Read a login's error, so that asyncio does not log it if all callers were canceled."""
    if not task.cancelled():
        task.exception()


def _translate_error(call: grpc.Call, channels: Channels, index: int) -> WaypostError:
    """Return the Waypost error for a failed call to the endpoint ``index``.

    If the failure suggests that the endpoint is down, also switch to the next endpoint.

    Raises:
        Compacted: The call has asked for a revision that etcd no longer has.
    """
    code = call.code().name
    message = call.details() or code
    where = channels.describe(index)

    if code == "OUT_OF_RANGE":
        raise Compacted
    if code == "RESOURCE_EXHAUSTED":
        if "space" in message:
            return ReadOnly(
                f"{where} is full ({message}). Compact and defragment it, then disarm its alarm."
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
    if code in _CREDENTIAL_CODES:
        return Invalid(
            f"{where} rejected the credentials ({message}). Check the username and password, and "
            "that the user's role can read and write under the prefix.",
            field="etcd",
        )
    if code == "UNIMPLEMENTED":
        return Invalid(
            f"{where} does not implement the required API ({message}). Use etcd 3.4 or later.",
            field="etcd",
        )
    channels.fail_over(index)
    return TimedOut(f"{where} did not respond ({message}).")
