"""Complete the DNS replies that need an upstream server.

There are two kinds of such *lookups*. A ``Question`` asks for a name outside the registry's
domains, and is forwarded as it is. An ``Alias`` is an answer whose CNAME record points to such a
name, because an instance was registered with a host name. The upstream records for that *target*
are appended to the CNAME record.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._os.rng import random
from waypost._server.api.dns.datagrams import Send
from waypost._server.api.dns.forwarder import (
    Forwarder,
    as_ours,
    has_failed,
    is_cut,
    may_forward_for,
    read_records,
    write_question,
)
from waypost._server.api.dns.message import (
    PAYLOAD_MAX,
    REFUSED,
    SERVFAIL,
    Question,
    write_truncated,
)
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.record_order import put_in_order
from waypost._server.api.dns.replies import (
    Alias,
    Replies,
)

_TARGETS_MAX: Final = 8
"""The number of CNAME targets in an agent's copy of an answer. Each costs an upstream query."""
_TARGETS_S: Final = 0.3
"""The timeout for those queries, which is shorter than the time that an agent waits."""


class Upstream:
    """Decides which lookups may go upstream, and builds their replies."""

    def __init__(
        self,
        forwarder: Forwarder | None,
        replies: Replies,
        counts: DnsMetrics,
        tasks: set[asyncio.Task[None]],
        owner_of: Callable[[tuple[str, ...]], str],
    ) -> None:
        """Create the client. ``forwarder`` is None if no upstream server is configured.

        Each forwarded query is in ``tasks`` while it runs. ``owner_of`` returns the identity that
        has registered some services. The queries for their targets count toward its limit.
        """
        self._forwarder = forwarder
        self._replies = replies
        self._counts = counts
        self._tasks = tasks
        self._owner_of = owner_of

    def forwarder_for(self, lookup: Question | Alias, sender: str) -> Forwarder | None:
        """Return the forwarder, or None if a query must not go upstream."""
        question = lookup.question if isinstance(lookup, Alias) else lookup
        if question.wants_recursion and may_forward_for(sender):
            return self._forwarder
        return None

    def owner_of_target(self, lookup: Question | Alias) -> str:
        """Return the identity that registered an alias's service, or "" for a plain question."""
        return self._owner_of(lookup.answer.services) if isinstance(lookup, Alias) else ""

    def answer(
        self, data: bytes, lookup: Question | Alias, sender: str, send: Send, *, over_tcp: bool
    ) -> None:
        """Resolve a lookup in a task, or reply at once if it must not go upstream."""
        question = lookup.question if isinstance(lookup, Alias) else lookup
        forwarder = self.forwarder_for(lookup, sender)
        if forwarder is None:
            if isinstance(lookup, Alias):  # Send only the CNAME record.
                send(self._replies.finish_alias(data, lookup, (), over_tcp=over_tcp))
            else:
                send(self._replies.refuse(data, question, REFUSED))
            return

        release = forwarder.reserve(sender, self.owner_of_target(lookup))
        if release is None:  # Too many queries are waiting for the upstream servers.
            send(self._replies.refuse(data, question, SERVFAIL))
            return

        self._counts.forwarded += 1
        if isinstance(lookup, Alias):
            pending = self._answer_alias(forwarder, data, lookup, send, over_tcp=over_tcp)
        else:
            pending = self._answer_question(forwarder, data, lookup, send, over_tcp=over_tcp)

        task = asyncio.get_running_loop().create_task(pending)
        task.add_done_callback(lambda _: release())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_question(
        self, forwarder: Forwarder, data: bytes, question: Question, send: Send, *, over_tcp: bool
    ) -> None:
        """Forward the client's query, and send the upstream reply."""
        reply = await forwarder.forward(data, question.end, over_tcp=over_tcp)
        if reply is None:
            send(self._replies.refuse(data, question, SERVFAIL))
        elif over_tcp or len(reply) <= PAYLOAD_MAX:
            send(as_ours(reply))
        else:
            send(write_truncated(as_ours(reply)))

    async def _answer_alias(
        self, forwarder: Forwarder, data: bytes, alias: Alias, send: Send, *, over_tcp: bool
    ) -> None:
        """Resolve the alias's target, and send the CNAME record with the target's records."""
        query = write_question(alias.target, alias.question.kind)
        reply = await forwarder.forward(query, len(query), over_tcp=over_tcp, whole=True)
        if reply is None or has_failed(reply):
            # The target may exist, so report a temporary failure.
            send(self._replies.refuse(data, alias.question, SERVFAIL))
            return

        records = read_records(reply, len(query))
        send(
            self._replies.finish_alias(
                data, alias, records, over_tcp=over_tcp, is_cut=is_cut(reply)
            )
        )

    async def resolve_targets(self, chosen: Alias, sender: str) -> dict[bytes, list[bytes]]:
        """Resolve a weighted sample of all CNAME records in the answer that ``chosen`` is from.

        An agent stores the result with its copy of the answer, to serve it during an outage.

        Return the upstream records of each target, keyed by the encoded CNAME record. Targets that
        cannot be resolved in time are omitted.
        """
        forwarder = self.forwarder_for(chosen, sender)
        targets = dict[bytes, list[bytes]]()

        async def resolve(record: bytes) -> None:
            if forwarder is None:
                return
            release = forwarder.reserve(sender, self.owner_of_target(chosen))
            if release is None:
                return

            alias = Alias(chosen.question, record, chosen.answer)
            query = write_question(alias.target, alias.question.kind)
            try:
                async with asyncio.timeout(_TARGETS_S):
                    reply = await forwarder.forward(query, len(query), over_tcp=False, whole=True)
                    if reply is not None and not has_failed(reply):
                        targets[record] = read_records(reply, len(query))
            except TimeoutError:
                pass
            finally:
                release()

        sample = put_in_order(chosen.answer.items, random)[:_TARGETS_MAX]
        await asyncio.gather(*(resolve(item.record) for item in sample))
        return targets
