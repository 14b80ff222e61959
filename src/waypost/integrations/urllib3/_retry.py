"""Applies the user's own urllib3 ``Retry`` to a call by name, for urllib3 and requests.

The ``Retry`` treats a whole balanced call as one request. Only the result of that call is passed to
``Retry.increment``, so statuses, methods, backoff and errors mean the same as in a call by address.
"""

from collections.abc import Callable
from typing import Any, TypeVar

from urllib3 import HTTPConnectionPool, Retry, exceptions
from urllib3.util.request import set_file_position

from waypost._balance.outcome import Outcome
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
