"""Sends writes, and retries them until their outcome is known.

Commands from one event loop iteration are batched into one frame. A batch is resent with backoff
after a temporary error, and on the next connection after a disconnect. Retries stop when a response
or a permanent error arrives, when all callers have stopped waiting, or when the batch is so old
that the registry might no longer recognize it as a duplicate.

Writes of keys have frames of their own, because the node refuses other commands as a whole frame.

Nothing is sent before ``open``, because a write that refers to a session must follow the request
that attaches the session.
"""

import asyncio
from collections.abc import Callable
from operator import attrgetter
from typing import Final

import msgspec

from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import ClientCommand, Outcome, cost_of
from waypost._base.protocol.native.keys import KEY_WRITES_MAX, KeyWrite
from waypost._base.protocol.native.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost._client.link.channel import Channel
from waypost._client.link.connection import NodeConnection, error_of
from waypost._client.link.retry import Retry
from waypost.errors import (
    Invalid,
    Overloaded,
    ProtocolViolation,
    TimedOut,
    Unavailable,
    WaypostError,
    repr_without,
)
from waypost.model import Revision
from waypost.model._limits import COMMANDS_PER_WRITE_MAX, REQUEST_BYTES_MAX

# The number of bytes reserved for the frame header and array header in a batch.
_HEAD_BYTES: Final = 16

_KEY_WRITE_COST: Final = COMMANDS_PER_WRITE_MAX // KEY_WRITES_MAX

_UNKNOWN_OUTCOME: Final = "may still be applied, so check the current state before retrying."


class _QueuedCommand[T](msgspec.Struct, frozen=True):
    """An encoded command that is not part of a batch yet."""

    body: bytes
    tag: T
    cost: int
    kind: int

    __repr__ = repr_without("body")


class WriteBatch[T](msgspec.Struct, eq=False):
    """A group of commands that are sent in one frame with a fixed id.

    If the response is lost, the batch is resent unchanged with the same id, possibly on another
    connection. The registry applies it once and replays the original response.
    """

    number: int
    id: int
    body: bytes
    tags: list[T]
    kind: int = wire.WRITE  # The kind of the frame.

    # Whether an earlier attempt has ended without a definite response. That happens if the attempt
    # times out or the sender stops. The current attempt is not included, even if it still awaits
    # its response.
    may_be_applied: bool = False

    sent_at: float = 0.0  # The event loop time at which the batch was first sent.

    __repr__ = repr_without("body")  # A command can hold credentials.


class WriteWindow[T]:
    """A sliding window of queued commands and unacknowledged batches.

    The registry deduplicates only the last ``WRITES_PER_CLIENT`` writes of a client. The window
    therefore stops creating batches when the oldest unacknowledged batch would fall out of that
    range. Further commands are queued, and form a larger batch once there is room.

    Invariants: ``_in_flight`` is ordered by id, and at most ``WRITES_PER_CLIENT`` batches have been
    created starting with its first entry. Each command has an opaque tag, by which the sender finds
    the receiver of its outcome. This class performs no I/O.
    """

    def __init__(self, next_id: Callable[[], int]) -> None:
        self._next_id = next_id
        self._waiting: list[_QueuedCommand[T]] = []
        self._in_flight: dict[int, WriteBatch[T]] = {}

        # The number of batches created so far, which is the `number` of the next batch.
        self._made = 0

    def __len__(self) -> int:
        """Return the number of unacknowledged batches."""
        return len(self._in_flight)

    @property
    def in_flight(self) -> list[WriteBatch[T]]:
        """The unacknowledged batches, oldest first."""
        return list(self._in_flight.values())

    @property
    def tags(self) -> list[T]:
        """The tags of all unacknowledged commands, both sent and queued."""
        tags: list[T] = []
        for batch in self._in_flight.values():
            tags += batch.tags
        return tags + [command.tag for command in self._waiting]

    def put(self, command: bytes, tag: T, cost: int = 1, kind: int = wire.WRITE) -> None:
        """Queue an encoded command, with the result of ``cost_of`` and the kind of its frame."""
        self._waiting.append(_QueuedCommand(command, tag, cost, kind))

    def find(self, batch_id: int) -> WriteBatch[T] | None:
        return self._in_flight.get(batch_id)

    def take(self) -> list[WriteBatch[T]]:
        """Pack queued commands into batches, as far as the window allows, and return them."""
        taken: list[WriteBatch[T]] = []
        waiting = self._waiting
        waiting.sort(key=attrgetter("kind"))  # This keeps the order within each kind.
        start = 0
        while start < len(waiting) and self._has_room():
            end = _end_of_batch(waiting, start)
            commands = waiting[start:end]
            body = wire.encode([msgspec.Raw(command.body) for command in commands])
            tags = [command.tag for command in commands]
            batch = WriteBatch(self._made, self._next_id(), body, tags, commands[0].kind)

            self._made += 1
            self._in_flight[batch.id] = batch
            taken.append(batch)
            start = end
        del waiting[:start]
        return taken

    def completed(self, batch: WriteBatch[T]) -> None:
        """Remove a batch that no longer needs to be retried."""
        del self._in_flight[batch.id]

    def forget(self, is_wanted: Callable[[T], bool]) -> None:
        """Drop queued commands and in-flight batches for which no caller is waiting anymore."""
        self._waiting = [command for command in self._waiting if is_wanted(command.tag)]
        for batch in self.in_flight:
            if not any(map(is_wanted, batch.tags)):
                del self._in_flight[batch.id]

    def _has_room(self) -> bool:
        if not self._in_flight:
            return True
        oldest = next(iter(self._in_flight.values()))
        return self._made - oldest.number < WRITES_PER_CLIENT


