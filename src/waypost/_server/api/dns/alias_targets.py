"""Find the records that complete a CNAME answer.

Stub resolvers, and forwarders such as dnsmasq, do not follow a CNAME record. A reply to a query for
addresses must therefore also have the records of the CNAME's *target*, which is the host name of an
instance. Only such names are resolved here, so a client cannot use the node as an open resolver.

A target in the registry's domains is answered like a query of the same client, so its grants apply.
Any other target goes to the upstream servers, or to the machine's resolver if there are none.
"""

import asyncio
import socket
from collections.abc import Sequence
from typing import Final, NamedTuple

from waypost._net.host_names import HostNames
from waypost._net.ip import is_loopback
from waypost._server.api.dns.forwarder import (
    TARGET_RECORDS_MAX,
    WAIT_S,
    Forwarder,
    has_failed,
    is_cut,
    read_records,
    write_question,
)
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.message import RCODE, SERVFAIL, TO_QUESTION, write_record
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.names import read_host
from waypost._server.api.dns.records import address_kind
from waypost._server.api.dns.replies import Alias, Replies
from waypost._server.transport.dialer import NAME_TTL_S
from waypost._server.transport.lookup_shares import LookupShares

CHAIN_MAX: Final = 8
"""The most CNAME records that are followed within the registry's domains, which ends a loop."""


class Completion(NamedTuple):
    """The records that follow a CNAME record in a reply."""

    records: Sequence[bytes] = ()
    is_cut: bool = False
    """True if the target has more records than fit, so the client should use TCP."""
    is_known: bool = True
    """False if the machine's resolver has failed. The client's resolver may still succeed."""
    services: tuple[str, ...] = ()
    """The services that the records depend on."""


class AliasTargets:
    """Resolves the targets of CNAME records."""

    def __init__(
        self, replies: Replies, large: LargeQueries, forwarder: Forwarder, counts: DnsMetrics
    ) -> None:
        self._replies = replies
        self._large = large
        self._forwarder = forwarder
        self._counts = counts
        # The health checks have their own threads, so that DNS clients cannot delay them.
        self._names = HostNames(ttl_s=NAME_TTL_S, forgets_deleted=True, policy=LookupShares())

    async def complete(self, alias: Alias, *, over_tcp: bool) -> Completion | None:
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
