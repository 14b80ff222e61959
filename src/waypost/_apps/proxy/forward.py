"""Passes a caller's request to an instance and the response back, for any version of HTTP.

    caller's stream <-> Forwarder <-> Attempt <-> instance's stream

Each request has one ``Forwarder``, which uploads its parts. Each instance that is tried has one
``Attempt``, which downloads the parts of the response.

1. The head of the request arrives, and the ``Handler`` starts a ``Call``.
2. The call picks an instance, and passes an attempt to ``Forwarder.send``.
3. When the attempt has the head of a response or has failed, it calls ``Call.on_result``.
4. The call either returns to step 2, or ends with ``Forwarder.respond`` or ``Forwarder.refuse``.
   If the retries fail, it may respond with an earlier attempt's complete response, such as a 503.

The forwarder keeps a small request body, so that the next attempt can send it again. An instance
may respond before it has read the whole request, so the upload can outlast the download. After an
upgrade, a ``CallTunnel`` takes over both connections.
"""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from time import monotonic
from typing import Any, Final, Protocol

from waypost._apps.proxy.blame import Ending, Side, Upload, cause_of
from waypost._apps.proxy.errors import ProxyError, bad_request, response_of
from waypost._base.net.connection import BUFFER_BYTES
from waypost._base.net.http.stream import (
    ClientStream,
    Head,
    Header,
    Part,
    Request,
    Response,
    ServerStream,
    StreamError,
    without,
)
from waypost._base.net.tunnel import Tunnel, TunnelEnd
from waypost._base.protocol.calls.call_target import TARGET_HEADER
from waypost._base.protocol.reports.statuses import RESET
from waypost._client.calls.open_body import OpenBody, OpenWebSocket
from waypost._client.calls.reuse import is_event_stream

# The largest body that is kept for another attempt. It covers ordinary API requests.
RETRY_BYTES_MAX: Final = BUFFER_BYTES
# The header in which the proxy names the intended instance. Any other value is removed.
TARGET: Final = TARGET_HEADER.encode()

# The headers that the proxy checks or writes. Some servers merge trailers into the headers.
_NOT_IN_TRAILERS: Final = frozenset((
    TARGET, b"content-type", b"expect", b"location", b"origin", b"sec-fetch-site",
))  # fmt: skip

# The interim status that lets a caller with `Expect: 100-continue` send its body.
_CONTINUE: Final = 100


class CallTunnel(Tunnel):
    """A tunnel from a caller (``client``) to an instance (``server``), which ends an attempt.

    The attempt has failed if the server resets the tunnel while the client still sends.
    """

    def __init__(self, client: TunnelEnd, server: TunnelEnd, open_body: OpenBody) -> None:
        super().__init__(client, server)
        self.open_body = open_body

    def reset(self, _why: str, /) -> None:
        """Reset both connections, which does not count against the instance."""
        self.open_body.close()
        self._client.reset_now()
        self._server.reset_now()

    def observe(self, client: TunnelEnd, server: TunnelEnd, /) -> None:
        if client.is_lost or server.is_lost:
            has_failed = server.is_broken and not client.has_eof
            self.open_body.end_with(RESET if has_failed else "")


class WebSocketTunnel(CallTunnel):
    """A tunnel whose first close frame decides the outcome."""

    def __init__(self, client: TunnelEnd, server: TunnelEnd, open_body: OpenBody) -> None:
        super().__init__(client, server, open_body)
        self._websocket = OpenWebSocket(open_body)

    def observe(self, client: TunnelEnd, server: TunnelEnd, /) -> None:
        websocket = self._websocket
        if client.input:
            websocket.note_sent(client.input)
        if server.input:
            websocket.note_received(server.input)
        if client.has_eof or client.is_lost:
            websocket.note_closed()
        elif server.has_eof or server.is_lost:
            websocket.note_lost()


def _with_safe_trailers[H: Head](part: Part[H]) -> Part[H]:
    """Return a part without the trailers that could override a header of the proxy."""
    for name, _ in part.trailers:
        if name.lower() in _NOT_IN_TRAILERS:
            trailers = without(part.trailers, _NOT_IN_TRAILERS)
            return Part(part.head, part.data, is_last=True, trailers=trailers)
    return part


class Handler(Protocol):
    """Chooses the instances for the requests of a caller."""

    def start(self, forwarder: Forwarder) -> None:
        """Start the call for a request, which must end with ``respond`` or ``refuse``."""

    def warn(self, error: ProxyError) -> None:
        """Log an error that a caller gets instead of a response."""


