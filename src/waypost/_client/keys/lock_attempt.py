"""One attempt to hold a lock, from the wait in the queue until the release.

The attempt sends a request every second, whether or not the earlier ones have had a response, so a
hanging node delays nothing. Each response with the token moves the deadline, which counts from the
sending of its request.

Invariant: Once the deadline has passed, the lock is lost for good, whatever response arrives.
"""

import asyncio
import os
import secrets
import socket
from collections.abc import Callable
from contextlib import suppress
from math import inf
from weakref import WeakValueDictionary

from waypost._base.os.boot_clock import boot_clock_s
from waypost._base.os.client_thread import CLOSED, ClientLoop, on_client_loop
from waypost._base.os.safe_logging import SafeLogger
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
from waypost._client.link.request_sender import RequestSender
from waypost._client.settings.arguments import validate_duration_ms
from waypost._client.settings.namespace import DefaultNamespace
from waypost.errors import Invalid, LockBusy, LockLost, TimedOut, Unavailable, WaypostError

log = SafeLogger("waypost.client")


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
        self.running: set[LockAttempt] = set()

        # The attempts for one name take turns, so that a busy process needs only one session.
        self.turns = WeakValueDictionary[str, asyncio.Lock]()

    def close(self) -> None:
        """End all attempts. Their holders may still be working, so no lock is released."""
        for attempt in list(self.running):
            attempt.fail(Unavailable(CLOSED))


