"""Sends writes, and repeats them until their outcome is known.

Commands of one turn of the event loop travel in one frame.  What a node refuses for the moment, and
what was under way when a connection ended, is sent again: on the next connection, or after a wait
that grows with each failure.  That ends with an answer, with an error that will not go away, or
when nobody waits for the command any more.

Nothing is sent before ``open``, because a write that names a session must find it attached.
"""

import asyncio
from collections.abc import Callable
from typing import Final, Generic, TypeAlias, TypeVar

import msgspec

from waypost._client.backoff import Retry
from waypost._client.channel import Channel
from waypost._client.connection import Connection, error_of
from waypost._protocol import wire
from waypost._protocol.commands import ClientCommand, Outcome
from waypost._protocol.wire import WRITES_PER_CLIENT
from waypost.errors import (
    Invalid,
    Overloaded,
    ProtocolViolation,
    TimedOut,
    Unavailable,
    WaypostError,
)
from waypost.model import Revision

_HEAD_BYTES: Final = 16
_T = TypeVar("_T")


class WriteBatch(Generic[_T]):
    """Commands that travel together, in a WRITE frame that has one id for good.

    A batch whose answer is lost is sent again as it is, under the same id, over whichever
    connection: the registry carries it out once, and answers again what it answered then.
    """

    __slots__ = ("body", "id", "is_doubtful", "number", "tags")

    def __init__(self, number: int, batch_id: int, body: bytes, tags: list[_T]) -> None:
        self.number = number
        """The number of batches that were made before this one."""
        self.id = batch_id
        self.body = body
        self.tags = tags
        self.is_doubtful = False
        """Whether the registry may have carried it out already."""


class WriteWindow(Generic[_T]):
    """What waits to be sent, and what waits to be answered.

    The registry remembers only so many writes of a client (``catalog.origins``).  So while a batch
    may still have to be sent again, no more are sent after it than would let the registry forget
    it; what comes meanwhile waits, and becomes a larger batch when there is room.

    Invariants: ``_in_flight`` is in the order of the ids; from the first of them on, no more than
    ``WRITES_PER_CLIENT`` batches were made, answered ones included.  Knows no clock, no connection
    and no future: ``token`` is whatever its driver wants back with the answer.
    """

    __slots__ = ("_in_flight", "_made", "_next_id", "_waiting")

    def __init__(self, next_id: Callable[[], int]) -> None:
        self._next_id = next_id
        self._waiting: list[tuple[bytes, _T]] = []
        self._in_flight: dict[int, WriteBatch[_T]] = {}
        self._made = 0

    def __len__(self) -> int:
        """How many batches are unanswered."""
        return len(self._in_flight)

    @property
    def in_flight(self) -> list[WriteBatch[_T]]:
        """The batches that were sent and not answered, oldest first."""
        return list(self._in_flight.values())

    @property
    def tags(self) -> list[_T]:
        """The tokens of all commands without an answer, sent or not."""
        sent = [tag for batch in self._in_flight.values() for tag in batch.tags]
        return sent + [tag for _, tag in self._waiting]

    def put(self, command: bytes, tag: _T) -> None:
        """Add a command, which is encoded already."""
        self._waiting.append((command, tag))

    def find(self, batch_id: int) -> WriteBatch[_T] | None:
        """The batch with that id, if it is unanswered."""
        return self._in_flight.get(batch_id)

    def take(self) -> list[WriteBatch[_T]]:
        """Make batches of what waits, as few and as many as the limits allow: send them now."""
        taken: list[WriteBatch[_T]] = []
        waiting, at = self._waiting, 0
        while at < len(waiting) and self._has_room():
            end = _end_of_batch(waiting, at)
            body = wire.encode([msgspec.Raw(command) for command, _ in waiting[at:end]])
            tags = [tag for _, tag in waiting[at:end]]
            batch = WriteBatch(self._made, self._next_id(), body, tags)
            self._made += 1
            self._in_flight[batch.id] = batch
            taken.append(batch)
            at = end
        del waiting[:at]
        return taken

    def completed(self, batch: WriteBatch[_T]) -> None:
        """Drop a batch: it needs no repetition."""
        del self._in_flight[batch.id]

    def forget(self, is_wanted: Callable[[_T], bool]) -> None:
        """Drop the commands that nobody waits for any more."""
        self._waiting = [each for each in self._waiting if is_wanted(each[1])]
        for batch in self.in_flight:
            if not any(map(is_wanted, batch.tags)):
                del self._in_flight[batch.id]

    def _has_room(self) -> bool:
        if not self._in_flight:
            return True
        oldest = next(iter(self._in_flight.values()))
        return self._made - oldest.number < WRITES_PER_CLIENT


def _end_of_batch(waiting: list[tuple[bytes, _T]], start: int) -> int:
    size = _HEAD_BYTES
    end = start
    while end < min(len(waiting), start + wire.COMMANDS_PER_WRITE_MAX):
        size += len(waiting[end][0])
        if size > wire.REQUEST_BYTES_MAX and end > start:
            break
        end += 1
    return end


class Written(msgspec.Struct, frozen=True, gc=False):
    """What became of one command."""

    revision: Revision
    outcome: Outcome


_Batch: TypeAlias = "WriteBatch[asyncio.Future[Written]]"


