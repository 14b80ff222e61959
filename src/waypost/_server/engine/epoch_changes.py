"""Tracks the epoch changes that this node has requested, until their results arrive.

An *epoch* is a part of the log that has one set of members and one kind of storage. Adding a
member, for example, starts a new epoch.
"""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager

from waypost._consensus.core.contract import Done
from waypost._server.engine.health import EngineHealth
from waypost.errors import Unavailable


class EpochChanges:
    """The pending epoch changes of a node."""

    def __init__(self, health: EngineHealth) -> None:
        self._health = health
        self._results: dict[int, asyncio.Future[None]] = {}
        """The future of each pending change, by request id."""
        self._last_request_id = -1
        """Counts down, because the driver recognizes an epoch change by its negative id."""

    @contextmanager
    def pending(self) -> Generator[tuple[int, asyncio.Future[None]]]:
        """Yield the request id for a new change, and the future that receives its result."""
        self._last_request_id -= 1
        request_id = self._last_request_id
        result: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._results[request_id] = result
        try:
            yield request_id, result
        finally:
            self._results.pop(request_id, None)

    def complete(self, done: Done) -> None:
        """Resolve the future of a change, unless its caller has stopped waiting."""
        result = self._results.get(done.request_id)
        if result is None or result.done():
            return

        if done.what == "committed":
            result.set_result(None)
        else:
            result.set_exception(self._health.refusal(is_in_doubt=done.what == "unknown"))

    def reject_all(self) -> None:
        """Fail all pending changes, because the node is shutting down."""
        for result in self._results.values():
            if not result.done():
                result.set_exception(Unavailable("This node is shutting down. Try another node."))
