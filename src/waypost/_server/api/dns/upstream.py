"""Build the DNS replies that may have to wait for another name server.

A ``Question`` asks for a name outside the registry's domains, and is forwarded as it is.

An ``Alias`` is a CNAME record. Stub resolvers, and forwarders such as dnsmasq, do not follow one,
so the reply must also have the records of its target, the host name of an instance. Only such names
are resolved for everyone, so a client cannot use the node as an open resolver. A target in the
registry's domains is answered like a query of the same client, so its grants apply. Any other
target goes to the upstream servers, or to the machine's resolver if there are none.
"""

import asyncio
import socket
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from msgspec import structs

from waypost._base.net.host_names import HostNames
from waypost._base.net.ip import is_loopback
from waypost._base.os.rng import random
from waypost._server.api.dns.answers import put_in_order
from waypost._server.api.dns.forwarder import (
    TARGET_RECORDS_MAX,
    WAIT_S,
    Forwarder,
    as_ours,
    has_failed,
    is_cut,
    may_forward_for,
    read_records,
    write_question,
)
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.message import (
    PAYLOAD_MAX,
    RCODE,
    REFUSED,
    SERVFAIL,
    TO_QUESTION,
    Question,
    write_record,
    write_truncated,
)
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.names import read_host
from waypost._server.api.dns.records import address_kind
from waypost._server.api.dns.replies import Alias, Replies
from waypost._server.api.dns.udp import Send
from waypost._server.runtime.scheduler import ACCOUNT
from waypost._server.transport.dialer import NAME_TTL_S
from waypost._server.transport.lookup_shares import LookupShares

# The most CNAME records that are followed within the registry's domains, which ends a loop.
CHAIN_MAX: Final = 8

# The most CNAME targets in an agent's copy of an answer. Each costs an upstream query.
_TARGETS_MAX: Final = 8

# The timeout for the upstream queries about CNAME targets. It is shorter than the time that an
# agent waits.
_TARGETS_S: Final = 0.3


class Completion(NamedTuple):
    """The records that follow a CNAME record in a reply."""

    records: Sequence[bytes] = ()

    # True if the target has more records than fit, so the client should use TCP.
    is_cut: bool = False

    # False if the machine's resolver has failed. The client's resolver may still succeed.
    is_known: bool = True
    services: tuple[str, ...] = ()  # The services that the records depend on.


class Upstream:
    """Decides which lookups may go upstream, and builds their replies."""

    def __init__(
        self,
        forwarder: Forwarder,
        replies: Replies,
        large: LargeQueries,
        counts: DnsMetrics,
        tasks: set[asyncio.Task[None]],
        owner_of: Callable[[tuple[str, ...]], str],
    ) -> None:
        """Create the client.

        Each forwarded query is in ``tasks`` while it runs. ``owner_of`` returns the identity that
        has registered some services. The queries for their targets count toward its limit.
        """
        self._forwarder = forwarder
        # The health checks have their own threads, so that DNS clients cannot delay them.
        self._names = HostNames(ttl_s=NAME_TTL_S, forgets_deleted=True, policy=LookupShares())
        self._large = large
        self._replies = replies
        self._counts = counts
        self._tasks = tasks
        self.owner_of = owner_of

    def may_resolve(self, lookup: Question | Alias, sender: str) -> bool:
        """Return False if a lookup must be refused. Everyone may resolve a registered name."""
        if isinstance(lookup, Alias):
            return True
        return bool(self._forwarder.servers) and lookup.wants_recursion and may_forward_for(sender)

    def owner_of_target(self, lookup: Question | Alias) -> str:
        """Return the identity that registered an alias's service, or "" for a plain question."""
        return self.owner_of(lookup.answer.services) if isinstance(lookup, Alias) else ""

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
        reply = await self._forwarder.forward(data, question.end, over_tcp=over_tcp)
        if reply is None:
            send(self._replies.refuse(data, question, SERVFAIL))
        elif over_tcp or len(reply) <= PAYLOAD_MAX:
            send(as_ours(reply))
        else:
            send(write_truncated(as_ours(reply)))

    async def _answer_alias(self, data: bytes, alias: Alias, send: Send, *, over_tcp: bool) -> None:
        ACCOUNT.set(self.owner_of_target(alias))  # The owners share the resolver's threads.
        found = await self._complete(alias, over_tcp=over_tcp)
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
                    found = await self._complete(alias, over_tcp=over_tcp)
                    if found is not None and found.is_known:
                        targets[record] = found
            except TimeoutError:
                pass
            finally:
                release()

        sample = put_in_order(chosen.answer.items, random)[:_TARGETS_MAX]
        await asyncio.gather(*(resolve(item.record) for item in sample))
        return targets

    async def _complete(self, alias: Alias, *, over_tcp: bool) -> Completion | None:
        """Return the records of an alias's target, or None if the reply must be SERVFAIL.

        A target that does not exist, or that the client may not see, has no records.
        """
        question = alias.question
        chain: list[bytes] = []
        services: tuple[str, ...] = ()
        for _ in range(CHAIN_MAX):
            if not self._replies.is_internal(alias):
                last: Completion | None = Completion()
                if question.wants_recursion:
                    last = await self._external(alias, over_tcp=over_tcp)
                if last is None:
                    return None
                return last._replace(records=[*chain, *last.records], services=services)

            query = write_question(alias.target, question.kind, has_edns=question.has_edns)
            reply = await self._large.reply(query, over_tcp, alias.scope)
            if isinstance(reply, Alias):
                chain.append(alias.target + reply.record.removeprefix(TO_QUESTION))
                services += reply.answer.services
                alias = reply
                continue

            if not isinstance(reply, bytes) or reply[3] & RCODE == SERVFAIL:
                return None
            services += self._replies.services_of(query, over_tcp, alias.scope)
            records = read_records(reply, len(write_question(alias.target, question.kind)))
            return Completion([*chain, *records], is_cut(reply), services=services)
        return None

    async def _external(self, alias: Alias, *, over_tcp: bool) -> Completion | None:
        if not self._forwarder.servers:
            return await self._from_own_resolver(alias)

        self._counts.forwarded += 1
        query = write_question(alias.target, alias.question.kind)
        reply = await self._forwarder.forward(query, len(query), over_tcp=over_tcp, whole=True)
        if reply is None or has_failed(reply):
            return None
        return Completion(read_records(reply, len(query)), is_cut(reply))

    async def _from_own_resolver(self, alias: Alias) -> Completion:
        """Resolve a target as the health checks do, with /etc/hosts and the search domains."""
        try:
            async with asyncio.timeout(WAIT_S):
                hosts = await self._names.resolve(b".".join(alias.labels).decode())
        except (OSError, UnicodeError) as error:
            is_temporary = isinstance(error, TimeoutError) or error.args[0] == socket.EAI_AGAIN
            return Completion(is_known=not is_temporary)

        if alias.labels[0].decode().lower() == socket.gethostname().partition(".")[0].lower():
            # /etc/hosts often maps the machine's own name to loopback, which misleads the others.
            hosts = [host for host in hosts if not is_loopback(host)]

        kind = alias.question.kind
        return Completion(
            [
                write_record(alias.target, kind, alias.ttl_s, address)
                for address in map(read_host, hosts[:TARGET_RECORDS_MAX])
                if isinstance(address, bytes) and address_kind(address) == kind
            ]
        )
