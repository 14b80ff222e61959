"""Applies the user's own urllib3 ``Retry`` to a call by name, for urllib3 and requests.

The ``Retry`` treats a whole balanced call as one request. Only the result of that call is passed to
``Retry.increment``, so statuses, methods, backoff and errors mean the same as in a call by address.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from urllib3 import HTTPConnectionPool, Retry, exceptions
from urllib3.util.request import set_file_position

from waypost.integrations.urllib3._call import Urllib3Call

_R = TypeVar("_R")


def run_with_retry(
    new_call: Callable[[], Urllib3Call[_R]], retries: Retry, method: str, url: str, body: Any
) -> _R:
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

    # Check for safety here, because urllib3 repeats any method after a TLS error, even if the
    # request was sent.
    is_allowed = not retries.allowed_methods or method.upper() in retries.allowed_methods
    is_safe = outcome == "failed_before_sending" or (is_allowed and _can_resend(body))
    # ``Retry(False)`` never repeats. Keep it, because it raises the cause, not ``MaxRetryError``.
    is_disabled = retries.total is False
    # The default repeats a failed request without a pause, which the balancer has done already.
    is_default = retries is Retry.DEFAULT
    if is_default or not (is_safe or is_disabled):
        retries = retries.new(total=0)  # ``increment`` then raises instead of allowing a retry.

    cause = call.cause(error)
    try:
        with suppress(type(cause)):  # ``increment`` raises the cause if it must not be retried.
            return retries.increment(method, url, error=cause, _pool=_pool_of(call))
    except exceptions.MaxRetryError as exhausted:
        final = call.exhausted(exhausted, error)
        for note in getattr(error, "__notes__", ()):
            final.add_note(note)
        raise final from cause
    raise error  # The cause was suppressed above. Raise the library's own exception instead.


def _can_resend(body: object) -> bool:
    """Return False for a body that would be empty the second time, such as a generator."""
    if hasattr(body, "seek"):
        return True
    is_consumed = hasattr(body, "__next__") or hasattr(body, "read")
    return not is_consumed


def _pool_of(call: Urllib3Call[Any]) -> HTTPConnectionPool:
    """Return a pool without connections, through which ``MaxRetryError`` names the service."""
    return HTTPConnectionPool(call.route.service.name)