class Call(Protocol):
    """The attempts of one request."""

    def on_result(self, attempt: Attempt) -> None:
        """Handle an attempt that has failed, or accept or abort one that has a response."""

    def cancel(self) -> None:
        """End the call, because the caller no longer waits for it."""


class Forwarder:
    """Receives a caller's request, and sends it to the attached attempt.

    An attempt stays attached to the request for as long as its stream to the instance is open.
    ``send`` attaches it, and ``detach`` is due when both messages are complete, or when the stream
    fails, is aborted or becomes a tunnel. While no attempt is attached, the request is only
    buffered.
    """

    request: Request
    # Logs an error and removes its details, or None if the caller may see them.
    mask: Callable[[ProxyError], ProxyError] | None = None

    # The largest body that is kept for a retry. A gRPC call raises this limit.
    kept_bytes_max = RETRY_BYTES_MAX

    def __init__(self, caller: ServerStream, handler: Handler) -> None:
        self.caller = caller
        self._handler = handler
        self.call: Call | None = None  # The call, or None once it has ended.

        # The attached attempt, or None if there is none at the moment.
        self.attached: Attempt | None = None

        self.size = 0  # The number of bytes of the request's body that have arrived.

        self.has_whole_upload = False
        self.is_half_closed = False  # Whether the caller has closed its sending side.

        # Whether the caller waits for the status 100 before it sends its body.
        self.awaits_continue = False

        # The body so far. It is discarded once an attempt sends more than `kept_bytes_max`.
        self._body: list[bytes] = []
        self._trailers: Sequence[Header] = ()

        self._task: asyncio.Task[None] | None = None
        self._has_response = False
        self._has_sent_continue = False

    # The events of the caller's stream

    def on_part(self, part: Part[Request]) -> None:
        """Keep a part of the request, and pass it on. The part with the head starts the call."""
        request = part.head
        if request is not None:
            self.request = request
            self.awaits_continue = b"expect" in request.by_name
            if TARGET in request.by_name:
                request.remove((TARGET,))

        if part.trailers:
            part = _with_safe_trailers(part)
            self._trailers = part.trailers
        self.has_whole_upload = part.is_last
        if part.data:
            self._body.append(part.data)
            self.size += len(part.data)
            self.awaits_continue = False

        if self.attached is not None:
            self._upload(self.attached, part)
            return

        if not part.is_last:
            self.regulate_upload()
        if request is not None:
            try:
                self._handler.start(self)
            except Exception:
                self.abort()
                raise

    def on_error(self, error: StreamError) -> None:
        self._cancel()
        if error.kind == "invalid" and not self._has_response:
            self._send_error(bad_request(error.detail), None)

    def on_writable(self) -> None:
        if self.attached is not None:
            self.attached.regulate_download()

    def on_half_close(self) -> None:
        self.is_half_closed = True
        if self.attached is not None:
            self.attached.instance.half_close()

    # The upload

    @property
    def is_replayable(self) -> bool:
        return self.size <= self.kept_bytes_max

    @property
    def body(self) -> bytes:
        return b"".join(self._body)

    def send(self, attempt: Attempt) -> None:
        """Start an attempt with all of the request that has arrived."""
        instance = attempt.instance
        self.attached = attempt
        instance.receiver = attempt

        body = b"".join(self._body)
        self._upload(attempt, Part(self.request, body, self.has_whole_upload, self._trailers))
        if self.is_half_closed:
            instance.half_close()

    def detach(self) -> None:
        """Stop passing the request to the attached attempt, because its stream has ended."""
        self.attached = None

    def _upload(self, attempt: Attempt, part: Part[Request]) -> None:
        if self.size > self.kept_bytes_max:
            self._body.clear()
        attempt.sent_s = monotonic()
        attempt.instance.send(part)
        if not part.is_last:
            self.regulate_upload()
        elif attempt.has_whole_response:  # Both messages have now ended.
            self.detach()

    def regulate_upload(self) -> None:
        """Read the request only as fast as the instance does, or until the buffer is full."""
        if self.attached is None:
            self.caller.set_reading(self.size <= self.kept_bytes_max)
        else:
            self.caller.set_reading(not self.attached.instance.is_full)

    # The response to the caller

    def send_interim(self, part: Part[Response], status: int) -> None:
        """Pass on an interim response. Only the first attempt's status 100 reaches the caller."""
        if status != _CONTINUE or not self._has_sent_continue:
            self.caller.send(part)
        if status == _CONTINUE:
            self._has_sent_continue = True
            self.awaits_continue = False

    def respond(self, attempt: Attempt) -> None:
        """End the call with the response of one of its attempts."""
        self.call = None
        self._has_response = True
        is_detached = self.attached is not attempt  # For example, it is an earlier attempt.
        attempt.deliver()
        if is_detached and not self.has_whole_upload:
            self.caller.abort()  # The rest of the request has no destination.

    def refuse(self, error: ProxyError) -> None:
        """End the call with the proxy's own response."""
        self._send_error(error, self.request)

    def shown(self, error: ProxyError) -> ProxyError:
        """Return an error as this caller may see it."""
        return error if self.mask is None else self.mask(error)

    def let_caller_repeat(self) -> bool:
        """Refuse the stream, which tells the caller that it can safely send the request again.

        Return False if that is impossible, as it is with HTTP/1.1.
        """
        is_refused = self.caller.refuse()
        if is_refused:
            self.call = None
        return is_refused

    def _send_error(self, error: ProxyError, request: Request | None) -> None:
        self.call = None
        if self.mask is None:
            self._handler.warn(error)
        self.caller.send(response_of(self.shown(error), request))
        self.caller.abort()  # The rest of the request has no destination.

    # Waiting and canceling

    def run_task(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a step of the call that has to wait. It is canceled if the caller leaves."""
        self._task = asyncio.create_task(work)
        self._task.add_done_callback(self._after_task)

    def _after_task(self, task: asyncio.Task[None]) -> None:
        if self._task is task:
            self._task = None
        if not task.cancelled() and (error := task.exception()) is not None:
            self.abort()
            raise error

    def abort(self) -> None:
        """End the call and both streams, so that a fault of the proxy leaves no caller waiting."""
        self.caller.abort()
        self._cancel()

    def _cancel(self) -> None:
        call = self.call
        self.call = None
        if self._task is not None:
            self._task.cancel()
        if self.attached is not None:
            self.attached.abort()
        if call is not None:
            call.cancel()


class Attempt:
    """Receives an instance's response, and passes it to the caller if the call accepts it.

    If the call accepts a response that is still in progress, it sets ``open_body``. The attempt
    then reports its outcome to the balancer through that object, depending on how it ends:

    - The response is complete: ``report_complete``.
    - The instance's stream fails (``on_error``) or the caller leaves (``abort``):
      ``report_early_end`` decides whose fault that is.
    - The proxy moves the caller away from the instance (``reset``): The instance is not blamed.

    Before the response begins, the call itself reports the outcome, as after ``time_out``.
    """

    # The part with the head of the response, which is held until the call accepts it.
    _head_part: Part[Response]

    # The tunnel that has taken over both connections after an upgrade.
    tunnel: CallTunnel | None = None

    def __init__(self, forwarder: Forwarder, instance: ClientStream) -> None:
        self.forwarder = forwarder
        self.instance = instance

        # The head of the final response, once it has arrived.
        self.response: Response | None = None

        self.status = 0  # The HTTP status of the final response, or 0 until it has arrived.
        self.error: StreamError | None = None  # The reason why the stream has failed.

        # Takes the outcome of an accepted response that is still in progress.
        self.open_body: OpenBody | None = None

        self.sent_s = 0.0  # When the latest part of the request was sent.
        self._received_s = 0.0  # When the latest part of an unfinished response arrived.
        self.has_whole_response = False
        self._had_slow_caller = False

    @property
    def headers(self) -> dict[str, str]:
        index = self.response.by_name if self.response else {}
        return {name.decode(): value.decode("latin-1") for name, value in index.items()}

    @property
    def upload(self) -> Upload:
        if self.forwarder.has_whole_upload:
            return "complete"
        is_held_up = self.forwarder.awaits_continue or self.instance.is_full
        return "waits_for_instance" if is_held_up else "waits_for_caller"

    def describe_ending(self, by: Side) -> Ending:
        return Ending(
            by,
            has_response=self.response is not None,
            upload=self.upload,
            upload_idle_s=monotonic() - self.sent_s,
            is_half_closed=self.forwarder.is_half_closed,
            had_slow_caller=self._had_slow_caller,
            may_pause=bool(self.response and is_event_stream(self.response.content_type)),
            is_malformed=self.error is not None and self.error.kind == "invalid",
        )

    # The download

    def on_part(self, part: Part[Response]) -> None:
        """Hold the part with the head until the call accepts it, and pass later parts on."""
        forwarder = self.forwarder
        response = part.head
        if response is not None:
            if TARGET in response.by_name:
                response.remove((TARGET,))
            if response.status < 200 and response.is_interim:
                forwarder.send_interim(part, response.status)
                self.regulate_download()
                return
            self.response = response
            self.status = response.status

        if part.is_last:
            self.has_whole_response = True
            if forwarder.has_whole_upload:  # Both messages have now ended.
                forwarder.attached = None  # This inlines ``detach``, which is faster.
            if part.trailers:
                part = _with_safe_trailers(part)
        else:
            self._received_s = monotonic()

        if response is None:
            self._download(part)
        else:
            self._head_part = part
            self._notify_call()

    def _notify_call(self) -> None:
        """Tell the call that the attempt has a response, or has ended without one."""
        forwarder = self.forwarder
        assert forwarder.call is not None
        try:
            forwarder.call.on_result(self)
        except Exception:
            forwarder.abort()
            raise

    def deliver(self) -> None:
        """Send the response to the caller, and the rest of it as it arrives."""
        response = self.response
        assert response is not None
        if response.upgrade:
            self._switch_protocols(response)
        else:
            # A caller that gets a final response instead of the status 100 may send no body.
            response.ends_upload |= self.forwarder.awaits_continue
            self._download(self._head_part)

    def _download(self, part: Part[Response]) -> None:
        caller = self.forwarder.caller
        caller.send(part)
        if not part.is_last:
            self._had_slow_caller |= caller.is_full
            self.regulate_download()
        elif self.open_body is not None:
            self.report_complete(self.open_body)

    def report_complete(self, body: OpenBody) -> None:
        """Report the outcome of a response whose last part has been sent to the caller."""
        if self._had_slow_caller:
            body.close()  # The caller has caused delays, so only the wait for the head is timed.
        else:
            body.complete()  # The whole duration counts as the instance's latency.

    def regulate_download(self) -> None:
        """Read the response only as fast as the caller does."""
        self.instance.set_reading(not self.forwarder.caller.is_full)

    def on_writable(self) -> None:
        self.forwarder.regulate_upload()

    def on_half_close(self) -> None:
        """Do nothing, because an instance that closes ends its stream."""

    def _switch_protocols(self, response: Response) -> None:
        caller = self.forwarder.caller
        self.forwarder.detach()
        assert self.open_body is not None
        caller.send(Part(response))

        instance = self.instance.take_over()
        # The bytes that arrived together with the head belong to the new protocol.
        instance.input = self._head_part.data + instance.input

        is_websocket = response.upgrade.lower() == b"websocket"
        tunnel_class = WebSocketTunnel if is_websocket else CallTunnel
        self.tunnel = tunnel_class(caller.take_over(), instance, self.open_body)
        self.tunnel.start()

    # Ending early

    def on_error(self, error: StreamError) -> None:
        self.error = error
        self.forwarder.detach()
        if self.response is None:
            self._notify_call()
        else:
            self.report_early_end(by="instance")
            self.break_off(error)

    def break_off(self, _error: StreamError, /) -> None:
        """Show the caller that the instance's stream has failed after its response began.

        The subclass for gRPC overrides this method, and also tells the caller the error.
        """
        self.forwarder.caller.abort()

    def reset(self, why: str, /) -> None:
        """End a response that is still open, which does not count against the instance."""
        if self.open_body is not None and self.forwarder.attached is self:
            self.open_body.close()
            self.abort()
            self.break_off(StreamError("withdrawn", why))

    def time_out(self) -> None:
        """Fail an attempt whose response has not begun in time."""
        self.abort()
        self._notify_call()

    def abort(self) -> None:
        """Close the stream to the instance, because its response is no longer wanted."""
        if self.forwarder.attached is self:
            self.forwarder.detach()
            self.report_early_end(by="caller")
            self.instance.abort()

    def report_early_end(self, by: Side) -> None:
        """Report the outcome of an unfinished response. ``by`` is the side that has ended it."""
        body = self.open_body
        if body is None:
            return

        cause = cause_of(self.describe_ending(by))
        if cause == "wait":  # The caller has stopped waiting. A long silence counts as a stall.
            silent_s = monotonic() - self._received_s
            body.abandon(silent_s)
        elif cause == "deadline":  # Only the attempt's duration counts against the instance.
            body.expire()
        elif cause == "instance":  # The attempt counts as a failure.
            body.end_with(RESET)
        else:  # The caller is the cause, so nothing counts against the instance.
            body.close()
