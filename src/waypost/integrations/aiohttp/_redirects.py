"""Remembers the redirects of hosts that are not services, which a middleware cannot look up."""

from asyncio import current_task
from typing import Any, Final
from weakref import WeakValueDictionary

lazy from aiohttp import ClientHandlerType, ClientResponse

lazy from waypost.integrations.aiohttp._internals import call_identity

# The latest such response of each call. The call's history keeps the entry alive.
_redirects: Final = WeakValueDictionary[object, Any]()


async def send_to_other_host(handler: ClientHandlerType, request: Any) -> ClientResponse:
    """Send a request as usual, and remember its response if that is a redirect."""
    response = await handler(request)
    if 300 <= response.status < 400:
        _redirects[_call_of(request)] = response
    return response


def redirected_by(request: Any) -> str | None:
    """Return the URL of the other host that has redirected a request's call, or None."""
    response = _redirects.get(_call_of(request)) if _redirects else None
    return None if response is None else str(response.url)


def _call_of(request: Any) -> object:
    return call_identity(request) or current_task()  # The task errs on the side of refusing.
