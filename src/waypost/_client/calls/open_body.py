"""Follows a response body or a WebSocket, because an attempt lasts until that ends.

Invariants:

- The attempt ends exactly once: when the body is complete, breaks, is closed or is dropped.
- Ending it neither locks the pool nor logs. The libraries close responses in finalizers, which can
  run in any thread, even in the middle of an update of the pool. The outcome is therefore queued,
  and the next call to the service passes it to the pool. The traffic report counts it at once.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from time import monotonic_ns
from typing import Any, Final

from waypost._base.protocol.reports.statuses import CANCELED, RESET, TIMEOUT, status_of_close
from waypost._base.protocol.reports.tally import is_early
from waypost._client.balance.outcome import Outcome, outcome_of_error
from waypost._client.calls.attempt_end import UNCOUNTED, AttemptEnd, end_attempt
from waypost._client.calls.report import ABANDONED, CallRecorder
from waypost._client.calls.route import Route
from waypost._client.consumer.service import StartedCall, status_of_error

# The shortest silence that counts as a stalled body when the caller stops waiting. The OpenAI SDK
# cancels its last read after 0.1 seconds, although the response is complete by then.
_STALLED_NS: Final = 250_000_000

_ABANDONED: Final = AttemptEnd(None, CANCELED, ABANDONED)
_EXPIRED: Final = AttemptEnd(None, logged_status=TIMEOUT)

_CLOSE = 8
_PING = 9
_NO_CODE: Final = 1005
_SUCCESS: Final = ""  # The status of an attempt in which nothing went wrong.
# The lengths that announce a longer length field, and the size of that field.
_LENGTH_BYTES: Final = {126: 2, 127: 8}

_HEADER_BYTES: Final = 2
_MASK_BYTES: Final = 4
_CODE_BYTES: Final = 2
_OPCODE_BITS: Final = 0x0F
_MASK_BIT: Final = 0x80
_LENGTH_BITS: Final = 0x7F


def _has_stalled(silent_ns: int, earlier_waits_ns: int) -> bool:
    """Return True if the final silence of a body was longer than all earlier waits together.

    A caller that stops waiting counts against the instance only in that case. Otherwise, the caller
    has merely stopped a stream that was still flowing.
    """
    return silent_ns > max(earlier_waits_ns, _STALLED_NS)


class OpenBody:
    """An attempt whose response headers have arrived, and whose body has not ended yet.

    A library that lets its caller read the body passes the reads through ``read``, ``chunks`` or
    ``async_chunks``, which time them and end the attempt after an error. The methods below end the
    attempt directly. Once the attempt has ended, further calls have no effect.

    - ``close``: The body is complete, or the caller needs no more of it.
    - ``complete``: The library has received the whole body without ``read``, as aiohttp does.
    - ``fail``: Reading the body has raised an exception.
    - ``end_with``: The protocol has reported a final status, such as a WebSocket's close code.
    - ``abandon``: The caller has gone away while it waited for more data.
    - ``expire``: The deadline of the call has passed.
    - ``forget``: The connection was never used, and is not counted.
    """

    __slots__ = (
        "_began_ns",
        "_headers_ns",
        "_normal_end",
        "_open",
        "_recorder",
        "_request",
        "_route",
        "_waited_ns",
    )

    def __init__(
        self,
        route: Route,
        started: StartedCall,
        normal_end: AttemptEnd,
        recorder: CallRecorder | None = None,
        request: tuple[str, str] | None = None,
    ) -> None:
        """Take over an attempt whose response headers have just arrived.

        Args:
            normal_end: The end of the attempt if nothing goes wrong with the body. ``UNCOUNTED``
                applies in any case, so that this object only keeps the attempt in flight.
            request: The request's method and target, for the traffic report.
        """
        started.service.traffic.note_response(started)
        self._route = route
        self._normal_end = normal_end
        self._request = request

        self._recorder = recorder
        if recorder is not None:
            recorder.note_open_body(started)

        # The attempt until it ends. `pop` is atomic, so only one thread can end it.
        self._open = [started]

        self._began_ns = started.began_ns
        self._headers_ns = monotonic_ns() - started.began_ns

        # The time spent waiting for the instance, without the caller's pauses between reads.
        self._waited_ns = self._headers_ns

        # Let the traffic report count a long stream before it ends.
        if normal_end.outcome == "success":
            started.service.traffic.open_stream(started, self._headers_ns)

    @property
    def started(self) -> StartedCall | None:
        """The attempt, or None if it has ended."""
        return next(iter(self._open), None)

    def read[T](self, read: Callable[..., T], *arguments: Any, **options: Any) -> T:
        """Call a function that waits for the next part of the body, and return its result."""
        began_ns = monotonic_ns()
        try:
            part = read(*arguments, **options)
        except BaseException as error:
            self._interrupt(error, monotonic_ns() - began_ns)
            raise
        self._waited_ns += monotonic_ns() - began_ns
        return part

    def chunks(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        while (chunk := self.read(lambda: next(chunks, None))) is not None:
            yield chunk
        self.close()

    async def async_chunks(self, chunks: AsyncIterator[bytes]) -> AsyncGenerator[bytes]:
        try:
            while True:
                began_ns = monotonic_ns()
                try:
                    chunk = await anext(chunks, None)
                except BaseException as error:
                    self._interrupt(error, monotonic_ns() - began_ns)
                    raise

                self._waited_ns += monotonic_ns() - began_ns
                if chunk is None:
                    break
                yield chunk
            self.close()
        finally:
            if isinstance(chunks, AsyncGenerator):
                await chunks.aclose()

    def _interrupt(self, error: BaseException, silent_ns: int) -> None:
        """End the attempt, because a read raised an exception after ``silent_ns``."""
        is_cancellation = not isinstance(error, Exception)
        if is_cancellation and not _has_stalled(silent_ns, self._waited_ns):
            self._waited_ns += silent_ns
            self.close()
        else:
            self.fail(error)

    def abandon(self, silent_s: float) -> None:
        """End the attempt, because the caller has gone after ``silent_s`` seconds without data."""
        if not self._open:
            return

        silent_ns = int(silent_s * 1e9)
        elapsed_ns = monotonic_ns() - self._began_ns
        if _has_stalled(silent_ns, earlier_waits_ns=elapsed_ns - silent_ns):
            self._end(_ABANDONED)
        else:
            self._waited_ns = elapsed_ns
            self.close()

    def complete(self) -> None:
        """End the attempt like ``close``, but count its whole duration as the response time."""
        self._waited_ns = monotonic_ns() - self._began_ns
        self.close()

    def close(self) -> None:
        """End the attempt with the outcome that its response headers have shown.

        This also applies if the caller needs no more of the body. Some SDKs close every stream at
        its last event, and their calls must count as successes.
        """
        if self._open:
            self._end(self._normal_end, self._waited_ns)

    __del__ = close  # A body that the caller drops without closing it counts as closed.

    def fail(self, error: BaseException) -> None:
        """End the attempt, because the body broke or the caller stopped waiting for it."""
        is_cancellation = not isinstance(error, Exception)
        if is_cancellation:
            self._end(_ABANDONED)
        else:
            status = status_of_error(error, otherwise=RESET)
            self._end(self._describe_error("failed_after_sending", status, type(error).__name__))

    def forget(self) -> None:
        """End the attempt without counting it, because the caller has never used it."""
        if self._open:
            # Without the recorder, the access log gets no line for the call.
            end_attempt(self._route, self._open.pop(), UNCOUNTED, None, None, False, None)

    def expire(self) -> None:
        """End the attempt at its deadline. Only its duration can count against the instance."""
        self._end(_EXPIRED)

    def end_with(self, status: str, outcome: Outcome | None = None) -> None:
        """End the attempt with one of ``STATUSES``, or with "" if nothing went wrong.

        By default, the status decides the outcome.
        """
        if not status:
            self.close()
            return

        end = self._describe_error(outcome or outcome_of_error(status), status, error=status)
        self._end(end, self._waited_ns)

    def _describe_error(self, outcome: Outcome, status: str, error: str) -> AttemptEnd:
        # The caller already has the response, so a failure is not retried and fails the call. A
        # stream that breaks after a long time is exempt, because every deployment ends some.
        has_failed = outcome in ("failed_after_sending", "overloaded")
        fails_call = has_failed and is_early(monotonic_ns() - self._began_ns)
        return AttemptEnd(outcome, status, error, fails_call=fails_call)

    def _end(self, end: AttemptEnd, waited_ns: int | None = None) -> None:
        """End the attempt, unless it has ended. ``waited_ns`` is None if it was not measured."""
        try:
            started = self._open.pop()
        except IndexError:
            return

        now_ns = monotonic_ns()
        started.endpoint.ended_s = now_ns / 1e9
        if self._normal_end is UNCOUNTED:
            end = UNCOUNTED

        # The traffic report gets the latency of the headers, and the pool gets the whole wait. If
        # the attempt was cut short, both get its duration.
        latency_ns = self._headers_ns
        if end.outcome is None:
            latency_ns = now_ns - self._began_ns
            waited_ns = latency_ns

        times = latency_ns, waited_ns
        end_attempt(self._route, started, end, self._recorder, self._request, True, times)


def is_websocket(status: int, headers: Mapping[str, str]) -> bool:
    return status == 101 and headers.get("Upgrade", "").lower() == "websocket"


class Frames:
    """The frames in one direction of a connection. Only an incomplete header is buffered."""

    def __init__(self) -> None:
        self.close_code: int | None = None
        self.has_unanswered_ping = False
        self._head = b""

        # The number of bytes of the current payload that have yet to arrive.
        self._bytes_to_skip = 0

    def feed(self, data: bytes) -> None:
        """Read the next bytes, up to the first close frame."""
        if self._head:
            data = self._head + data

        frame_at = self._bytes_to_skip
        while self.close_code is None and frame_at + _HEADER_BYTES <= len(data):
            opcode = data[frame_at] & _OPCODE_BITS
            is_masked = data[frame_at + 1] & _MASK_BIT
            length = data[frame_at + 1] & _LENGTH_BITS

            # The header continues with an optional longer length, and then an optional mask.
            length_at = frame_at + _HEADER_BYTES
            mask_at = length_at + _LENGTH_BYTES.get(length, 0)
            payload_at = mask_at + (_MASK_BYTES if is_masked else 0)
            has_code = opcode == _CLOSE and length >= _CODE_BYTES
            needed_bytes = payload_at + (_CODE_BYTES if has_code else 0)
            if needed_bytes > len(data):
                break

            if has_code:
                mask = data[mask_at:payload_at]
                masked_code = int.from_bytes(data[payload_at : payload_at + _CODE_BYTES])
                self.close_code = masked_code ^ int.from_bytes(mask[:_CODE_BYTES])
            elif opcode == _CLOSE:
                self.close_code = _NO_CODE
            elif length in _LENGTH_BYTES:
                length = int.from_bytes(data[length_at:mask_at])

            if opcode == _PING:
                self.has_unanswered_ping = True
            frame_at = payload_at + length

        self._head = bytes(data[frame_at:]) if self.close_code is None else b""
        self._bytes_to_skip = max(0, frame_at - len(data))


class OpenWebSocket:
    """Ends an attempt at the first close frame of its WebSocket, or when the connection ends.

    The client libraries have no hook for that, and some report a lost connection and a normal close
    with the same code. This class therefore reads the frame headers (RFC 6455, section 5.2).
    """

    def __init__(self, body: OpenBody) -> None:
        self._body = body
        self._received = Frames()
        self._sent = Frames()

    def note_received(self, data: bytes) -> None:
        self._sent.has_unanswered_ping = False  # Any data shows that the instance is alive.
        self._received.feed(data)
        if (code := self._received.close_code) is not None:
            self._body.end_with(status_of_close(code))

    def note_sent(self, data: bytes) -> None:
        self._sent.feed(data)
        if (code := self._sent.close_code) is not None:
            self.note_closed(is_normal=status_of_close(code) == _SUCCESS)

    def note_lost(self) -> None:
        self._body.end_with(RESET)

    def note_closed(self, *, is_normal: bool = False) -> None:
        """Record the consumer's own close, which is an error only after an unanswered ping."""
        has_timed_out = self._sent.has_unanswered_ping and not is_normal
        self._body.end_with(TIMEOUT if has_timed_out else _SUCCESS)


class SocketProxy:
    """Stands in for a library's object ``_target``, and shows its bytes to an ``OpenWebSocket``."""

    def __init__(self, target: Any, socket: OpenWebSocket) -> None:
        self._target = target
        self._socket = socket

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)
