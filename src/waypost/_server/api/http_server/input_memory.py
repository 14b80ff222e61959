"""Count the memory of one HTTP connection's unanswered input toward its client's limit."""

from collections import deque
from collections.abc import Callable
from typing import Final

from waypost._server.api.http_server.input_queue import CHUNK_BYTES, InputQueue
from waypost._server.api.http_server.output import Output
from waypost._server.api.http_server.request import HttpClient, Request
from waypost._server.registry.auth.limits import UNFINISHED
from waypost.errors import Overloaded

UNCOUNTED_BYTES: Final = 4_096
"""The part of a request's size that does not count toward the client's memory limit.

Ordinary requests and blocking queries are smaller.
"""
_QUEUED_BYTES: Final = 2_048
"""The approximate memory that a small request uses while it waits for an earlier one."""


class InputMemory:
    """The memory that a client occupies with requests that have no response yet.

    The connection calls ``recount`` after each step that may leave input waiting. It calls
    ``release`` when a request starts or ends, because the requests of one connection may come from
    different identities, each with its own limit.
    """

    __slots__ = (
        "_client", "_input", "_on_overload", "_output", "_requests", "held_bytes",
        "unfinished_head_bytes",
    )  # fmt: skip

    def __init__(
        self,
        client: HttpClient,
        requests: deque[Request],
        input_queue: InputQueue,
        output: Output,
        on_overload: Callable[[str], object],
    ) -> None:
        """``on_overload`` receives an error message if the input exceeds the client's limit."""
        self._client = client
        self._requests = requests
        self._input = input_queue
        self._output = output
        self._on_overload = on_overload
        self.unfinished_head_bytes = 0
        """The size of a request head that has only partly arrived. ``RequestReader`` sets it."""
        self.held_bytes = 0
        """The size that currently counts toward the client's limit."""

    def recount(self) -> None:
        """Measure the waiting input, and count it toward the client's limit."""
        is_operator = self._client.operator is not None  # An operator has no limits.
        if self._input.is_discarding or is_operator:
            return

        size = self.unfinished_head_bytes
        requests = self._requests
        if requests:
            first = requests[0]
            size += max(first.held_bytes - UNCOUNTED_BYTES, 0)

            # The input behind the first request only counts if that request is blocking it. If it
            # merely waits for the scheduler, the client is not at fault.
            is_blocked = first.task is not None or self._output.is_full
            has_backlog = len(requests) > 1
            if is_blocked and has_backlog:
                size += _QUEUED_BYTES * len(requests) + requests[1].held_bytes
            if is_blocked and (has_backlog or first.is_full):
                size += CHUNK_BYTES * len(self._input.chunks)

        if size == self.held_bytes:
            return
        try:
            self._client.info.set_bytes(UNFINISHED, size)
        except Overloaded as error:
            self._on_overload(error.message)
        else:
            self.held_bytes = size

    def release(self) -> None:
        """Count nothing toward the client's limit until the next ``recount``."""
        self._client.info.set_bytes(UNFINISHED, 0)
        self.held_bytes = 0

    def close(self) -> None:
        """Break the reference cycle with the connection, which must be discarding its input."""
        del self._on_overload
