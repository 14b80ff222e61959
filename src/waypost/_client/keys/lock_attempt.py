"""One attempt to hold a lock, from the wait in the queue until the release.

The attempt sends a request every second, without waiting for the earlier responses. Each response
with the token moves the deadline, which counts from the sending of its request. A waiter skips its
requests while its node is behind, so that the waiters cannot crowd out the holder's renewals.

Invariant: Once the deadline has passed, the lock is lost for good, whatever response arrives.
"""

import asyncio
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from math import ceil, inf
from operator import countOf
from typing import Final

from waypost._base.os.boot_clock import boot_clock_s
from waypost._base.os.client_thread import CLOSED, ClientLoop, on_client_loop
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.os.tasks import start_task
from waypost._base.os.threads import OsFuture
from waypost._base.protocol.access.key_names import full_key
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.locks import (
    LOST_PART,
    NONCE_BYTES,
    RENEW_S,
    STOP_PART,
    LockAction,
    LockRequest,
    decode_lock_state,
    validate_ttl,
)
from waypost._client.consumer.consumer_name import own_name
from waypost._client.keys.names import require_keys, validate_name
from waypost._client.link.channel import Channel
from waypost._client.link.connection import UNDER_WAY_MAX, NodeConnection
from waypost._client.link.request_sender import RequestSender
from waypost._client.settings.arguments import validate_duration_ms
from waypost._client.settings.namespace import DefaultNamespace
from waypost.errors import Invalid, LockBusy, LockLost, TimedOut, Unavailable, WaypostError

log = SafeLogger("waypost.client")

# The most requests that wait for a lock at the node. Further waiters only ask once a second, as
# they would otherwise use up the connection's requests, and hold back the renewals.
_LONG_POLLS_MAX: Final = UNDER_WAY_MAX // 2

# The most requests of a waiter that its node has not responded to. Up to a round trip of 2 s, one
# of them is always at the node, which can therefore pass on the lock at once.
UNANSWERED_MAX: Final = 3


class Locks:
    """What the lock attempts of one client share."""

    def __init__(
        self,
        channel: Channel,
        requests: RequestSender,
        namespace: DefaultNamespace,
        client_loop: ClientLoop,
        timeout_s: float,
    ) -> None:
        self.channel = channel
        self.requests = requests
        self.namespace = namespace
        self.client_loop = client_loop
        self.timeout_s = timeout_s
        self.long_polls: set[asyncio.Task[None]] = set()

        # The attempts for one name take turns, so that a busy process needs only one session.
        self._queues: dict[str, list[LockAttempt]] = {}
        channel.on_connected = self._ask_again

    @property
    def running(self) -> list[LockAttempt]:
        """The attempts whose turn it is."""
        return [queue[0] for queue in self._queues.values()]

    def join(self, attempt: LockAttempt) -> None:
        queue = self._queues.setdefault(attempt.name, [])
        queue.append(attempt)
        if len(queue) == 1:
            attempt.take_turn()

    def leave(self, attempt: LockAttempt) -> None:
        queue = self._queues.get(attempt.name, [])
        if attempt in queue:
            had_turn = queue[0] is attempt
            queue.remove(attempt)
            if not queue:
                del self._queues[attempt.name]
            elif had_turn:
                queue[0].take_turn()

    def close(self) -> None:
        """End all attempts. Their holders may still be working, so no lock is released."""
        while self._queues:
            for attempt in self._queues.popitem()[1]:
                attempt.fail(Unavailable(CLOSED))

    def _ask_again(self) -> None:
        for attempt in self.running:
            attempt.ask()


