"""The behavior that a urllib3 connection to an instance needs for a balanced call.

An *attempt* sends a call's request to one instance. urllib3 cannot pass its settings to the
connection, so the connection reads them from the context variable ``current_attempt``.
"""

import http.client
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from urllib3 import Timeout

from waypost._calls.call import shorter
from waypost._calls.reuse import is_too_old, reuse_of
from waypost._protocol.calls.call_target import TARGET_HEADER
from waypost.integrations._urllib.responses import begin_response
from waypost.integrations.urllib3._attempt import current_attempt, mark_unsent

# ``InstanceConnection`` is a mixin, so it has a base class only for type checkers.
if TYPE_CHECKING:
    from urllib3.connection import HTTPConnection as _Base
else:
    _Base = object


class InstanceConnection(_Base):
    """A mixin for urllib3's connection classes, which adds what a balanced call needs.

    - ``connect`` has a shorter timeout, and marks its errors as safe to retry.
    - ``endheaders`` adds the header that names the instance.
    - ``getresponse`` restores the caller's read timeout after the headers.
    - ``is_connected`` refuses to reuse a connection that the server may be about to close, because
      it has been idle for long or has just carried a chunked response. See ``_calls.reuse``.
    """

    address: tuple[str, int]
    """The host and port of the instance. The pool sets this attribute."""
    _was_chunked = False
    """Whether the previous response was chunked."""
    _chunked_content_type = ""
    """The content type of the latest chunked response."""
    _responded_s = inf
    """The time of the previous response, or infinity if there was none."""

    def connect(self) -> None:
        self._was_chunked = False
        timeout_s = Timeout.resolve_default_timeout(self.timeout)
        self.timeout = shorter(timeout_s, current_attempt.get().connect_s)

        try:
            super().connect()
        except Exception as error:
            mark_unsent(error, current_attempt.get().call_id)
            raise
        finally:
            self.timeout = timeout_s
        self.sock.settimeout(timeout_s)

    def endheaders(self, *arguments: Any, **options: Any) -> None:
        # Add the header here, because the caller's headers must not change and copying is slower.
        http.client.HTTPConnection.putheader(self, TARGET_HEADER, current_attempt.get().target)
        super().endheaders(*arguments, **options)

    def getresponse(self) -> Any:
        current = current_attempt.get()
        response_class = self.response_class
        if current.is_limited:
            # ``begin_response`` reads the headers, and then sets the socket's timeout for the body.
            limited: Any = partial(begin_response, response_class, current.body_timeout_s)
            self.response_class = limited

        try:
            response = super().getresponse()
        except ConnectionError:
            if self._was_chunked:  # The server may close after each chunked response.
                reuse_of(*self.address).note_closed()
            raise
        finally:
            self.response_class = response_class

        self._responded_s = monotonic()
        self._was_chunked = response.chunked
        if self._was_chunked:
            self._chunked_content_type = response.headers.get("content-type", "")
        return response

    @property
    def is_connected(self) -> bool:
        """Whether the connection can be reused. The pool checks this before each request."""
        endpoint = current_attempt.get().endpoint_for_age_check
        if endpoint and is_too_old(endpoint, self._responded_s, self._is_open):
            return False
        if self._was_chunked and self._may_close_after_chunks():
            return False
        return super().is_connected

    def _may_close_after_chunks(self) -> bool:
        """Return True if the server is one that closes its connections after chunked responses."""
        if self.sock is None:
            return False
        reuse = reuse_of(*self.address)
        return not reuse.allows(self._chunked_content_type, is_closed=lambda: not self._is_open())

    def _is_open(self) -> bool:
        """Return the result of urllib3's own check, which only looks at the socket."""
        return super().is_connected
