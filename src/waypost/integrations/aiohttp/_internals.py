"""All uses of the private attributes of aiohttp."""

from contextlib import AbstractContextManager
from typing import Any

import aiohttp

from waypost.integrations._library_changes import warn_of_missing


def call_identity(request: Any) -> object | None:
    """Return an object that only a request and aiohttp's repeats of it share, or None."""
    try:
        timer: object = request._timer
    except AttributeError:
        warn_of_missing(
            aiohttp,
            "ClientRequest._timer",
            "a call that loses its connection may raise ClientConnectionError instead of a "
            "subclass",
        )
        return None
    return timer


def total_timeout(response: Any) -> AbstractContextManager[object] | None:
    """Return a context manager that enforces the total timeout of a response's call, or None."""
    try:
        timer: AbstractContextManager[object] = response._timer
    except AttributeError:
        warn_of_missing(aiohttp, "ClientResponse._timer", "truncated responses are not retried")
        return None
    return timer