class LockAttempt:
    """Waits for a lock, keeps it and releases it.

    Any thread may use ``loss``, ``acquire``, ``release`` and ``start_release``. Release the lock in
    any case, also if ``acquire`` has failed or was canceled.
    """

    def __init__(
        self, locks: Locks, name: str, ttl_s: float, wait_s: float | None, program: str = ""
    ) -> None:
        """Validate the arguments of ``Registry.lock``. Others see the holder as ``program``."""
        validate_name(name)
        self._ttl_ms = validate_duration_ms("ttl", ttl_s)
        validate_ttl(self._ttl_ms)
        if wait_s is not None and validate_duration_ms("wait", wait_s) < 0:
            raise Invalid("The wait must not be negative. Pass 0 to try once.", field="wait")

        self.name = name
        self.token = 0  # The fencing token, or 0 until the lock is held.
        self.lost_at = inf  # The deadline on the boot clock. An earlier loss moves it forward.
        self.stop_s = STOP_PART * ttl_s  # The time after `lost_at` by which work must have ended.

        # Called on the client loop when `lost_at` has changed, and when the lock is lost.
        self.on_change: Callable[[], None] = lambda: None

        # Called on the client loop with the reason, once, if the attempt has to wait.
        self.on_wait: Callable[[str], None] = lambda _: None

        self._locks = locks
        self._client_loop = locks.client_loop
        self._program = (program or own_name(""))[:200]
        self._pid = os.getpid()
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._trusted_s = LOST_PART * ttl_s
        self._wait_s = inf if wait_s is None else wait_s
        self._why_lost = ""
        self._error: Unavailable | None = None  # From the latest request, if it has failed.
        self._is_unanswered = False  # Whether the registry has not responded for a long time.
        self._has_waited = False
        self._has_sent = False
        self._is_granted = False  # Whether the latest response had a token.

        self._skipped_at = -inf  # When a request was last left out.
        self._gives_up_at = inf
        self._responded_at = 0.0
        self._acquired: asyncio.Future[None]
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: dict[asyncio.Task[None], NodeConnection] = {}  # The unanswered requests.

    @property
    def loss(self) -> LockLost | None:
        """The error that says why the lock is no longer held, or None."""
        if os.getpid() != self._pid:
            why = "It belongs to the process from which this one was forked."
        elif self._why_lost:
            why = self._why_lost
        elif boot_clock_s() >= self.lost_at:
            why = self._why_lost = f"The registry has not confirmed it for {self._trusted_s:.0f} s."
        else:
            return None
        return LockLost(f"The lock {self.name!r} is no longer held. {why}")

    def wants_same_lock(self, other: LockAttempt) -> bool:
        return (self._locks, self.name) == (other._locks, other.name)

    @on_client_loop
    async def acquire(self) -> None:
        """Wait until the lock is held. The errors are those of ``Registry.lock``."""
        self._gives_up_at = boot_clock_s() + self._wait_s
        if not self._locks.channel.has_connected:
            await self._await_first_connection()
        self._locks.requests.check_open()

        loop = asyncio.get_running_loop()
        self._acquired = loop.create_future()
        if self._wait_s < inf:  # `take_turn` cancels this timer.
            why = "Another task or thread of this process holds or awaits it."
            self._timer = loop.call_later(self._wait_left_s(), lambda: self._refuse(why))
        self._locks.join(self)
        try:
            await self._acquired
        except asyncio.CancelledError:
            self._stop()
            raise

    async def release(self) -> None:
        """Let the next waiter have the lock. If that fails, it has to wait for the lease's end."""
        if (releasing := self.start_release()) is not None:
            await asyncio.wait([asyncio.wrap_future(releasing)])  # A cancellation does not end it.

    def start_release(self) -> OsFuture[None] | None:
        """Release the lock in the background. Return a future if its end is worth waiting for."""
        # After a loss, the registry is probably unreachable, and the error must not be delayed.
        is_hopeless = self.loss is not None or self._is_unanswered
        self._why_lost = self._why_lost or "It was released."
        try:
            releasing = self._client_loop.submit(self._release())
        except Unavailable:  # The client is closed, or this process is a fork.
            return None
        return None if is_hopeless else releasing

    def fail(self, error: WaypostError) -> None:
        """End the wait with an error, or lose the lock because of it."""
        if self.token:
            self._lose(error.message)
        elif not self._acquired.done():
            self._acquired.set_exception(error)
            self._stop()

    def take_turn(self) -> None:
        """Begin to ask the registry, because no earlier attempt of this client wants the lock."""
        if self._timer is not None:
            self._timer.cancel()
        self._responded_at = boot_clock_s()
        self._timer = asyncio.get_running_loop().call_later(RENEW_S, self._tick)
        self.ask()

    def ask(self) -> None:
        """Send a request, unless the client is disconnected or its node is behind."""
        connection = self._locks.channel.connection
        if connection is None:
            return

        # With a token, the next request is due as long as its response can be in time.
        limit = ceil(self._trusted_s) if self._is_granted else UNANSWERED_MAX
        if not self.token and countOf(self._tasks.values(), connection) >= limit:
            self._skipped_at = boot_clock_s()
            return

        long_polls = self._locks.long_polls
        may_wait = not self.token and len(long_polls) < _LONG_POLLS_MAX
        wait_s = min(RENEW_S, self._wait_left_s()) if may_wait else 0
        task = start_task("lock", lambda: self._confirm(connection, wait_s))
        self._tasks[task] = connection
        task.add_done_callback(self._tasks.pop)
        if wait_s:
            long_polls.add(task)
            task.add_done_callback(long_polls.discard)

    async def _await_first_connection(self) -> None:
        """Wait for one attempt at each address, and raise an error that no wait would repair."""
        channel = self._locks.channel
        try:
            await channel.connected()
        except Unavailable:
            if channel.is_turned_away or channel.is_static or not self._wait_left_s():
                raise

    def _tick(self) -> None:
        """Check the deadlines, and send the next request."""
        if self.token and self.loss is not None:
            self._lose(self._why_lost)
            return

        now = boot_clock_s()
        delay_s = min(RENEW_S, self.lost_at - now)
        self._timer = asyncio.get_running_loop().call_later(delay_s, self._tick)
        self.ask()
        if not self.token:
            self._check_wait(now - self._responded_at)

    def _check_wait(self, silence_s: float) -> None:
        """Without responses, give up a wait whose time is over, or else say why it lasts."""
        channel = self._locks.channel
        is_over = not self._wait_left_s()
        if channel.is_turned_away or (is_over and not channel.has_connected):
            self.fail(channel.unavailable())
        elif silence_s >= self._locks.timeout_s:
            error = self._error if channel.connection else channel.unavailable()
            error = error or TimedOut("The registry does not respond. Check 'waypost status'.")
            if is_over:
                self.fail(error)
            elif not self._is_unanswered:
                log.warning("Still waiting for the lock %r. %s", self.name, error.message)
            self._is_unanswered = True

    async def _confirm(self, connection: NodeConnection, wait_s: float) -> None:
        """Send one request, and act on its response."""
        is_renewal = bool(self.token)
        request = self._request("renew" if is_renewal else "acquire", wait_s)
        sent_at = boot_clock_s()
        try:
            require_keys(connection)
            self._has_sent = True
            state = decode_lock_state(await connection.request(wire.LOCK, wire.encode(request)))
        except Unavailable as error:
            self._error = error
            return
        except WaypostError as error:
            self.fail(error)
            return

        if boot_clock_s() - sent_at > self._trusted_s - RENEW_S:
            return  # This response would give a lock that is lost before its next renewal.

        self._error = None
        self._is_granted = bool(state.token)
        self._responded_at = boot_clock_s()
        if self._is_unanswered:
            self._is_unanswered = False
            log.warning("The registry responds again to the wait for the lock %r.", self.name)

        if is_renewal and state.token != self.token:
            self._lose(state.why or "Its session has ended.")
        elif state.token:
            self._extend(state.token, sent_at)
        elif not self.token:
            self._keep_waiting(state.why)

    def _request(self, action: LockAction, wait_s: float = 0) -> LockRequest:
        return LockRequest(
            action,
            full_key(self.name, self._locks.namespace.name),
            self._nonce,
            self._ttl_ms,
            ceil(wait_s * 1000),
            program=self._program,
            machine=socket.gethostname(),
        )

    def _extend(self, token: int, sent_at: float) -> None:
        lost_at = sent_at + self._trusted_s
        if not self.token:
            # If a later request was skipped, the next confirmation could come after the deadline.
            if not self._acquired.done() and sent_at > self._skipped_at:
                self.token = token
                self.lost_at = lost_at
                self._acquired.set_result(None)
        elif token == self.token and self.loss is None:
            self.lost_at = max(self.lost_at, lost_at)
            self.on_change()

    def _keep_waiting(self, why: str) -> None:
        if not self._wait_left_s():
            self._refuse(why)
        elif not self._has_waited:
            self._has_waited = True
            self.on_wait(why)

    def _wait_left_s(self) -> float:
        return max(0, self._gives_up_at - boot_clock_s())

    def _refuse(self, why: str) -> None:
        self.fail(LockBusy(f"The lock {self.name!r} is busy. {why} Try again, or wait longer."))

    def _lose(self, why: str) -> None:
        self._why_lost = self._why_lost or why
        self.lost_at = min(self.lost_at, boot_clock_s())
        self._stop()
        self.on_change()

    def _stop(self) -> None:
        """Send no further requests, and let the next attempt of this client have its turn."""
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()
        self._locks.leave(self)

    async def _release(self) -> None:
        self._stop()
        if self._has_sent:
            self._has_sent = False
            with suppress(TimeoutError, WaypostError):
                async with self._locks.channel.unless_silent():
                    await self._locks.requests.send(wire.LOCK, lambda: self._request("release"))
