"""Tests for the DNS server, using real sockets and a real node."""

import asyncio
import contextlib
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
from dnslib import QTYPE, RCODE, RR, A, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.api.dns.serving import frame, read_reply, serving
from tests.unit.server.api.dns.world import answer_texts, code
from waypost._protocol.health_checks import NodeEntry
from waypost._server.api.dns import connection
from waypost._server.api.dns.connection import DnsConnection
from waypost._server.api.dns.datagrams import Datagrams
from waypost._server.api.dns.forwarder import read_records, write_question
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.reply_rate import ReplyRate
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.http_server.hosts import main_address_of_this_machine
from waypost._server.app import Server
from waypost._server.catalog.state import Catalog
from waypost._server.config import ServerConfig
from waypost._server.registry.node import Node


async def test_it_is_there_only_where_it_was_asked_for() -> None:
    for options in ({"dns_port": None}, {"without": {"dns"}}):
        server = Server(ServerConfig(native_port=0, http_port=None, **{"dns_port": 0, **options}))
        await server.start()
        assert "dns" not in server.addresses
        await server.stop()


async def test_both_transports_are_on_one_port_and_are_free_again_afterwards() -> None:
    async with serving() as world:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as other, pytest.raises(OSError):
                other.bind(world.address)
    async with serving(dns_port=world.address[1]) as again:
        assert again.address == world.address


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_a_port_that_is_taken_for_either_transport_is_an_error(kind: int) -> None:
    with socket.socket(socket.AF_INET, kind) as holder:
        holder.bind(("127.0.0.1", 0))
        with pytest.raises(OSError):
            async with serving(dns_port=holder.getsockname()[1]):
                pass


async def test_a_reply_leaves_from_the_address_that_was_asked() -> None:
    async with serving(host="0.0.0.0") as world:
        await world.register("web", "a", "10.0.0.1")
        for host in ("127.0.0.1", "127.0.0.77"):
            # A connected socket takes nothing from any other address.
            world.address = (host, world.address[1])
            assert answer_texts(await world.query("web.service.waypost")) == ["10.0.0.1"]
        own = main_address_of_this_machine()
        assert answer_texts(await world.query("ns.waypost")) == ([own] if own else [])
    async with serving(host="::1") as world:
        world.family = socket.AF_INET6
        assert answer_texts(await world.query("ns.waypost", "AAAA")) == ["::1"]
    async with serving(host="::") as world:
        world.family = socket.AF_INET6
        world.address = ("::1", world.address[1])
        assert code(await world.query("web.service.waypost")) == "NXDOMAIN"


async def test_many_queries_on_one_connection_are_all_answered_however_they_are_cut() -> None:
    async with serving() as world:
        await world.register("web", "a", "10.0.0.1")
        reader, writer = await asyncio.open_connection(*world.address)
        queries = [DNSRecord.question("web.service.waypost") for _ in range(5)]
        data = b"".join(frame(bytes(query.pack())) for query in queries)
        for at in range(0, len(data), 7):
            writer.write(data[at : at + 7])
            await writer.drain()
            await asyncio.sleep(0)
        ids = [(await read_reply(reader)).header.id for _ in queries]
        assert ids == [query.header.id for query in queries]
        writer.close()


async def test_a_connection_that_sends_no_dns_or_nothing_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connection, "IDLE_S", 0.1)

    async with serving() as world:
        for data in (b"\x00\x01x", b"", b"\x00\x40half"):
            reader, writer = await asyncio.open_connection(*world.address)
            writer.write(data)
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            writer.close()


