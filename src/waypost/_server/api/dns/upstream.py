"""Build the DNS replies that may have to wait for another name server.

There are two kinds of such *lookups*. A ``Question`` asks for a name outside the registry's
domains, and is forwarded as it is. An ``Alias`` is a CNAME record, to which the records from
``alias_targets`` are appended.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from msgspec import structs

from waypost._os.rng import random
from waypost._server.api.dns.alias_targets import AliasTargets, Completion
from waypost._server.api.dns.datagrams import Send
from waypost._server.api.dns.forwarder import (
    Forwarder,
    as_ours,
    may_forward_for,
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
from waypost._server.runtime.scheduler import ACCOUNT

_TARGETS_MAX: Final = 8
"""The number of CNAME targets in an agent's copy of an answer. Each costs an upstream query."""
_TARGETS_S: Final = 0.3
"""The timeout for those queries, which is shorter than the time that an agent waits."""


class Upstream:
    """Decides which lookups may go upstream, and builds their replies."""

    def __init__(
        self,
        forwarder: Forwarder,
        targets: AliasTargets,
        replies: Replies,
        counts: DnsMetrics,
        tasks: set[asyncio.Task[None]],
        owner_of: Callable[[tuple[str, ...]], str],
    ) -> None:
        """Create the client.

        Each forwarded query is in ``tasks`` while it runs. ``owner_of`` returns the identity that
        has registered some services. The queries for their targets count toward its limit.
        """
        self._forwarder = forwarder
        self._targets = targets
        self._replies = replies
        self._counts = counts
        self._tasks = tasks
        self._owner_of = owner_of

    def may_resolve(self, lookup: Question | Alias, sender: str) -> bool:
        """Return False if a lookup must be refused. Everyone may resolve a registered name."""
        if isinstance(lookup, Alias):
            return True
        return bool(self._forwarder.servers) and lookup.wants_recursion and may_forward_for(sender)

    def owner_of_target(self, lookup: Question | Alias) -> str:
        """Return the identity that registered an alias's service, or "" for a plain question."""
        return self._owner_of(lookup.answer.services) if isinstance(lookup, Alias) else ""

    def answer(
        self, data: bytes, lookup: Question | Alias, sender: str, send: Send, *, over_tcp: bool
    ) -> None:
        """Resolve a lookup in a task, or reply at once if it must not go upstream."""
        question = lookup.question if isinstance(lookup, Alias) else lookup
        if not self.may_resolve(lookup, sender):
            send(self._replies.refuse(data, question, REFUSED))
            return

        release = self._forwarder.reserve(sender, self.owner_of_target(lookup))
        if release is None:  # Too many queries are waiting for the upstream servers.
            send(self._replies.refuse(data, question, SERVFAIL))
            return

        if isinstance(lookup, Alias):
            pending = self._answer_alias(data, lookup, send, over_tcp=over_tcp)
        else:
            self._counts.forwarded += 1
            pending = self._answer_question(data, lookup, send, over_tcp=over_tcp)

        task = asyncio.get_running_loop().create_task(pending)
        task.add_done_callback(lambda _: release())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _answer_question(
        self, data: bytes, question: Question, send: Send, *, over_tcp: bool
    ) -> None:
        """Forward the client's query, and send the upstream reply."""
        reply = await self._forwarder.forward(data, question.end, over_tcp=over_tcp)
        if reply is None:
            send(self._replies.refuse(data, question, SERVFAIL))
        elif over_tcp or len(reply) <= PAYLOAD_MAX:
            send(as_ours(reply))
        else:
            send(write_truncated(as_ours(reply)))

    async def _answer_alias(self, data: bytes, alias: Alias, send: Send, *, over_tcp: bool) -> None:
        """Resolve the alias's target, and send the CNAME record with the target's records."""
        ACCOUNT.set(self.owner_of_target(alias))  # The owners share the resolver's threads.
        found = await self._targets.complete(alias, over_tcp=over_tcp)
        if found is None:
            # The target may exist, so report a temporary failure.
            send(self._replies.refuse(data, alias.question, SERVFAIL))
            return

        send(
            self._replies.finish_alias(
                data, alias, found.records, over_tcp=over_tcp, is_cut=found.is_cut
            )
        )

    async def resolve_targets(self, chosen: Alias, sender: str) -> dict[bytes, Completion]:
        """Resolve a weighted sample of all CNAME records in the answer that ``chosen`` is from.

        An agent stores the result with its copy of the answer, to serve it during an outage.

        The keys are the encoded CNAME records. Targets that cannot be resolved in time are omitted.
        """
        owner = self.owner_of_target(chosen)
        targets = dict[bytes, Completion]()

        async def resolve(record: bytes) -> None:
            release = self._forwarder.reserve(sender, owner)
            if release is None:
                return

            ACCOUNT.set(owner)
            alias = structs.replace(chosen, record=record)
            try:
                async with asyncio.timeout(_TARGETS_S):
                    # The copy also serves TCP, so it needs more records than fit in a datagram.
                    over_tcp = self._replies.is_internal(alias)
                    found = await self._targets.complete(alias, over_tcp=over_tcp)
                    if found is not None and found.is_known:
                        targets[record] = found
            except TimeoutError:
                pass
            finally:
                release()

        sample = put_in_order(chosen.answer.items, random)[:_TARGETS_MAX]
        await asyncio.gather(*(resolve(item.record) for item in sample))
        return targets
