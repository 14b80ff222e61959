"""One balanced call through urllib3 or requests, and the user's own ``Retry`` around it.

The ``Retry`` treats a whole balanced call as one request. Only the result of that call is passed to
``Retry.increment``, so statuses, methods, backoff and errors mean the same as in a call by address.

urllib3 stands between a call and its connection, and passes on no extra arguments. The call
therefore puts the settings of each attempt into ``current_attempt``, where the connection reads
them. In the other direction, the connection marks the errors after which nothing was sent.
"""

from collections.abc import Callable, Generator, Mapping
from contextvars import ContextVar
from math import inf
from threading import get_ident
from types import NoneType
from typing import Any, Final

import msgspec
from urllib3 import HTTPConnectionPool, HTTPResponse, Retry, Timeout, exceptions
from urllib3.connection import HTTPConnection
from urllib3.util.request import set_file_position

from waypost._base.protocol.calls.call_target import target_of
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.outcome import Outcome
from waypost._client.calls.call import SyncCall, shorter, timeout_of_call
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.request import HeaderItems, bytes_of
from waypost._client.calls.route import Route
from waypost._client.calls.router import CallRouter

# The types of request bodies that can be sent again, unlike a file or a generator.
_WHOLE_BODIES: Final = (bytes, str, NoneType)


class Attempt(msgspec.Struct, frozen=True):
    """The settings for sending a request to one instance."""

    call_id: int = 0  # Identifies the call in `mark_unsent` and `_is_unsent`.
    # The time limit for opening the connection. urllib3's connect timeout cannot carry this short
    # limit, because urllib3 also applies that timeout while it sends the request body.
    connect_s: float = inf
    target: str = ""  # The header value that tells the server which instance the request is for.
    # The instance that is being called if the call avoids long-idle connections, or else None.
    endpoint_for_age_check: TrackedEndpoint | None = None

    # Whether the attempt has its own time limit, which ends with the response headers.
    is_limited: bool = False

    # The caller's own read timeout, which applies again after the response headers.
    body_timeout_s: float | None = None


current_attempt: Final = ContextVar("waypost_attempt", default=Attempt())  # noqa: B039 (frozen)
# The attribute of an exception in which `mark_unsent` stores the id of the call.
_UNSENT: Final = "waypost_unsent_by"


def mark_unsent(error: Exception, call_id: int) -> None:
    """Record that no application has seen the request of the call that raised an error."""
    setattr(error, _UNSENT, call_id)


def _is_unsent(error: object, call_id: int) -> bool:
    """Return True if the error occurred while the call was connecting.

    The type of the error does not show this. urllib3 raises the same types for a failed TLS
    handshake as for a failed response, and a request body can raise the error of another call.
    """
    if not isinstance(error, BaseException):
        return False
    if getattr(error, _UNSENT, None) == call_id:
        return True
    return any(_is_unsent(inner, call_id) for inner in (error.__cause__, *error.args))