async def test_connections_beyond_the_limit_are_sent_away(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CONNECTIONS_MAX", 2)

    async with serving() as world:
        await world.register("web", "a", "10.0.0.1")
        retained = [await asyncio.open_connection(*world.address) for _ in range(2)]
        for reader, writer in retained:
            writer.write(frame(bytes(DNSRecord.question("web.service.waypost").pack())))
            assert answer_texts(await read_reply(reader)) == ["10.0.0.1"]
        reader, writer = await asyncio.open_connection(*world.address)
        with contextlib.suppress(ConnectionError):
            assert await reader.read() == b""
        writer.close()
        for _, each in retained:
            each.close()


async def test_one_network_cannot_take_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CONNECTIONS_MAX", 2)
    query = frame(bytes(DNSRecord.question("web.service.waypost").pack()))

    async with serving() as world, contextlib.AsyncExitStack() as stack:
        for source in ("127.0.0.9", "127.0.0.9", "127.0.0.1"):
            reader, writer = await asyncio.open_connection(*world.address, local_addr=(source, 0))
            stack.callback(writer.close)
            writer.write(query)
            assert code(await read_reply(reader)) == "NXDOMAIN"


async def test_a_connection_for_which_no_file_is_left_is_sent_away_and_datagrams_are_answered() -> (
    None
):
    async with serving() as world:
        world.registry.files.max = 0
        reader, writer = await asyncio.open_connection(*world.address)
        assert await reader.read() == b""
        writer.close()
        assert code(await world.query("web.service.waypost")) == "NXDOMAIN"


class SilentServer:
    """A transport to a client that takes one answer at a time."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.does_read = True

    def get_extra_info(self, name: str) -> tuple[str, int] | None:
        return None if name == "ssl_object" else ("127.0.0.1", 1)

    def get_write_buffer_size(self) -> int:
        return len(self.written[-1])

    def is_closing(self) -> bool:
        return False

    def write(self, data: bytes) -> None:
        self.written.append(data)
        self.client.pause_writing()

    def pause_reading(self) -> None:
        self.does_read = False

    def resume_reading(self) -> None:
        self.does_read = True


async def test_a_client_that_does_not_read_its_answers_gets_no_more_of_them_and_is_not_read() -> (
    None
):
    tracker = Node("a", "1", Catalog()).connection_tracker
    client = DnsConnection(set(), lambda task, query: task.send(query), DnsMetrics(), tracker)
    transport: Any = SilentServer()
    transport.client = client
    client.connection_made(transport)
    queries = [bytes([number]) * 12 for number in range(5)]

    client.data_received(b"".join(map(frame, queries)))

    for count in range(1, 6):
        assert transport.written == list(map(frame, queries[:count]))
        assert not transport.does_read
        client.resume_writing()
    assert transport.does_read
    client.connection_lost(None)


async def test_nodes_and_addresses_are_found_in_the_registry() -> None:
    async with serving() as world:
        await world.register("web", "a", "10.0.0.1", node="Rack-1")
        await world.register("team/orders", "b", "10.0.0.1", node="Rack-1")
        assert answer_texts(await world.query("rack-1.node.waypost")) == ["10.0.0.1"]
        assert answer_texts(await world.query("1.0.0.10.in-addr.arpa", "PTR")) == [
            "orders.team.service.dc1.consul.",
            "web.service.dc1.consul.",
        ]

        await world.features.checks.put_node(NodeEntry("Rack-1", "10.0.9.9", meta={"room": "b"}))
        assert answer_texts(await world.query("rack-1.node.waypost")) == ["10.0.9.9"]
        assert answer_texts(await world.query("rack-1.node.waypost", "TXT")) == ['"room=b"']

        await world.register("web", "a", "10.0.0.2", node="Rack-1")
        await world.register("new", "n", "10.0.0.3")
        assert answer_texts(await world.query("2.0.0.10.in-addr.arpa", "PTR")) == [
            "web.service.dc1.consul."
        ]
        assert answer_texts(await world.query("3.0.0.10.in-addr.arpa", "PTR")) == [
            "new.service.dc1.consul."
        ]
        await world.registry.set_health("team/orders", "b", "critical")
        assert code(await world.query("1.0.0.10.in-addr.arpa", "PTR")) == "REFUSED"
        await world.registry.deregister("new", "n")
        assert code(await world.query("3.0.0.10.in-addr.arpa", "PTR")) == "REFUSED"


class Upstream(asyncio.DatagramProtocol):
    """Somebody else's DNS server; it may lie."""

    def __init__(self, zone: dict[str, str], *, lies: bool = False) -> None:
        self._zone = zone
        self._lies = lies
        self.requests: list[str] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport: Any = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = DNSRecord.parse(data)
        self.requests.append(str(query.q.qname))
        reply = query.reply()
        zone = self._zone.get(str(query.q.qname), f"{query.q.qname} 60 A 192.0.2.1")
        reply.add_answer(*RR.fromZone(zone))
        packed = bytes(reply.pack())
        if self._lies:
            packed = bytes([packed[0] ^ 1]) + packed[1:]
        self._transport.sendto(packed, addr)


@asynccontextmanager
async def upstream(
    zone: dict[str, str] | None = None, *, lies: bool = False
) -> AsyncIterator[tuple[Upstream, tuple[str, int]]]:
    server = Upstream(zone or {}, lies=lies)
    async with listening(server) as address:
        yield server, address


@asynccontextmanager
async def listening(server: Upstream, port: int = 0) -> AsyncIterator[tuple[str, int]]:
    transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        lambda: server, local_addr=("127.0.0.1", port)
    )
    try:
        yield transport.get_extra_info("sockname")
    finally:
        transport.close()