def _end_of_batch[T](waiting: list[_QueuedCommand[T]], start: int) -> int:
    """Return the index of the first command that does not fit. A batch has at least one."""
    size = _HEAD_BYTES
    cost = 0
    for end in range(start, len(waiting)):
        size += len(waiting[end].body)
        cost += waiting[end].cost
        is_too_large = size > REQUEST_BYTES_MAX or cost > COMMANDS_PER_WRITE_MAX
        if (is_too_large and end > start) or waiting[end].kind != waiting[start].kind:
            return end
    return len(waiting)


class Written(msgspec.Struct, frozen=True, gc=False):
    """The outcome of one command, and the revision of its write."""

    revision: Revision
    outcome: Outcome


type _Batch = WriteBatch[asyncio.Future[Written]]


class WriteSender:
    """Sends the writes of one client, across reconnects.

    The sender is open from ``open`` until the connection is lost or the node reports that the
    session is not attached. Commands are queued at any time, but are sent only while it is open. A
    batch stays in ``_window`` until it is completed or abandoned, and is also in ``_refused`` while
    it waits for a retry. The tag of a command is the future of its caller.
    """

    def __init__(self, channel: Channel) -> None:
        # Called when a write fails because the session is not attached.
        self.on_unattached: Callable[[], None] = lambda: None

        self.retry = Retry(self._resend_refused, channel.leave)
        self._channel = channel
        self._window: WriteWindow[asyncio.Future[Written]] = WriteWindow(channel.identity.next_id)
        self._connection: NodeConnection | None = None
        self._is_open = False

        # The batches that failed temporarily and are waiting for a retry.
        self._refused: dict[int, _Batch] = {}

        self._loop = asyncio.get_running_loop()

    # Submitting commands

    def enqueue(self, command: ClientCommand | KeyWrite) -> asyncio.Future[Written]:
        """Queue a command for the next batch, and return a future for its outcome."""
        future: asyncio.Future[Written] = self._loop.create_future()
        if isinstance(command, KeyWrite):
            self._window.put(wire.encode(command), future, _KEY_WRITE_COST, wire.WRITE_KEYS)
        else:
            self._window.put(wire.encode(command), future, cost_of(command))
        self._flush_soon()
        return future

    async def write(self, command: ClientCommand | KeyWrite, timeout_s: float) -> Written:
        """Send a command and return its outcome.

        If ``TimedOut`` is raised, the registry may still apply the command later.
        """
        deadline = self._loop.time() + timeout_s
        if self._channel.connection is None:
            try:
                async with asyncio.timeout_at(deadline):
                    await self._channel.connected()
            except TimeoutError:
                raise self._channel.unavailable() from None

        # A plain timer costs less than ``asyncio.timeout``, and every put of a key comes here.
        future = self.enqueue(command)
        timer = self._loop.call_at(deadline, self._time_out, future, timeout_s)
        try:
            return await future
        finally:
            timer.cancel()
            if future.cancelled():
                self._drop_abandoned()

    def _time_out(self, future: asyncio.Future[Written], timeout_s: float) -> None:
        if not future.done():
            future.set_exception(self._timeout_error(future, timeout_s))
            self._drop_abandoned()

    def _drop_abandoned(self) -> None:
        self._window.forget(_is_pending)
        self._flush_soon()  # Dropping a write may have made room for queued commands.

    def close(self) -> None:
        """Stop sending, and fail all pending commands."""
        self.disconnected()
        error = Unavailable("The client was closed before the registry responded.")
        _fail(self._window.tags, error)

    # Connection events

    def connected(self, connection: NodeConnection) -> None:
        """Switch to a new connection. No writes are sent on it until ``open`` is called."""
        self.disconnected()
        self._connection = connection
        connection.on_written = self._on_response

    def open(self) -> None:
        """Resend the unacknowledged batches, and then start sending new commands."""
        if self._is_open or self._connection is None:
            return

        self._is_open = True
        self._window.forget(_is_pending)
        for batch in self._window.in_flight:
            self._resend(batch)
        self._flush()

    def disconnected(self) -> None:
        """Stop sending, and record that the in-flight batches may already have been applied."""
        self._stop_sending()
        self._connection = None

    def _stop_sending(self) -> None:
        """Stop sending until ``open``. A batch without a response may have been applied."""
        for batch in self._window.in_flight:
            if batch.id not in self._refused:
                batch.may_be_applied = True
        self._is_open = False
        self._refused.clear()
        self.retry.cancel()

    # Sending

    def _flush_soon(self) -> None:
        if self._is_open and self._connection is not None:
            self._connection.flush_soon(self._flush)

    def _flush(self) -> None:
        if self._is_open:
            for batch in self._window.take():
                batch.sent_at = self._loop.time()
                self._send_batch(batch)

    def _send_batch(self, batch: _Batch) -> None:
        assert self._connection is not None
        self._connection.send_write(batch.id, batch.body, batch.kind)

    # Receiving

    def _on_response(
        self, connection: NodeConnection, kind: int, batch_id: int, body: bytes
    ) -> None:
        batch = self._window.find(batch_id)
        if batch is None:
            return  # The batch was already acknowledged or abandoned.
        if kind == wire.OUTCOMES:
            self.retry.succeeded()
            self._settle(batch, provider_wire.decode_outcomes(body))
        elif connection is self._connection:  # Ignore errors from earlier connections.
            self._failed(batch, error_of(wire.decode_fault(body)))

    def _settle(self, batch: _Batch, outcomes: provider_wire.Outcomes) -> None:
        """Complete a batch, and pass each command's outcome to its caller."""
        self._done(batch)
        self._channel.saw(outcomes.revision)
        if len(batch.tags) != len(outcomes.outcomes):
            error = ProtocolViolation(
                f"The registry returned {len(outcomes.outcomes)} outcomes for a write of "
                f"{len(batch.tags)} commands."
            )
            _fail(batch.tags, error)
            raise error

        for future, outcome in zip(batch.tags, outcomes.outcomes, strict=True):
            if not future.done():
                future.set_result(Written(outcomes.revision, outcome))

    def _failed(self, batch: _Batch, error: WaypostError) -> None:
        """Handle an error response. The batch is sent again unless the error is permanent."""
        if isinstance(error, Invalid) and error.field == "session":
            self._stop_sending()  # Stop sending until the session is attached again.
            self.on_unattached()
        elif not error.retryable:
            self._give_up(batch, error)
        else:
            if isinstance(error, TimedOut):
                batch.may_be_applied = True
            self._refused[batch.id] = batch
            self.retry.later(error)

    def _give_up(self, batch: _Batch, error: WaypostError) -> None:
        self._done(batch)
        _fail(batch.tags, error)

    def _done(self, batch: _Batch) -> None:
        self._window.completed(batch)
        self._refused.pop(batch.id, None)
        self._flush_soon()

    # Retries

    def _resend(self, batch: _Batch) -> None:
        """Send a batch again, unless the registry may no longer recognize it as a duplicate."""
        if batch.may_be_applied and self._loop.time() - batch.sent_at > RESEND_MAX_S:
            problem = f"The registry did not respond within {RESEND_MAX_S} s."
            self._give_up(batch, TimedOut(f"{problem} The write {_UNKNOWN_OUTCOME}"))
        else:
            self._send_batch(batch)

    def _resend_refused(self) -> None:
        refused = self._refused
        self._refused = {}
        self._window.forget(_is_pending)

        for batch in refused.values():
            if self._window.find(batch.id) is batch:
                self._resend(batch)
        self._flush()

    def _timeout_error(self, future: asyncio.Future[Written], timeout_s: float) -> Unavailable:
        """Build the error for a write that has timed out, which says if it may still be applied."""
        batch = next((sent for sent in self._window.in_flight if future in sent.tags), None)
        # The write can have an effect only if it was sent, and not every attempt was refused.
        may_be_applied = False
        if batch is not None:
            may_be_applied = batch.may_be_applied or batch.id not in self._refused

        error = self.retry.error
        if error is None:
            message = f"The registry did not respond within {timeout_s:g} s."
            if self._channel.connection is None:
                message += f" {self._channel.unavailable()}"
        else:
            message = f"{error} Retried for {timeout_s:g} s."

        if may_be_applied:
            # The error may say that its own attempt was not applied.
            subject = "The write" if error is None else "One of the attempts"
            return TimedOut(f"{message} {subject} {_UNKNOWN_OUTCOME}")
        if isinstance(error, Overloaded):
            return Overloaded(message, retry_after=error.retry_after)
        if isinstance(error, Unavailable):
            return type(error)(message)
        return Unavailable(message)


def _fail(futures: list[asyncio.Future[Written]], error: WaypostError) -> None:
    for future in filter(_is_pending, futures):
        future.set_exception(error)


def _is_pending(future: asyncio.Future[Written]) -> bool:
    return not future.done()
