"""Load-balancing code that the urllib3 and requests integrations share."""

from collections.abc import Mapping
from math import inf
from types import NoneType
from typing import Any, Final, TypeVar

from urllib3 import Timeout, exceptions
from urllib3.connection import HTTPConnection

from waypost._balance import Outcome, TrackedEndpoint
from waypost._calls.balancer import CallRouter
from waypost._calls.call import shorter
from waypost._calls.open_body import OpenBody
from waypost._calls.request import CallRequest, HeaderItems, bytes_of
from waypost._calls.route import Route
from waypost._calls.sync_call import SyncCall
from waypost._protocol.call_target import target_of
from waypost._protocol.http_methods import SAFE_METHODS
from waypost.integrations.urllib3 import _body
from waypost.integrations.urllib3._connections import attempt, is_unsent, mark_unsent

_WHOLE_BODIES: Final = (bytes, str, NoneType)
_R = TypeVar("_R")


class Urllib3Call(SyncCall[_R]):
    def __init__(
        self,
        router: CallRouter,
        route: Route,
        method: str,
        target: str,
        headers: Mapping[str, Any],
        body: object,
    ) -> None:
        # A generator or file body can only be read once, so a retry would silently send an empty
        # body.
        is_whole = isinstance(body, _WHOLE_BODIES)
        is_idempotent = is_whole and router.may_repeat(method, target, headers)
        self._parts = method, target, headers, body
        super().__init__(router, route, is_idempotent, method in SAFE_METHODS)

    def headers(self) -> HeaderItems:
        return self._parts[2].items()

    def describe(self, headers: dict[str, str]) -> CallRequest:
        method, target, _, body = self._parts
        path, _, query = target.partition("?")
        return CallRequest(method, path, query, headers, bytes_of(body))

    def raw(self, response: _R) -> Any:
        """Return the urllib3 response behind the library's response."""
        return response

    def cause(self, error: Exception) -> Exception:
        """Return the urllib3 error behind the library's exception."""
        return (error.reason or error) if isinstance(error, exceptions.MaxRetryError) else error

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

    def can_resend(self) -> bool:
        return isinstance(self._parts[3], _WHOLE_BODIES)

    def unreachable(self, why: str) -> Exception:
        """Build urllib3's error for a call that reached no instance."""
        error = exceptions.NewConnectionError(HTTPConnection(self.route.service.name), why)
        mark_unsent(error, id(self))
        return error

    def has_open_body(self, response: _R) -> bool:
        return _body.is_open(self.raw(response))

    def follow(self, response: _R, body: OpenBody) -> None:
        _body.follow(self.raw(response), body)

    def prepare(self, endpoint: TrackedEndpoint, given: Any, limit_s: float) -> Any:
        """Pass an attempt's settings to its connection, and return its timeout.

        ``given`` is a number, None, a (connect, read) pair or a ``Timeout``.
        """
        instance = endpoint.record.instance
        target = target_of(instance.service, instance.host, instance.port)
        attempt.set((id(self), self.connect_s, target, endpoint if self.checks_age else None))
        if limit_s == inf:
            return given
        total = None
        if isinstance(given, Timeout):
            total, given = given.total, given.clone()
            given.total = None
            given = Timeout.resolve_default_timeout(given.connect_timeout), given.read_timeout
        connect, read = given if hasattr(given, "__len__") else (given, given)
        return Timeout(total, shorter(connect, limit_s), shorter(read, limit_s))