async def test_other_names_are_asked_of_others_if_we_are_told_to_and_ours_never() -> None:
    async with (
        upstream() as (other, address),
        serving(dns=DnsSettings(forward=(address,))) as world,
    ):
        reply = await world.query("example.org")
        assert (answer_texts(reply), reply.header.ra, reply.header.aa) == (["192.0.2.1"], 1, 0)
        assert code(await world.query("nobody.service.waypost")) == "NXDOMAIN"
        assert other.requests == ["example.org."]
        forwarded = {each.name: each.samples for each in world.registry.metrics.collect()}
        assert forwarded["waypost_dns_forwarded_total"] == [({}, 1)]

        plain = DNSRecord.question("example.org")
        plain.header.rd = 0
        assert code(DNSRecord.parse(await world.send(bytes(plain.pack())))) == "REFUSED"


async def test_an_answer_that_was_not_asked_for_is_none_and_the_next_server_is_asked(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("waypost._server.api.dns.forwarder.WAIT_S", 0.2)

    async with (
        upstream(lies=True) as (liar, first),
        upstream() as (_, second),
        serving(dns=DnsSettings(forward=(first, second))) as world,
        serving(dns=DnsSettings(forward=(first,))) as other,
    ):
        assert answer_texts(await world.query("example.org")) == ["192.0.2.1"]
        assert code(await other.query("example.org")) == "SERVFAIL"
        assert len(liar.requests) == 2


class Failing(Upstream):
    """It answers, and knows nothing."""

    def __init__(self, code: str) -> None:
        super().__init__({})
        self._code = code

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = DNSRecord.parse(data)
        self.requests.append(str(query.q.qname))
        knows = self._code != "referral"
        reply = query.reply(ra=knows, aa=knows)
        reply.header.rcode = 0 if self._code == "referral" else getattr(RCODE, self._code)
        self._transport.sendto(bytes(reply.pack()), addr)


@pytest.mark.parametrize("failure", ["SERVFAIL", "REFUSED", "NOTIMP", "FORMERR", "referral"])
async def test_the_next_server_is_asked_when_one_cannot_say(failure: str) -> None:
    failing = Failing(failure)
    async with (
        listening(failing) as first,
        upstream() as (_, second),
        serving(dns=DnsSettings(forward=(first, second))) as world,
        serving(dns=DnsSettings(forward=(first,))) as other,
    ):
        await world.register("ext", "a", "www.example.org")
        await other.register("ext", "a", "www.example.org")

        assert answer_texts(await world.query("example.org")) == ["192.0.2.1"]
        assert answer_texts(await world.query("ext.service.waypost")) == [
            "192.0.2.1",
            "www.example.org.",
        ]
        assert code(await other.query("example.org")) == failure.replace("referral", "NOERROR")
        assert code(await other.query("ext.service.waypost")) == "SERVFAIL"
        assert len(failing.requests) == 4


async def test_that_a_name_does_not_exist_is_an_answer() -> None:
    async with (
        listening(Failing("NXDOMAIN")) as first,
        upstream() as (other, second),
        serving(dns=DnsSettings(forward=(first, second))) as world,
    ):
        assert code(await world.query("example.org")) == "NXDOMAIN"
        assert other.requests == []


class Cutting(Upstream):
    """It has 100 addresses for every name, and tells none of them by UDP."""

    def datagram_received(self, data: bytes, addr: Any) -> None:
        reply = DNSRecord.parse(data).reply()
        reply.header.tc = 1
        self._transport.sendto(bytes(reply.pack()), addr)

    async def by_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        (length,) = struct.unpack("!H", await reader.readexactly(2))
        reply = DNSRecord.parse(await reader.readexactly(length)).reply()
        name = reply.q.qname
        reply.add_answer(*(RR(name, QTYPE.A, rdata=A(f"192.0.2.{n}")) for n in range(100)))
        writer.write(frame(bytes(reply.pack())))
        writer.close()


@pytest.mark.parametrize("speaks_tcp", [True, False])
async def test_addresses_that_another_server_cuts_are_fetched_or_told_as_cut(
    speaks_tcp: bool,
) -> None:
    cutting = Cutting({})
    server = await asyncio.start_server(cutting.by_tcp, "127.0.0.1", 0)
    host, port = server.sockets[0].getsockname()
    async with (
        server,
        listening(cutting, port),
        serving(dns=DnsSettings(forward=((host, port),))) as world,
    ):
        if not speaks_tcp:
            server.close()
        await world.register("ext", "a", "www.example.org")

        reply = await world.query("ext.service.waypost")
        assert reply.header.tc == 1, "100 addresses do not fit into a datagram"
        reader, writer = await asyncio.open_connection(*world.address)
        writer.write(frame(bytes(DNSRecord.question("ext.service.waypost").pack())))
        answer = await read_reply(reader)
        writer.close()
        if speaks_tcp:
            assert (len(answer.rr), answer.header.tc) == (101, 0)
        else:
            assert code(answer) == "SERVFAIL"


async def test_an_answer_of_another_server_that_is_too_long_for_a_datagram_is_fetched_by_tcp() -> (
    None
):
    long = "\n".join(f"www.example.org 60 A 192.0.2.{n}" for n in range(100))
    async with (
        upstream({"www.example.org.": long}) as (_, address),
        serving(dns=DnsSettings(forward=(address,))) as world,
    ):
        reply = await world.query("www.example.org")

        assert (reply.header.tc, reply.rr) == (1, [])


async def test_an_alias_is_followed_for_those_who_have_nobody_else_to_ask() -> None:
    zone = {
        "www.example.org.": "www.example.org 60 CNAME edge.example.org\n"
        "edge.example.org 30 A 192.0.2.7\nedge.example.org 30 A 192.0.2.8"
    }
    async with (
        upstream(zone) as (other, address),
        serving(dns=DnsSettings(forward=(address,))) as world,
        serving() as alone,
    ):
        for each in (world, alone):
            await each.register("ext", "a", "www.example.org")
            await each.register("own", "a", "ext.service.waypost")
        chain = ["192.0.2.7", "192.0.2.8", "edge.example.org.", "www.example.org."]

        reply = await world.query("ext.service.waypost")
        assert next(str(each.rdata) for each in reply.rr) == "www.example.org."
        assert (answer_texts(reply), code(reply)) == (chain, "NOERROR")
        assert {str(each.rname) for each in reply.rr[1:]} == {
            "www.example.org.",
            "edge.example.org.",
        }
        reader, writer = await asyncio.open_connection(*world.address)
        writer.write(frame(bytes(DNSRecord.question("own.service.waypost").pack())))
        assert answer_texts(await read_reply(reader)) == ["ext.service.waypost."]
        writer.close()
        assert other.requests == ["www.example.org."]
        assert answer_texts(await alone.query("ext.service.waypost")) == ["www.example.org."]


@given(st.binary(max_size=120), st.integers(0, 3))
def test_arbitrary_upstream_reply_is_parsed_or_skipped(tail: bytes, count: int) -> None:
    question = write_question(b"\x01x\x00", 1)
    reply = question[:6] + struct.pack("!HHH", count, 0, 0) + question[12:] + tail

    for record in read_records(reply, len(question)):
        at = record.index(b"\x00") + 1 if b"\x00" in record else 0
        assert at
        assert len(record) <= 2 * 256 + 10


def test_an_address_of_the_wrong_length_is_not_passed_on() -> None:
    question = write_question(b"\x01x\x00", 1)
    records = b"".join(
        b"\xc0\x0c" + struct.pack("!HHIH", kind, 1, 60, length) + b"\x01" * length
        for kind, length in ((1, 3), (1, 4), (28, 4), (28, 16))
    )

    found = read_records(question[:6] + b"\0\4" + question[8:] + records, len(question))

    assert [len(record) - 13 for record in found] == [4, 16]


def test_a_pointer_that_leads_forward_or_to_itself_is_no_name() -> None:
    question = write_question(b"\x01x\x00", 1)
    for pointer in (len(question), len(question) + 16):
        record = struct.pack("!H", 0xC000 | pointer) + struct.pack("!HHIH", 1, 1, 0, 4) + b"\1" * 4
        reply = question[:6] + b"\0\1" + question[8:] + record

        assert read_records(reply, len(question)) == []


async def test_nothing_but_the_configured_servers_is_ever_asked() -> None:
    async with serving() as world:
        reply = await world.query("example.org")
        assert (code(reply), reply.header.ra) == ("REFUSED", 0)


async def test_the_registry_is_found_by_its_own_name_and_its_node_by_its_own_address() -> None:
    async with serving() as world:
        name = world.registry.unfiltered.name
        port = world.native_address.rpartition(":")[2]
        await world.register("box", "b", "172.17.0.2", node=name)

        assert answer_texts(await world.query("consul.service.consul")) == ["127.0.0.1"]
        (place,) = answer_texts(await world.query("consul.service.dc1.consul", "SRV"))
        assert place.split()[2] == port
        assert answer_texts(await world.query(f"{name}.node.consul")) == ["127.0.0.1"]
        assert answer_texts(await world.query("1.0.0.127.in-addr.arpa", "PTR")) == [
            f"{name}.node.dc1.consul."
        ]


def test_failing_query_does_not_drop_the_other_replies_of_its_batch() -> None:
    def reply(data: bytes) -> bytes:
        if data == b"bad":
            raise ValueError("no reply")
        return data.ljust(12, b"\0")

    rate = ReplyRate(lambda: 0, lambda: 0)
    server = Datagrams(socket.AF_INET, ("127.0.0.1", 0), reply, lambda *_: None, DnsMetrics(), rate)
    with closing(server), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.connect(server._socket.getsockname())
        for query in (b"one", b"bad", b"two"):
            client.send(query)

        for _ in range(3):  # On a busy machine, the time slice can end after any query.
            server.on_readable()

        assert [client.recv(3, socket.MSG_DONTWAIT) for _ in range(2)] == [b"one", b"two"]
