"""The methods through which a call inspects a library's request, responses and errors.

``BalancedCall`` inherits from ``CallAdapter``, and its subclass for each library implements them.
"""

import ssl
from abc import ABC, abstractmethod
from collections.abc import Callable
from math import inf
from typing import Any, Final

from waypost._base.protocol.calls.call_settings import CALLER_KEY
from waypost._base.protocol.reports.routes import GRPC
from waypost._base.protocol.reports.statuses import CONNECT, RESET, TIMEOUT
from waypost._base.protocol.reports.tally import PagePart
from waypost._client.balance.affinity import AffinityKey
from waypost._client.balance.outcome import Outcome
from waypost._client.balance.retries import UNSENT_KINDS, FailureKind
from waypost._client.calls.open_body import OpenBody
from waypost._client.calls.request import (
    CallRequest,
    HeaderItems,
    KeyFunction,
    key_in,
    text_of,
    values_in,
)
from waypost._client.calls.settings import EffectiveSettings
from waypost._client.consumer.service import caller_key

# The part of a timeout after which a library may report it. Some timers fire slightly early.
TIMER_ACCURACY: Final = 0.95


def is_refused_certificate(error: BaseException) -> bool:
    """Return True if an error, or any error that it wraps, is a TLS error about a certificate."""
    return _has_cause(error, _is_certificate_error)


def _is_certificate_error(error: BaseException) -> bool:
    reason = str(getattr(error, "reason", "")) if isinstance(error, ssl.SSLError) else ""
    return "CERTIFICATE" in reason or "UNKNOWN_CA" in reason


def _has_cause(error: object, matches: Callable[[BaseException], bool], depth: int = 8) -> bool:
    """Search the errors that a library has wrapped. ``depth`` ends a cycle of causes."""
    if not (depth and isinstance(error, BaseException)):
        return False
    inner = error.__cause__, *error.args, *getattr(error, "exceptions", ())
    return matches(error) or any(_has_cause(cause, matches, depth - 1) for cause in inner)


class CallAdapter[R](ABC):
    method: str

    # The call's settings. `BalancedCall` assigns this attribute and `method`.
    settings: EffectiveSettings

    # The defaults for the attributes that a subclass may override

    # The response's attribute with the HTTP status. Without one, every response is a success.
    status_field = ""

    # Whether the caller requires TLS, even from instances that do not declare it.
    needs_tls = False

    is_grpc = False

    # Whether the duration of an attempt is a latency, which is not true of a gRPC stream.
    is_timed = True

    # The caller's own timeout for one read, which can be shorter than that of the call.
    read_timeout_s: float | None = None

    # The affinity key. Calls with the same key go to the same instance.
    key: AffinityKey | None = None

    # The web page that the next attempt loads a file for, or None for an ordinary call. Only the
    # proxy sets this, so that a rollout can count failed page loads instead of requests.
    page_part: PagePart | None = None

    # The request

    @abstractmethod
    def headers(self) -> HeaderItems:
        """Return the request's headers or metadata."""

    @abstractmethod
    def target(self) -> str:
        """Return the request's path and query, as they are sent."""

    def method_and_target(self) -> tuple[str, str]:
        """Return the method and the target by which reports and the access log show the call."""
        method = GRPC if self.is_grpc else self.method
        return method, self.target()

    def body(self) -> Any:
        return None

    def may_repeat(self) -> bool:
        """Return True if the request is idempotent, although its method is not."""
        if values_in(self.headers(), "idempotency-key"):
            return True

        globs = self.settings.idempotent
        if globs is None:
            return False
        path = self.target().partition("?")[0] or "/"
        return globs.match(f"{self.method} {path}") is not None

    def affinity_key(self, setting: str | KeyFunction) -> AffinityKey | None:
        """Return the request's affinity key. ``setting`` is the value of the setting ``key``."""
        if isinstance(setting, str):
            return caller_key() if setting == CALLER_KEY else key_in(self.headers(), setting)
        headers = {text_of(name).lower(): text_of(value) for name, value in self.headers()}
        path, _, query = self.target().partition("?")
        return setting(CallRequest(self.method, path, query, headers, self.body()))

    # The responses

    def has_open_body(self, _response: R, /) -> bool:
        """Return True if a part of the response body has yet to be received."""
        return False

    def follow(self, response: R, body: OpenBody, /) -> None:
        """Make a response with an open body report its reads and its end to ``body``."""
        raise NotImplementedError

    # The errors

    @abstractmethod
    def classify(self, error: Exception) -> Outcome: ...

    @abstractmethod
    def is_timeout(self, error: Exception) -> bool:
        """Return True if the request was sent, and the instance did not respond in time."""

    def is_refusal(self, error: Exception) -> bool:
        """Return True if an attempt was not sent because its connection was refused."""
        return _has_cause(error, lambda cause: isinstance(cause, ConnectionRefusedError))

    def is_pool_full(self, _error: Exception, /) -> bool:
        """Return True if an attempt has failed while it waited for a free connection."""
        return False

    def is_response(self, _error: Exception, /) -> bool:
        """Return True if the exception carries the instance's response, as gRPC's errors do."""
        return False

    def retry_at_s(self, _error: Exception, /) -> float | None:
        """Return the time from which an exception's response invites a retry, if it states one."""
        return None

    def name_of(self, error: BaseException) -> str:
        """Return the name under which reports show an exception.

        For an exception that is a response, a subclass returns the response's status instead, such
        as "RESOURCE_EXHAUSTED".
        """
        return type(error).__name__

    @abstractmethod
    def no_instance(self, why: str) -> Exception:
        """Build the client library's exception for a call that reached no instance."""

    def kind_of(self, error: Exception, outcome: Outcome, elapsed_s: float) -> FailureKind:
        """Return the kind of failure that an exception is for the retry rule."""
        if outcome == "failed_before_sending":
            return "refused" if self.is_refusal(error) else "unsent"
        if self.is_timeout(error):
            return "attempt_timeout" if self._is_attempt_timeout(elapsed_s) else "timeout"
        return "status" if self.is_response(error) else "reset"

    def _is_attempt_timeout(self, elapsed_s: float) -> bool:
        """Return True if ``attempt_timeout`` has expired, and the caller's read timeout has not.

        Libraries raise the same error for both timeouts, so only the elapsed time shows the cause.
        """
        longest_expired_timeout_s = elapsed_s / TIMER_ACCURACY
        has_attempt_expired = self.settings.attempt_timeout_s <= longest_expired_timeout_s
        has_read_expired = (self.read_timeout_s or inf) <= longest_expired_timeout_s
        return has_attempt_expired and not has_read_expired

    def status_of_failure(self, error: Exception, kind: FailureKind, error_name: str) -> str:
        """Return the status under which the traffic report counts an exception."""
        if kind in UNSENT_KINDS:
            return CONNECT
        if self.is_response(error):
            return error_name
        return RESET if kind == "reset" else TIMEOUT
