"""Tests for the replies that a node builds in time slices."""

import asyncio
from collections.abc import Callable

import pytest
from dnslib import DNSRecord

from tests.support.dns_client import frame, read_reply, running_dns
from tests.support.dns_fakes import DnsApi, answer_texts, code, instance, with_instances
from waypost._base.protocol.native.agent_wire import AgentQuery
from waypost._server.api.dns import large_queries, records, zone
from waypost._server.api.dns.large_queries import LargeQueries
from waypost._server.api.dns.replies import LargeQuery, QueryResult
from waypost._server.listeners import DnsListener
from waypost._server.runtime.chunking import at_once

NAME = "web.service.waypost"


@pytest.fixture(autouse=True)
def every_service_is_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zone, "LARGE", 0)


def large_query(api: DnsApi, name: str = NAME, kind: str = "A") -> LargeQuery:
    query = api.replies.reply(bytes(DNSRecord.question(name, kind).pack()))
    assert isinstance(query, LargeQuery)
    return query


async def replies_to(api: DnsApi, queries: list[LargeQuery]) -> list[DNSRecord]:
    tasks: set[asyncio.Task[None]] = set()
    waiting, replies = LargeQueries(api.replies, tasks), list[QueryResult]()
    for query in queries:
        waiting.add(query, replies.append)
    await asyncio.gather(*tasks)
    return list(map(DNSRecord.parse, replies))


async def test_identical_queries_keep_their_id_and_letter_case() -> None:
    api = with_instances(2)
    queries = [large_query(api, name) for name in (NAME, NAME.upper())]

    replies = await replies_to(api, queries)

    for query, reply in zip(queries, replies, strict=True):
        sent = DNSRecord.parse(query.data)
        assert (reply.header.id, str(reply.q.qname)) == (sent.header.id, str(sent.q.qname))
        assert answer_texts(reply) == ["10.0.0.0", "10.0.0.1"]


@pytest.mark.parametrize(("limit", "answered"), [("ANSWERS_MAX", 2), ("BYTES_MAX", 1)])
async def test_queries_over_a_limit_get_servfail(
    limit: str, answered: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(large_queries, limit, 1)
    api = with_instances(2)

    replies = await replies_to(api, [large_query(api, kind=kind) for kind in ("A", "SRV", "A")])

    assert list(map(code, replies)) == ["SERVFAIL"] * (3 - answered) + ["NOERROR"] * answered


async def test_failed_lookup_fails_only_its_own_queries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "write_srv", None)
    api = with_instances(2)

    replies = await replies_to(api, [large_query(api, kind=kind) for kind in ("SRV", "A")])

    assert list(map(code, replies)) == ["SERVFAIL", "NOERROR"]


@pytest.mark.parametrize(
    "change",
    [lambda api: api.catalog.put(instance("web", "new")), lambda api: api.replies.cache.forget()],
    ids=["registration", "grants"],
)
def test_reply_is_not_reused_after_a_change_during_its_lookup(
    change: Callable[[DnsApi], None],
) -> None:
    api = with_instances(2)
    query = large_query(api)
    steps = api.replies.look_up_large(query)
    next(steps)

    change(api)
    api.replies.finish_large_query(query, at_once(steps))

    assert api.replies.reply(query.data) == query


async def test_agent_gets_the_complete_answer() -> None:
    async with running_dns() as dns:
        await dns.register("web", "a", "127.0.0.2")
        (listener,) = (each for each in dns.server._listeners if isinstance(each, DnsListener))
        request = AgentQuery("m1", bytes(DNSRecord.question(NAME).pack()), over_tcp=False)

        response = await listener.server.agent_queries.answer(request, "127.0.0.1", None)

    assert answer_texts(DNSRecord.parse(response.reply)) == ["127.0.0.2"]
    assert response.digest


async def test_node_answers_over_udp_and_in_order_over_tcp() -> None:
    async with running_dns() as dns:
        await dns.register("web", "a", "127.0.0.2")
        assert answer_texts(await dns.query(NAME)) == ["127.0.0.2"]

        reader, writer = await asyncio.open_connection(*dns.address)
        questions = (NAME, "A"), ("ns.waypost", "A"), (NAME, "SRV")
        queries = [DNSRecord.question(*each) for each in questions]
        writer.write(b"".join(frame(bytes(query.pack())) for query in queries))
        writer.write_eof()
        replies = [await read_reply(reader) for _ in queries]
        writer.close()

    assert [(each.header.id, len(each.rr)) for each in replies] == [
        (query.header.id, 1) for query in queries
    ]
