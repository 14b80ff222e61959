"""The attempts of a ``GrpcCall``, which read the gRPC status of their responses.

A gRPC response has the HTTP status 200 even if the call fails. The real outcome is a gRPC status in
the head or in the trailers. The protocols gRPC-Web and Connect can put it at the end of the body.
"""

from math import inf
from time import monotonic
from typing import Final

from waypost._balance.outcome import Outcome
from waypost._calls.grpc_status import PUSHBACK, outcome_of_grpc_status
from waypost._calls.open_body import OpenBody
from waypost._net.http import connect, grpc
from waypost._net.http.stream import Part, Response, StreamError, index_of
from waypost._proxy.blame import Ending, Side
from waypost._proxy.errors import ProxyError, stream_error
from waypost._proxy.forward import Attempt

_NO_STATUS: Final = grpc.Status("INTERNAL")
"""The status that a gRPC client reports for a response that has none."""


class GrpcAttempt(Attempt):
    """An attempt that reads the gRPC status of its response.

    Attributes:
        grpc_status: The status of a complete response. It is None if the response has an HTTP
            error instead, or if gRPC-Web has compressed it.
        expires_s: The time from which the caller's deadline may have expired.
    """

    grpc_status: grpc.Status | None = None
    expires_s = inf
    _has_message = False

    def on_part(self, part: Part[Response]) -> None:
        if part.data:
            self._has_message = True
        if grpc.OK_TRAILER in part.trailers:
            self.grpc_status = grpc.OK
        elif part.is_last:
            response = part.head or self.response
            if response:
                self.grpc_status = self.status_of(response, part)
        super().on_part(part)

    def status_of(self, response: Response, last: Part[Response]) -> grpc.Status | None:
        """Return the status in the trailers or in the head. See ``grpc_status`` for None."""
        status = grpc.status_in(index_of(last.trailers)) or grpc.status_in(response.by_name)
        if status is None and response.status == 200:
            return _NO_STATUS
        return status

    @property
    def has_expired(self) -> bool:
        return monotonic() >= self.expires_s

    def describe_ending(self, by: Side) -> Ending:
        """Add the facts about gRPC, from which the proxy decides who is to blame for an ending."""
        ending = super().describe_ending(by)
        # Any response may be a stream, so a pause in it does not show that the instance is stuck.
        return ending._replace(
            may_pause=True, has_expired=self.has_expired, has_message=self._has_message
        )

    def report_complete(self, body: OpenBody) -> None:
        """Report the outcome of a complete response, which its gRPC status decides."""
        status = self.grpc_status
        if status is None or status is grpc.OK:
            super().report_complete(body)
        elif self.has_expired:
            # The instance has cut the call short because of the deadline, whatever the status says.
            self.report_early_end(by="instance")
        else:
            body.end_with(status.code, outcome_of(status))

    def break_off(self, error: StreamError) -> None:
        """End a broken response with a status in its trailers, if it can have trailers."""
        response = self.response
        assert response is not None
        can_have_trailers = not (grpc.is_web(response) or b"content-length" in response.by_name)
        if can_have_trailers and grpc.is_grpc(response) and not self.has_whole_response:
            why = deadline_error() if self.has_expired else stream_error(error)
            trailers = self.forwarder.shown(why).grpc_status
            self.forwarder.caller.send(Part(is_last=True, trailers=trailers))
        super().break_off(error)


class WebAttempt(GrpcAttempt):
    """Also finds a status at the end of the body, where gRPC-Web and Connect put it."""

    _last_frame: grpc.LastFrame | None = None
    """The reader of the frame that has the status, or None if the response has no such frame."""

    def on_part(self, part: Part[Response]) -> None:
        if part.head is not None and grpc.is_web(part.head):
            self._last_frame = grpc.LastFrame(part.head, grpc.TRAILERS_FLAG)
        elif part.head is not None and connect.is_stream(part.head):
            self._last_frame = grpc.LastFrame(part.head, connect.END_FLAG)
        if self._last_frame is not None:
            self._last_frame.read(part.data)
        super().on_part(part)

    def status_of(self, response: Response, last: Part[Response]) -> grpc.Status | None:
        if self._last_frame is None:
            return super().status_of(response, last)
        if connect.is_stream(response):
            return connect.status_in(self._last_frame.content)
        status = grpc.status_in_web_trailers(self._last_frame.content)
        return status or grpc.status_in(response.by_name)


def pushback_of(status: grpc.Status) -> str | None:
    """Return the trailer with which a server delays or forbids a retry, if it has sent one."""
    value = status.trailers.get(PUSHBACK.encode())
    return None if value is None else value.decode("latin-1")


def outcome_of(status: grpc.Status) -> Outcome:
    return outcome_of_grpc_status(status.code, status.message, pushback_of(status))


def deadline_error() -> ProxyError:
    return ProxyError(
        "http_response_timeout",
        "The call's deadline expired. Check the instance's load, or raise the caller's timeout.",
    )
