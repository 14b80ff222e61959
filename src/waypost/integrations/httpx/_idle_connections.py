"""Keeps httpx requests off connections that have been idle for too long.

A server may close such a connection just as a request is sent (see ``_calls.reuse``). httpcore, the
layer below httpx, has no option for a single request to avoid old connections. However, it treats
a readable idle connection as closed, and replaces it. This module makes use of that:

1. After a connection's first response, ``record_response_time`` replaces the ``get_extra_info``
   method of its stream with an ``_ExtraInfo``.
2. Before each request, ``InstanceTransport`` sets ``endpoint_to_check``.
3. httpcore calls ``get_extra_info("is_readable")`` before it reuses a connection. ``_ExtraInfo``
   answers True if the connection is too old.
"""

from contextvars import ContextVar
from math import inf
from time import monotonic
from typing import Any, Final
from weakref import ref

from waypost._balance.endpoint import TrackedEndpoint
from waypost._calls.reuse import is_too_old

endpoint_to_check: Final = ContextVar[TrackedEndpoint | None]("checked", default=None)
"""The instance that the current request goes to, or None if the request may use old connections.

It is a context variable because httpcore does not pass the request to ``get_extra_info``.
"""


def record_response_time(response: Any) -> Any:
    """Record the time of a response on its connection, and return the response."""
    try:
        stream = response.extensions["network_stream"]
        extra_info = stream.get_extra_info
        if type(extra_info) is not _ExtraInfo:  # This is the connection's first response.
            extra_info = _ExtraInfo(extra_info)
            stream.get_extra_info = extra_info
        extra_info.responded_s = monotonic()
    except (KeyError, AttributeError):  # A mocked response has no real stream.
        pass
    return response


class _ExtraInfo:
    """A stream's ``get_extra_info``, which reports a connection as readable if it is too old."""

    responded_s = inf
    """The time of the latest response on the connection."""

    def __init__(self, method: Any) -> None:
        # Store the bound method as its function and a weak reference to its stream. A reference
        # cycle would keep the buffers of a closed stream in memory.
        self._function = method.__func__
        self._stream = ref(method.__self__)

    def __call__(self, info: str) -> Any:
        value = self._function(self._stream(), info)
        if info == "is_readable" and not value:
            endpoint = endpoint_to_check.get()
            if endpoint:
                # The socket is not readable, so the server has not closed the connection yet.
                return is_too_old(endpoint, self.responded_s, is_open=lambda: True)
        return value