class WriteSender:
    """The writes of one client, over whatever connections."""

    def __init__(self, channel: Channel) -> None:
        self.on_unattached: Callable[[], None] = _nothing
        """Called when a write names a session that is not attached to the connection."""
        self.retry = Retry(self._resend_refused, channel.leave)
        self._channel = channel
        self._window: WriteWindow[asyncio.Future[Written]] = WriteWindow(channel.identity.next_id)
        self._connection: Connection | None = None
        self._is_open = False
        self._is_flush_due = False
        self._refused: dict[int, _Batch] = {}
        """To be sent again in a while."""
        self._loop = asyncio.get_running_loop()

    # What others want

    def enqueue(self, command: ClientCommand) -> "asyncio.Future[Written]":
        """Send a command, together with all others of this turn of the loop."""
        future: asyncio.Future[Written] = self._loop.create_future()
        self._window.put(wire.encode(command), future)
        self._flush_soon()
        return future

    async def write(self, command: ClientCommand, timeout_s: float) -> Written:
        """Send a command and wait for its outcome; after ``TimedOut`` it may still take effect."""
        deadline = self._loop.time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                await self._channel.connected()
        except TimeoutError:
            raise self._channel.unavailable() from None
        future = self.enqueue(command)
        try:
            async with asyncio.timeout_at(deadline):
                # Shielded, because ``forget`` drops writes whose future is cancelled, and the
                # error below needs to know what happened to this one.
                return await asyncio.shield(future)
        except TimeoutError:
            raise self._why_not(future, timeout_s) from None
        finally:
            if future.cancel():
                self._window.forget(_is_pending)
                self._flush_soon()  # there may be room now

    def close(self) -> None:
        """Send nothing more, and fail the commands that still wait."""
        self.disconnected()
        for future in self._window.tags:
            if not future.done():
                future.set_exception(Unavailable("this client was closed before it was answered"))

    # Connections come and go

    def connected(self, connection: Connection) -> None:
        """Use this connection from now on, after ``open``."""
        self.disconnected()
        self._connection = connection
        connection.on_written = self._take

    def open(self) -> None:
        """Send what has no answer yet, and then what is new: the connection can take writes."""
        if self._is_open or self._connection is None:
            return
        self._is_open = True
        self._window.forget(_is_pending)
        for batch in self._window.in_flight:
            self._send_batch(batch)
        self._flush()

    def disconnected(self) -> None:
        """Note that whatever was under way may have been carried out."""
        self._shut()
        self._connection = None

    def _shut(self) -> None:
        for batch in self._window.in_flight:
            batch.is_doubtful = batch.is_doubtful or batch.id not in self._refused
        self._is_open = False
        self._refused.clear()
        self.retry.cancel()

    # Out

    def _flush_soon(self) -> None:
        if self._is_open and not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._is_flush_due = False
        if self._is_open:
            for batch in self._window.take():
                self._send_batch(batch)

    def _send_batch(self, batch: _Batch) -> None:
        assert self._connection is not None
        self._connection.send_write(batch.id, batch.body)

    # In

    def _take(self, connection: Connection, kind: int, batch_id: int, body: bytes) -> None:
        """Take an answer to a write."""
        batch = self._window.find(batch_id)
        if batch is None:
            return  # it had its answer before, or nobody waits for it
        if kind == wire.OUTCOMES:
            self.retry.succeeded()
            self._settle(batch, wire.decode_outcomes(body))
        elif (
            connection is self._connection
        ):  # an earlier connection says nothing about this attempt
            self._failed(batch, error_of(wire.decode_fault(body)))

    def _settle(self, batch: _Batch, outcomes: wire.Outcomes) -> None:
        self._done(batch)
        self._channel.saw(outcomes.revision)
        if len(batch.tags) != len(outcomes.outcomes):
            error = ProtocolViolation(
                f"{len(outcomes.outcomes)} outcomes for a write of {len(batch.tags)} commands"
            )
            for future in batch.tags:
                if not future.done():
                    future.set_exception(error)
            raise error
        for future, outcome in zip(batch.tags, outcomes.outcomes, strict=True):
            if not future.done():
                future.set_result(Written(outcomes.revision, outcome))

    def _failed(self, batch: _Batch, error: WaypostError) -> None:
        if isinstance(error, Invalid) and error.field == "session":
            self._shut()  # until it is attached
            self.on_unattached()
        elif not error.retryable:
            self._done(batch)
            for future in batch.tags:
                if not future.done():
                    future.set_exception(error)
        else:
            batch.is_doubtful = batch.is_doubtful or isinstance(error, TimedOut)
            self._refused[batch.id] = batch
            self.retry.later(error)

    def _done(self, batch: _Batch) -> None:
        self._window.completed(batch)
        self._refused.pop(batch.id, None)
        self._flush_soon()

    # Again

    def _resend_refused(self) -> None:
        refused, self._refused = self._refused, {}
        self._window.forget(_is_pending)
        for batch in refused.values():
            if self._window.find(batch.id) is batch:
                self._send_batch(batch)
        self._flush()

    def _why_not(self, future: "asyncio.Future[Written]", timeout_s: float) -> Unavailable:
        batch = next((each for each in self._window.in_flight if future in each.tags), None)
        is_undone = batch is None or (batch.id in self._refused and not batch.is_doubtful)
        error = self.retry.error
        if error is None:
            message = f"no answer within {timeout_s:g} s"
        else:
            message = f"{error} (tried {self.retry.failures} times in {timeout_s:g} s)"
        if isinstance(error, Overloaded) and is_undone:
            return Overloaded(message, retry_after=error.retry_after)
        if is_undone:
            return (type(error) if isinstance(error, Unavailable) else Unavailable)(message)
        return TimedOut(
            f"{message}; it may still be carried out: ask for the state before saying it again"
        )


def _is_pending(future: "asyncio.Future[Written]") -> bool:
    return not future.done()


def _nothing() -> None:
    """Do nothing."""
