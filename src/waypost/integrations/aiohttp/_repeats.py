"""Keeps aiohttp from repeating a balanced call that has lost its connection.

After a connection error, aiohttp repeats an idempotent request by running the middlewares again. A
balanced call has already made its own retries, so that would exceed ``max_attempts``, or send a
used-up generator as an empty body. The middleware therefore remembers the error with
``prevent_repeat``, and ``raise_if_repeat`` raises it again when the repetition arrives.

A repetition is a new request object. It is recognized by its ``call_identity``, an object that
aiohttp shares among all requests of one call such as ``session.get``.
"""

from contextvars import ContextVar
from typing import Final, NamedTuple

from aiohttp import ClientConnectionError, ClientRequest

from waypost.integrations.aiohttp._internals import call_identity


class Failure(NamedTuple):
    request: ClientRequest
    error: Exception


last_failure: Final = ContextVar[Failure | None]("failed", default=None)
"""The task's last request and its connection error, until the task's next request to a service."""


def prevent_repeat(request: ClientRequest, error: Exception) -> None:
    """Remember a request's connection error, which the caller must then raise."""
    if call_identity(request) is None:
        # A repetition could not be recognized. Prevent it by raising the base class of the
        # connection errors, after which aiohttp does not repeat a request.
        raise ClientConnectionError(str(error)) from error
    last_failure.set(Failure(request, error))


def raise_if_repeat(request: ClientRequest, failure: Failure) -> None:
    """Forget the last failure, and raise its error if ``request`` is aiohttp's repetition."""
    last_failure.set(None)
    is_new_object = request is not failure.request
    if is_new_object and call_identity(request) is call_identity(failure.request):
        raise failure.error