class _FollowedResponse(HTTPResponse):
    """A response that reports each read, and each way of closing it, to ``open_body``."""

    open_body: OpenBody
    _reading_thread: int | None = None  # The id of the thread that is inside a read, if any.

    def _read_and_report(self, read: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._reading_thread = get_ident()
        try:
            part = self.open_body.read(read, *arguments, **options)
        finally:
            self._reading_thread = None
        if self.isclosed():
            self.open_body.close()
        return part

    def _report_close(self) -> None:
        """Report that the response was closed, unless a read on this thread is closing it.

        urllib3 closes a broken response before it raises the error. Reporting that as an ordinary
        close would hide the failure, which the read itself reports.
        """
        if self._reading_thread != get_ident():
            self.open_body.close()

    def read(self, *arguments: Any, **options: Any) -> Any:
        return self._read_and_report(super().read, *arguments, **options)

    def read1(self, *arguments: Any, **options: Any) -> Any:
        return self._read_and_report(super().read1, *arguments, **options)

    def read_chunked(self, *arguments: Any, **options: Any) -> Generator[bytes]:
        chunks = super().read_chunked(*arguments, **options)
        while (chunk := self._read_and_report(next, chunks, None)) is not None:
            yield chunk

    def release_conn(self) -> None:
        self._report_close()
        super().release_conn()

    def shutdown(self) -> None:
        self._report_close()
        super().shutdown()

    def close(self) -> None:
        self._report_close()
        super().close()


for _method in ("read1", "shutdown"):  # Older versions lack these, and callers test for them.
    if not hasattr(HTTPResponse, _method):
        delattr(_FollowedResponse, _method)


class Urllib3Call[R](SyncCall[R]):
    """One balanced call. ``R`` is the library's response type.

    A subclass implements ``send``. The subclass for requests also overrides ``raw``, ``cause``,
    ``is_seen_by_retry`` and ``exhausted``, because requests wraps urllib3's responses and errors.
    """

    def __init__(
        self,
        router: CallRouter,
        route: Route,
        method: str,
        target: str,
        headers: Mapping[str, Any],
        body: object,
        timeout: Any,
    ) -> None:
        """Start a call. ``timeout`` is a number, None, a (connect, read) pair or a ``Timeout``."""
        self._target = target
        self._headers = headers
        self._body = body
        self._timeout = timeout
        self._total_s, self._callers_connect_s, self.read_timeout_s = _split_timeout(timeout)
        timeout_s = self._total_s or timeout_of_call(self._callers_connect_s, self.read_timeout_s)
        can_resend = isinstance(body, _WHOLE_BODIES)
        super().__init__(router, route, method, can_resend, timeout_s)

    def headers(self) -> HeaderItems:
        return self._headers.items()

    def target(self) -> str:
        return self._target

    def body(self) -> bytes | None:
        return bytes_of(self._body)

    def is_refusal(self, error: Exception) -> bool:
        return super().is_refusal(self.cause(error))

    def raw(self, response: R) -> Any:
        """Return the urllib3 response behind the library's response."""
        return response

    def cause(self, error: Exception) -> Exception:
        """Return the urllib3 error behind the library's exception."""
        if isinstance(error, exceptions.MaxRetryError) and error.reason:
            return error.reason
        return error

    def is_seen_by_retry(self, error: Exception) -> bool:  # noqa: ARG002
        """Return True if the library would pass this error to the user's ``Retry``."""
        return True

    def exhausted(self, error: exceptions.MaxRetryError, last: Exception | None) -> Exception:  # noqa: ARG002
        """Return the library's exception for an exhausted ``Retry``.

        ``last`` is the exception of the last call, or None if that call returned a response.
        """
        return error

    def classify(self, error: Exception) -> Outcome:
        error = self.cause(error)
        if _is_unsent(error, id(self)):
            return "failed_before_sending"
        failures = exceptions.ProtocolError, exceptions.SSLError, exceptions.ReadTimeoutError
        return "failed_after_sending" if isinstance(error, failures) else "client_error"

    def is_timeout(self, error: Exception) -> bool:
        return isinstance(self.cause(error), exceptions.ReadTimeoutError)

    def unreachable(self, why: str) -> Exception:
        """Build urllib3's error for a call that reached no instance."""
        error = exceptions.NewConnectionError(HTTPConnection(self.route.service.name), why)
        mark_unsent(error, id(self))
        return error

    def has_open_body(self, response: R) -> bool:
        raw = self.raw(response)
        return type(raw) is HTTPResponse and not raw.isclosed()

    def follow(self, response: R, body: OpenBody) -> None:
        """Make a response report its reads and its end to ``body``.

        urllib3 has no hook for this. Wrapping the object's methods would create a reference cycle,
        which keeps a dropped response open, so this method changes the object's class instead.
        """
        raw = self.raw(response)
        raw.__class__ = _FollowedResponse
        raw.open_body = body

    def prepare(self, endpoint: TrackedEndpoint) -> Any:
        """Set up the next attempt, and return the ``timeout`` argument for the library.

        urllib3 cannot pass other settings to a connection, so they go into a context variable.
        """
        instance = endpoint.record.instance
        limit_s = self.limit_s  # The time limit of this attempt, or infinity if it has none.
        attempt = Attempt(
            call_id=id(self),
            target=target_of(instance.service, instance.host, instance.port),
            endpoint_for_age_check=endpoint if self.checks_age else None,
            body_timeout_s=self.read_timeout_s or self._total_s,
            is_limited=limit_s < inf,
            connect_s=self.connect_s,
        )
        current_attempt.set(attempt)

        if limit_s == inf:
            return self._timeout
        connect_s = shorter(self._callers_connect_s, limit_s)
        read_s = shorter(self.read_timeout_s, limit_s)
        return Timeout(self._total_s, connect_s, read_s)


def _split_timeout(timeout: Any) -> tuple[float | None, float | None, float | None]:
    """Return the total, connect and read timeout. urllib3 itself rejects an invalid value."""
    if timeout is None or type(timeout) in (int, float):
        return None, timeout, timeout
    if not isinstance(timeout, Timeout):
        connect, read = timeout if hasattr(timeout, "__len__") else (timeout, timeout)
        timeout = Timeout(connect=connect, read=read)

    resolve = Timeout.resolve_default_timeout
    # urllib3 limits each phase to the total, so read the phases from a copy without one.
    phases = timeout.clone()
    phases.total = None
    return resolve(timeout.total), resolve(phases.connect_timeout), phases.read_timeout


def run_with_retry[R](
    new_call: Callable[[], Urllib3Call[R]], retries: Retry, method: str, url: str, body: Any
) -> R:
    """Run balanced calls until ``retries`` accepts the result or is exhausted."""
    position = None
    while True:
        if body is not None:
            # The first call records the position of a file, and later calls rewind to it.
            position = set_file_position(body, position)

        call = new_call()
        try:
            response = call.run()
        except Exception as error:  # noqa: BLE001
            retries = _after_error(call, error, retries, method, url, body)
            retries.sleep()
            continue

        raw = call.raw(response)
        raw.retries = retries
        has_retry_after = raw.status >= 400 and bool(raw.headers.get("Retry-After"))
        if not retries.is_retry(method, raw.status, has_retry_after) or not _can_resend(body):
            return response

        try:
            retries = retries.increment(method, url, response=raw, _pool=_pool_of(call))
        except exceptions.MaxRetryError as exhausted:
            if not retries.raise_on_status:
                return response
            call.discard(response)
            raise call.exhausted(exhausted, None) from exhausted.reason

        call.discard(response)
        retries.sleep(raw)


def _after_error(
    call: Urllib3Call[Any], error: Exception, retries: Retry, method: str, url: str, body: Any
) -> Retry:
    """Return the ``Retry`` for the next call, or raise the error that a call by address would."""
    outcome = call.classify(error)
    if outcome == "client_error" or not call.is_seen_by_retry(error):
        raise error

    if _must_prevent_retry(retries, outcome, method, body):
        retries = retries.new(total=0)  # This exhausts the ``Retry``, so ``increment`` raises.

    # ``error`` is the exception that the caller's library raised, such as one of requests.
    # ``cause`` is the urllib3 exception behind it, which a ``Retry`` understands.
    cause = call.cause(error)
    try:
        return retries.increment(method, url, error=cause, _pool=_pool_of(call))
    except type(cause):
        pass  # The ``Retry`` does not repeat this kind of error, and has raised the cause again.
    except exceptions.MaxRetryError as exhausted:
        final_error = call.exhausted(exhausted, error)
        for note in getattr(error, "__notes__", ()):
            final_error.add_note(note)
        raise final_error from cause
    raise error


def _must_prevent_retry(retries: Retry, outcome: Outcome, method: str, body: Any) -> bool:
    """Return True if ``retries`` might repeat a failed call that should not be repeated."""
    # urllib3's default would only retry at once. The balancer has already made such retries.
    if retries is Retry.DEFAULT:
        return True
    # ``Retry(False)`` never repeats. It must stay as it is, because it raises the error itself,
    # whereas an exhausted ``Retry`` raises ``MaxRetryError``.
    if retries.total is False:
        return False
    if outcome == "failed_before_sending":
        return False

    # The request may have been sent. Check the method here, because urllib3 repeats any method
    # after a TLS error.
    is_method_allowed = not retries.allowed_methods or method.upper() in retries.allowed_methods
    return not is_method_allowed or not _can_resend(body)


def _can_resend(body: object) -> bool:
    """Return False for a body that would be empty the second time, such as a generator."""
    if hasattr(body, "seek"):
        return True
    is_consumed = hasattr(body, "__next__") or hasattr(body, "read")
    return not is_consumed


def _pool_of(call: Urllib3Call[Any]) -> HTTPConnectionPool:
    """Return a pool without connections, through which ``MaxRetryError`` names the service."""
    return HTTPConnectionPool(call.route.service.name)
