"""Load-balancing code that the urllib3 and requests integrations share."""

from collections.abc import Mapping
from math import inf
from types import NoneType
from typing import Any, Final, TypeVar

from urllib3 import Timeout, exceptions
from urllib3.connection import HTTPConnection

from waypost._balance.endpoint import TrackedEndpoint
from waypost._balance.outcome import Outcome
from waypost._calls.balancer import CallRouter
from waypost._calls.call import SyncCall, shorter, timeout_of_call
from waypost._calls.open_body import OpenBody
from waypost._calls.request import HeaderItems, bytes_of
from waypost._calls.route import Route
from waypost._protocol.calls.call_target import target_of
from waypost.integrations.urllib3 import _body
from waypost.integrations.urllib3._attempt import Attempt, current_attempt, is_unsent, mark_unsent

_WHOLE_BODIES: Final = (bytes, str, NoneType)
"""The types of request bodies that can be sent again, unlike a file or a generator."""
_R = TypeVar("_R")


class Urllib3Call(SyncCall[_R]):
    """One balanced call through urllib3 or requests. ``_R`` is the library's response type.

    ``SyncCall`` runs the attempts, and uses the methods here to inspect the request and its errors.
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

    def raw(self, response: _R) -> Any:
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
        if is_unsent(error, id(self)):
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

    def has_open_body(self, response: _R) -> bool:
        return _body.is_open(self.raw(response))

    def follow(self, response: _R, body: OpenBody) -> None:
        _body.follow(self.raw(response), body)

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
