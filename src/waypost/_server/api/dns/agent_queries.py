"""Answer the DNS queries that agents pass on from the clients on their machines.

To keep serving DNS during an outage, an agent keeps an ``AnswerCopy``. It sends the digest of its
copy with each query, and gets a new copy if the answer has changed.
"""

import asyncio

import msgspec

from waypost._base.protocol.native.agent_wire import AgentQuery, AgentReply
from waypost._server.api.dns.answers import AnswerCopy, ZoneAnswer, digest_of
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.message import NOERROR, NXDOMAIN, RCODE, Question
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.replies import Alias, QueryResult, Replies
from waypost._server.api.dns.upstream import Upstream
from waypost._server.registry.namespaces import DnsScope
from waypost._server.registry.operations.node_registry import NodeRegistry


class AgentQueries:
    def __init__(
        self,
        registry: NodeRegistry,
        replies: Replies,
        large: LargeQueries,
        upstream: Upstream,
        counts: DnsMetrics,
    ) -> None:
        self._registry = registry
        self._replies = replies
        self._large = large
        self._upstream = upstream
        self._counts = counts

    async def answer(self, request: AgentQuery, sender: str, scope: DnsScope | None) -> AgentReply:
        """Return the reply to an agent's query, and the complete answer if the agent lacks it.

        The reply is empty if the query should be ignored.
        """
        revision = self._registry.node.revision
        lookup = await self._large.reply(request.query, request.over_tcp, scope)

        reply: bytes | None
        if isinstance(lookup, Question | Alias):
            if not request.may_forward and self._upstream.may_resolve(lookup, sender):
                # The agent must repeat the query with ``may_forward`` set.
                owner = self._upstream.owner_of_target(lookup)
                return AgentReply(b"", owner=owner, needs_upstream=True)
            reply = await self._resolve_upstream(request, lookup, sender)
        else:
            reply = lookup
        if not reply:
            return AgentReply(b"")

        counts = self._counts.by_tcp if request.over_tcp else self._counts.by_udp
        counts.count(reply)

        kept = self._answer_behind(reply, lookup, request, scope)
        if kept is None:
            return AgentReply(reply, revision)
        answer, digest = kept
        # A target in the registry's domains changes with the catalog and the grants, and the
        # answer's digest does not show that.
        has_internal_target = isinstance(lookup, Alias) and self._replies.is_internal(lookup)
        if digest == request.digest and not has_internal_target:  # The agent's copy is up to date.
            return AgentReply(reply, revision, digest=digest)

        targets: dict[bytes, list[bytes]] = {}
        if isinstance(lookup, Alias):
            # The copy also needs the addresses to which its CNAME records point.
            found = await self._upstream.resolve_targets(lookup, sender)
            if not found:
                return AgentReply(reply, revision, digest=digest)

            targets = {record: list(each.records) for record, each in found.items()}
            if behind := sorted({name for each in found.values() for name in each.services}):
                # The agent refreshes a copy when one of its services changes.
                answer = msgspec.structs.replace(answer, services=(*answer.services, *behind))
                records = sorted(record for each in targets.values() for record in each)
                digest = digest_of(answer, records)
                if digest == request.digest:
                    return AgentReply(reply, revision, digest=digest)

        owner = self._upstream.owner_of(answer.services)
        copy = msgspec.msgpack.encode(AnswerCopy(answer, self._replies.recursion, targets))
        return AgentReply(reply, revision, digest=digest, copy=copy, owner=owner)

    async def _resolve_upstream(
        self, request: AgentQuery, lookup: Question | Alias, sender: str
    ) -> bytes:
        replies = asyncio.Queue[bytes]()
        self._upstream.answer(
            request.query, lookup, sender, replies.put_nowait, over_tcp=request.over_tcp
        )
        return await replies.get()

    def _answer_behind(
        self, reply: bytes, lookup: QueryResult, request: AgentQuery, scope: DnsScope | None
    ) -> tuple[ZoneAnswer, bytes] | None:
        """Return the answer behind a reply and its digest, or None if an agent may not keep it."""
        was_forwarded = isinstance(lookup, Question)
        if was_forwarded:
            return None
        code = reply[3] & RCODE  # The fourth byte is the lower half of the flags.
        if code not in (NOERROR, NXDOMAIN):
            return None

        if isinstance(lookup, Alias):
            return lookup.answer, digest_of(lookup.answer)
        return self._replies.answer_of(request.query, request.over_tcp, scope)