class LockAttempt:
    """Waits for a lock, keeps it and releases it. Any thread may use its public methods.

    Call ``release`` in any case, also if ``acquire`` has failed or was canceled.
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
        self._why_busy = ""  # From the latest response without the token.
        self._error: Unavailable | None = None  # From the latest request, if it has failed.
        self._has_warned = False
        self._has_sent = False

        self._began_at = 0.0
        self._responded_at = 0.0
        self._turn: asyncio.Lock | None = None  # Set while it is this attempt's turn.
        self._acquired: asyncio.Future[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._tasks: set[asyncio.Task[None]] = set()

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

    @on_client_loop
    async def acquire(self) -> None:
        """Wait until the lock is held. The errors are those of ``Registry.lock``."""
        self._began_at = boot_clock_s()
        await self._wait_for_turn()

        self._locks.requests.check_open()
        self._locks.running.add(self)
        self._responded_at = boot_clock_s()
        self._acquired = asyncio.get_running_loop().create_future()
        self._tick()
        await self._acquired

    async def release(self) -> None:
        """Let the next waiter have the lock. If that fails, it has to wait for the lease's end."""
        if os.getpid() != self._pid:
            return

        was_lost = self.loss is not None
        self._why_lost = self._why_lost or "It was released."
        with suppress(Unavailable):  # The client may be closed.
            if was_lost:  # The registry is probably unreachable, and the error must not wait.
                self._client_loop.submit(self._release())
            else:
                await asyncio.shield(self._client_loop.run(self._release()))

    def fail(self, error: WaypostError) -> None:
        """End the wait with an error, or lose the lock because of it."""
        if self.token:
            self._lose(error.message)
        elif self._acquired is not None and not self._acquired.done():
            self._acquired.set_exception(error)
            self._stop_sending()

    async def _wait_for_turn(self) -> None:
        turn = self._locks.turns.setdefault(self.name, asyncio.Lock())
        try:
            async with asyncio.timeout(None if self._wait_s == inf else self._wait_s):
                await turn.acquire()
        except TimeoutError:
            raise self._busy("Another task or thread of this process holds or awaits it.") from None
        self._turn = turn

    def _tick(self) -> None:
        """Check the deadlines, and send the next request."""
        now = boot_clock_s()
        if self.token and self.loss is not None:
            self._lose(self._why_lost)
            return

        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(min(RENEW_S, self.lost_at - now), self._tick)
        task = loop.create_task(self._confirm())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

        if not self.token and now - self._responded_at >= self._locks.timeout_s:
            self._note_outage()

    async def _confirm(self) -> None:
        """Send one request, and act on its response."""
        channel = self._locks.channel
        try:
            async with asyncio.timeout(max(self._trusted_s, self._locks.timeout_s)):
                connection = await channel.connected()
                require_keys(connection)

                is_renewal = bool(self.token)
                sent_at = boot_clock_s()
                self._has_sent = True
                request = self._request("renew" if is_renewal else "acquire")
                state = decode_lock_state(await connection.request(wire.LOCK, wire.encode(request)))
        except TimeoutError:
            return
        except Unavailable as error:
            self._error = error
            is_hopeless = channel.is_turned_away or channel.is_static
            if is_hopeless or (not channel.has_connected and self._wait_left_s() <= 0):
                self.fail(error)
            return
        except WaypostError as error:
            self.fail(error)
            return

        self._error = None
        self._responded_at = boot_clock_s()
        if self._has_warned:
            self._has_warned = False
            log.warning("The registry responds again to the wait for the lock %r.", self.name)

        if is_renewal and state.token != self.token:
            self._lose(state.why or "Its session has ended.")
        elif state.token:
            self._extend(state.token, sent_at + self._trusted_s)
        elif not self.token:
            self._keep_waiting(state.why)

    def _request(self, action: LockAction) -> LockRequest:
        wait_s = max(0, min(RENEW_S, self._wait_left_s())) if action == "acquire" else 0
        return LockRequest(
            action,
            full_key(self.name, self._locks.namespace.name),
            self._nonce,
            self._ttl_ms,
            round(wait_s * 1000),
            program=self._program,
            machine=socket.gethostname(),
        )

    def _extend(self, token: int, lost_at: float) -> None:
        assert self._acquired is not None
        if not self.token:
            # A very late response would give a lock that is lost before its first renewal.
            if self._acquired.done() or lost_at - boot_clock_s() < RENEW_S:
                return
            self.token = token
            self.lost_at = lost_at
            self._acquired.set_result(None)
        elif token == self.token and self.loss is None:
            self.lost_at = max(self.lost_at, lost_at)
            self.on_change()

    def _keep_waiting(self, why: str) -> None:
        if self._wait_left_s() <= 0:
            self.fail(self._busy(why))
        elif not self._why_busy:
            self.on_wait(why)
        self._why_busy = why

    def _note_outage(self) -> None:
        """Give up a wait whose time is over, or else say why it lasts."""
        channel = self._locks.channel
        error = self._error if channel.connection else channel.unavailable()
        if error is None:
            error = TimedOut("The registry does not respond. Check 'waypost status'.")

        if self._wait_left_s() <= 0:
            self.fail(error)
        elif not self._has_warned:
            self._has_warned = True
            log.warning("Still waiting for the lock %r. %s", self.name, error.message)

    def _wait_left_s(self) -> float:
        return self._began_at + self._wait_s - boot_clock_s()

    def _busy(self, why: str) -> LockBusy:
        return LockBusy(f"The lock {self.name!r} is busy. {why} Try again, or wait longer.")

    def _lose(self, why: str) -> None:
        self._why_lost = self._why_lost or why
        self.lost_at = min(self.lost_at, boot_clock_s())
        self._stop_sending()
        self.on_change()

    def _stop_sending(self) -> None:
        self._locks.running.discard(self)
        if self._timer is not None:
            self._timer.cancel()
        for task in self._tasks:
            task.cancel()

    async def _release(self) -> None:
        self._stop_sending()
        locks = self._locks
        try:
            if self._has_sent:
                self._has_sent = False
                with suppress(TimeoutError, WaypostError):
                    async with locks.channel.unless_silent():
                        await locks.requests.send(wire.LOCK, lambda: self._request("release"))
        finally:
            if self._turn is not None:
                self._turn.release()
                self._turn = None
