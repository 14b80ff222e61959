"""Look up the answers for large services in time slices, one answer at a time.

The queries that wait for the same answer share one lookup, even if they need different replies.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable, Generator, Hashable
from contextvars import Context
from typing import Final

from waypost._server.api.dns.message import SERVFAIL
from waypost._server.api.dns.replies import Alias, DatedAnswer, LargeQuery, QueryResult, Replies
from waypost._server.registry.namespaces import DnsScope
from waypost._server.runtime.chunking import cooperatively, in_slices

log = logging.getLogger("waypost.api.dns")

# The maximum number of answers in the queue. With a longer queue, resolvers would time out.
ANSWERS_MAX: Final = 64

# The memory limit for waiting queries. It is enough for those that arrive during a lookup.
BYTES_MAX: Final = 8 << 20

# The approximate memory that a waiting query uses in addition to its message.
_QUERY_BYTES: Final = 1_024

Deliver = Callable[[QueryResult], None]


class LargeQueries:
    """The queries that wait for their reply."""

    def __init__(self, replies: Replies, tasks: set[asyncio.Task[None]]) -> None:
        """Create the queue. ``tasks`` contains the task that builds the replies while it runs."""
        self._replies = replies
        self._tasks = tasks
        self._waiting: dict[Hashable, list[tuple[LargeQuery, Deliver]]] = {}
        self._bytes = 0  # The memory of the waiting queries, including those being answered.

    def add(self, query: LargeQuery, deliver: Deliver) -> None:
        """Pass a query's reply to ``deliver``. The reply is SERVFAIL if too many queries wait."""
        has_room = query.key in self._waiting or len(self._waiting) < ANSWERS_MAX
        if not has_room or self._bytes >= BYTES_MAX:
            deliver(self._failure(query))
            return

        is_task_running = self._bytes > 0  # The task ends when it has answered all queries.
        if not is_task_running:
            # The task works for all clients. With an empty context, the scheduler does not charge
            # its time to the client whose query happens to start it.
            task = asyncio.create_task(self._answer_all(), context=Context())
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

        self._waiting.setdefault(query.key, []).append((query, deliver))
        self._bytes += _size_of(query)

    async def reply(self, data: bytes, over_tcp: bool, scope: DnsScope | None) -> QueryResult:
        """Return the result of ``Replies.reply``, after waiting for it if the service is large."""
        result = self._replies.reply(data, over_tcp, scope)
        if not isinstance(result, LargeQuery):
            return result

        built = asyncio.Queue[QueryResult]()
        self.add(result, built.put_nowait)
        return await built.get()

    async def _answer_all(self) -> None:
        while self._waiting:
            oldest_key = next(iter(self._waiting))
            queries = self._waiting.pop(oldest_key)
            await self._answer_together(queries)
            self._bytes -= sum(_size_of(query) for query, _ in queries)

    async def _answer_together(self, queries: list[tuple[LargeQuery, Deliver]]) -> None:
        """Reply to queries that have the same answer, which is looked up at most once."""
        answer: DatedAnswer | None = None
        has_looked_up = False
        async for query, deliver in cooperatively(queries):
            reply: bytes | Alias | None = None
            with _logging_errors():
                reply = self._replies.cached_large_reply(query)
                if reply is None and not has_looked_up:
                    has_looked_up = True
                    answer = await in_slices(self._replies.look_up_large(query))
                if reply is None and answer is not None:
                    reply = self._replies.finish_large_query(query, answer)

            with _logging_errors():
                deliver(reply or self._failure(query))

    def _failure(self, query: LargeQuery) -> bytes:
        return self._replies.refuse(query.data, query.question, SERVFAIL)


def _size_of(query: LargeQuery) -> int:
    return _QUERY_BYTES + len(query.data)


@contextlib.contextmanager
def _logging_errors() -> Generator[None]:
    try:
        yield
    except Exception:  # The other queries must still get their replies.
        log.exception("Failed to answer a DNS query.")
