"""Tests for the DNS server, using real sockets and a real node."""

import asyncio
import contextlib
import socket
import struct
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any

import pytest
from dnslib import QTYPE, RCODE, RR, A, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from tests.support.dns_client import frame, read_reply, running_dns
from tests.support.dns_fakes import answer_texts, code
from tests.support.nodes import running_server
from tests.support.ports import free_port
from waypost._base.protocol.health_checks import NodeEntry
from waypost._server.api.dns import tcp
from waypost._server.api.dns.forwarder import read_records, write_question
from waypost._server.api.dns.metrics import DnsMetrics
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.dns.tcp import DnsConnection
from waypost._server.api.dns.udp import Datagrams, ReplyRate
from waypost._server.api.http_server.hosts import main_address_of_this_machine
from waypost._server.registry.auth.connections import ConnectionTracker
from waypost._server.registry.auth.limits import Limits
from waypost._server.transport.fd_limits import Files


async def test_dns_port_is_closed_unless_enabled() -> None:
    for options in ({"dns_port": None}, {"without": {"dns"}}):
        async with running_server(**{"dns_port": 0, **options}) as server:
            assert "dns" not in server.addresses


async def test_udp_and_tcp_share_a_port_that_stop_releases() -> None:
    async with running_dns(dns_port=free_port()) as dns:
        for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM):
            with socket.socket(socket.AF_INET, kind) as other, pytest.raises(OSError):
                other.bind(dns.address)
    async with running_dns(dns_port=dns.address[1]) as again:
        assert again.address == dns.address


@pytest.mark.parametrize("kind", [socket.SOCK_STREAM, socket.SOCK_DGRAM])
async def test_port_in_use_for_either_transport_raises(kind: int) -> None:
    with socket.socket(socket.AF_INET, kind) as holder:
        holder.bind(("127.0.0.1", 0))
        with pytest.raises(OSError):
            async with running_dns(dns_port=holder.getsockname()[1]):
                pass


async def test_reply_comes_from_the_queried_address() -> None:
    async with running_dns(host="0.0.0.0") as dns:
        await dns.register("web", "a", "10.0.0.1")
        for host in ("127.0.0.1", "127.0.0.77"):
            # A connected UDP socket discards datagrams from other addresses.
            dns.address = (host, dns.address[1])
            assert answer_texts(await dns.query("web.service.waypost")) == ["10.0.0.1"]
        own = main_address_of_this_machine()
        assert answer_texts(await dns.query("ns.waypost")) == ([own] if own else [])
    async with running_dns(host="::1") as dns:
        dns.family = socket.AF_INET6
        assert answer_texts(await dns.query("ns.waypost", "AAAA")) == ["::1"]
    async with running_dns(host="::") as dns:
        dns.family = socket.AF_INET6
        dns.address = ("::1", dns.address[1])
        assert code(await dns.query("web.service.waypost")) == "NXDOMAIN"


async def test_fragmented_pipelined_queries_are_answered_in_order() -> None:
    async with running_dns() as dns:
        await dns.register("web", "a", "10.0.0.1")
        reader, writer = await asyncio.open_connection(*dns.address)
        queries = [DNSRecord.question("web.service.waypost") for _ in range(5)]
        data = b"".join(frame(bytes(query.pack())) for query in queries)
        for at in range(0, len(data), 7):
            writer.write(data[at : at + 7])
            await writer.drain()
            await asyncio.sleep(0)
        ids = [(await read_reply(reader)).header.id for _ in queries]
        assert ids == [query.header.id for query in queries]
        writer.close()


async def test_malformed_or_idle_connection_is_closed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(tcp, "IDLE_S", 0.1)

    async with running_dns() as dns:
        for data in (b"\x00\x01x", b"", b"\x00\x40half"):
            reader, writer = await asyncio.open_connection(*dns.address)
            writer.write(data)
            with contextlib.suppress(ConnectionError):
                assert await reader.read() == b""
            writer.close()


async def test_connection_over_the_limit_closes_the_oldest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "CONNECTIONS_MAX", 2)

    async with running_dns() as dns:
        await dns.register("web", "a", "10.0.0.1")
        retained = [await asyncio.open_connection(*dns.address) for _ in range(2)]
        for reader, writer in retained:
            writer.write(frame(bytes(DNSRecord.question("web.service.waypost").pack())))
            assert answer_texts(await read_reply(reader)) == ["10.0.0.1"]
            await asyncio.sleep(0.005)  # The loop's clock may count only whole milliseconds.
        reader, writer = await asyncio.open_connection(*dns.address)
        writer.write(frame(bytes(DNSRecord.question("web.service.waypost").pack())))
        assert answer_texts(await read_reply(reader)) == ["10.0.0.1"]
        with contextlib.suppress(ConnectionError):
            assert await retained[0][0].read() == b""
        writer.close()
        for _, each in retained:
            each.close()


async def test_one_network_cannot_take_all_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tcp, "CONNECTIONS_MAX", 2)
    query = frame(bytes(DNSRecord.question("web.service.waypost").pack()))

    async with running_dns() as dns, contextlib.AsyncExitStack() as stack:
        for source in ("127.0.0.9", "127.0.0.9", "127.0.0.1"):
            reader, writer = await asyncio.open_connection(*dns.address, local_addr=(source, 0))
            stack.callback(writer.close)
            writer.write(query)
            assert code(await read_reply(reader)) == "NXDOMAIN"


async def test_file_limit_closes_tcp_but_udp_still_works() -> None:
    async with running_dns() as dns:
        dns.registry.files.max = 0
        reader, writer = await asyncio.open_connection(*dns.address)
        assert await reader.read() == b""
        writer.close()
        assert code(await dns.query("web.service.waypost")) == "NXDOMAIN"


class FullTransport:
    """A transport whose buffer is full after every write."""

    def __init__(self) -> None:
        self.written: list[bytes] = []
        self.is_reading = True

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
        self.is_reading = False

    def resume_reading(self) -> None:
        self.is_reading = True


async def test_reading_pauses_while_the_client_does_not_read() -> None:
    tracker = ConnectionTracker(Limits(), Files(), time.monotonic_ns)
    client = DnsConnection(set(), lambda task, query: task.send(query), DnsMetrics(), tracker)
    transport: Any = FullTransport()
    transport.client = client
    client.connection_made(transport)
    queries = [bytes([number]) * 12 for number in range(5)]

    client.data_received(b"".join(map(frame, queries)))

    for count in range(1, 6):
        assert transport.written == list(map(frame, queries[:count]))
        assert not transport.is_reading
        client.resume_writing()
    assert transport.is_reading
    client.connection_lost(None)


@pytest.mark.open_registry("A secured node hides namespaces from DNS.")
async def test_node_and_reverse_lookups_follow_the_catalog() -> None:
    async with running_dns() as dns:
        await dns.register("web", "a", "10.0.0.1", node="Rack-1")
        await dns.register("team/orders", "b", "10.0.0.1", node="Rack-1")
        assert answer_texts(await dns.query("rack-1.node.waypost")) == ["10.0.0.1"]
        assert answer_texts(await dns.query("1.0.0.10.in-addr.arpa", "PTR")) == [
            "orders.service.team.ns.dc1.consul.",
            "web.service.dc1.consul.",
        ]

        await dns.features.checks.put_node(NodeEntry("Rack-1", "10.0.9.9", meta={"room": "b"}))
        assert answer_texts(await dns.query("rack-1.node.waypost")) == ["10.0.9.9"]
        assert answer_texts(await dns.query("rack-1.node.waypost", "TXT")) == ['"room=b"']

        await dns.register("web", "a", "10.0.0.2", node="Rack-1")
        await dns.register("new", "n", "10.0.0.3")
        assert answer_texts(await dns.query("2.0.0.10.in-addr.arpa", "PTR")) == [
            "web.service.dc1.consul."
        ]
        assert answer_texts(await dns.query("3.0.0.10.in-addr.arpa", "PTR")) == [
            "new.service.dc1.consul."
        ]
        await dns.registry.set_health("team/orders", "b", "critical")
        assert code(await dns.query("1.0.0.10.in-addr.arpa", "PTR")) == "REFUSED"
        await dns.registry.deregister("new", "n")
        assert code(await dns.query("3.0.0.10.in-addr.arpa", "PTR")) == "REFUSED"


class Upstream(asyncio.DatagramProtocol):
    """An upstream DNS server. With ``wrong_id``, its replies do not match the queries."""

    def __init__(self, zone: dict[str, str], *, wrong_id: bool = False) -> None:
        self._zone = zone
        self._wrong_id = wrong_id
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
        if self._wrong_id:
            packed = bytes([packed[0] ^ 1]) + packed[1:]
        self._transport.sendto(packed, addr)


@asynccontextmanager
async def upstream(
    zone: dict[str, str] | None = None, *, wrong_id: bool = False
) -> AsyncIterator[tuple[Upstream, tuple[str, int]]]:
    server = Upstream(zone or {}, wrong_id=wrong_id)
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


async def test_only_foreign_names_are_forwarded() -> None:
    async with (
        upstream() as (other, address),
        running_dns(dns=DnsSettings(forward=(address,))) as dns,
    ):
        reply = await dns.query("example.org")
        assert (answer_texts(reply), reply.header.ra, reply.header.aa) == (["192.0.2.1"], 1, 0)
        assert code(await dns.query("missing.service.waypost")) == "NXDOMAIN"
        assert other.requests == ["example.org."]
        forwarded = {each.name: each.samples for each in dns.registry.metrics.collect()}
        assert forwarded["waypost_dns_forwarded_total"] == [({}, 1)]

        plain = DNSRecord.question("example.org")
        plain.header.rd = 0
        assert code(DNSRecord.parse(await dns.send(bytes(plain.pack())))) == "REFUSED"


@pytest.mark.virtual_time
async def test_mismatched_upstream_reply_falls_back_to_next_server() -> None:
    async with (
        upstream(wrong_id=True) as (mismatching, first),
        upstream() as (_, second),
        running_dns(dns=DnsSettings(forward=(first, second))) as dns,
        running_dns(dns=DnsSettings(forward=(first,))) as other,
    ):
        assert answer_texts(await dns.query("example.org")) == ["192.0.2.1"]
        assert code(await other.query("example.org")) == "SERVFAIL"
        assert len(mismatching.requests) == 2


class Failing(Upstream):
    """An upstream server that responds with an error code or a referral."""

    def __init__(self, code: str) -> None:
        super().__init__({})
        self._code = code

    def datagram_received(self, data: bytes, addr: Any) -> None:
        query = DNSRecord.parse(data)
        self.requests.append(str(query.q.qname))
        is_final = self._code != "referral"
        reply = query.reply(ra=is_final, aa=is_final)
        reply.header.rcode = 0 if self._code == "referral" else getattr(RCODE, self._code)
        self._transport.sendto(bytes(reply.pack()), addr)


@pytest.mark.parametrize("failure", ["SERVFAIL", "REFUSED", "NOTIMP", "FORMERR", "referral"])
async def test_upstream_failure_falls_back_to_next_server(failure: str) -> None:
    failing = Failing(failure)
    async with (
        listening(failing) as first,
        upstream() as (_, second),
        running_dns(dns=DnsSettings(forward=(first, second))) as dns,
        running_dns(dns=DnsSettings(forward=(first,))) as other,
    ):
        await dns.register("ext", "a", "www.example.org")
        await other.register("ext", "a", "www.example.org")

        assert answer_texts(await dns.query("example.org")) == ["192.0.2.1"]
        assert answer_texts(await dns.query("ext.service.waypost")) == [
            "192.0.2.1",
            "www.example.org.",
        ]
        assert code(await other.query("example.org")) == failure.replace("referral", "NOERROR")
        assert code(await other.query("ext.service.waypost")) == "SERVFAIL"
        assert len(failing.requests) == 4


async def test_upstream_nxdomain_is_final() -> None:
    async with (
        listening(Failing("NXDOMAIN")) as first,
        upstream() as (other, second),
        running_dns(dns=DnsSettings(forward=(first, second))) as dns,
    ):
        assert code(await dns.query("example.org")) == "NXDOMAIN"
        assert other.requests == []


class Truncating(Upstream):
    """An upstream server with 100 addresses for every name, which it only sends over TCP."""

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


@pytest.mark.parametrize("has_tcp", [True, False])
async def test_truncated_upstream_reply_is_fetched_over_tcp(
    has_tcp: bool,
) -> None:
    truncating = Truncating({})
    server = await asyncio.start_server(truncating.by_tcp, "127.0.0.1", free_port())
    host, port = server.sockets[0].getsockname()
    async with (
        server,
        listening(truncating, port),
        running_dns(dns=DnsSettings(forward=((host, port),))) as dns,
    ):
        if not has_tcp:
            server.close()
        await dns.register("ext", "a", "www.example.org")

        reply = await dns.query("ext.service.waypost")
        assert reply.header.tc == 1, "100 addresses do not fit into a datagram"
        reader, writer = await asyncio.open_connection(*dns.address)
        writer.write(frame(bytes(DNSRecord.question("ext.service.waypost").pack())))
        answer = await read_reply(reader)
        writer.close()
        if has_tcp:
            assert (len(answer.rr), answer.header.tc) == (101, 0)
        else:
            assert code(answer) == "SERVFAIL"


@pytest.mark.virtual_time
async def test_oversized_forwarded_reply_is_truncated() -> None:
    long = "\n".join(f"www.example.org 60 A 192.0.2.{n}" for n in range(100))
    async with (
        upstream({"www.example.org.": long}) as (_, address),
        running_dns(dns=DnsSettings(forward=(address,))) as dns,
    ):
        reply = await dns.query("www.example.org")

        assert (reply.header.tc, reply.rr) == (1, [])


async def test_cname_is_resolved_by_the_upstream() -> None:
    zone = {
        "www.example.org.": "www.example.org 60 CNAME edge.example.org\n"
        "edge.example.org 30 A 192.0.2.7\nedge.example.org 30 A 192.0.2.8"
    }
    async with (
        upstream(zone) as (other, address),
        running_dns(dns=DnsSettings(forward=(address,))) as dns,
    ):
        await dns.register("ext", "a", "www.example.org")
        await dns.register("own", "a", "ext.service.waypost")
        chain = ["192.0.2.7", "192.0.2.8", "edge.example.org.", "www.example.org."]

        reply = await dns.query("ext.service.waypost")
        assert next(str(each.rdata) for each in reply.rr) == "www.example.org."
        assert (answer_texts(reply), code(reply)) == (chain, "NOERROR")
        assert {str(each.rname) for each in reply.rr[1:]} == {
            "www.example.org.",
            "edge.example.org.",
        }
        own = answer_texts(await dns.query("own.service.waypost"))
        assert own == sorted([*chain, "ext.service.waypost."])
        assert other.requests == ["www.example.org."] * 2


@given(st.binary(max_size=120), st.integers(0, 3))
def test_arbitrary_upstream_reply_is_parsed_or_skipped(tail: bytes, count: int) -> None:
    question = write_question(b"\x01x\x00", 1)
    reply = question[:6] + struct.pack("!HHH", count, 0, 0) + question[12:] + tail

    for record in read_records(reply, len(question)):
        at = record.index(b"\x00") + 1 if b"\x00" in record else 0
        assert at
        assert len(record) <= 2 * 256 + 10


def test_upstream_address_of_wrong_length_is_dropped() -> None:
    question = write_question(b"\x01x\x00", 1)
    records = b"".join(
        b"\xc0\x0c" + struct.pack("!HHIH", kind, 1, 60, length) + b"\x01" * length
        for kind, length in ((1, 3), (1, 4), (28, 4), (28, 16))
    )

    found = read_records(question[:6] + b"\0\4" + question[8:] + records, len(question))

    assert [len(record) - 13 for record in found] == [4, 16]


def test_forward_or_looping_compression_pointer_is_rejected() -> None:
    question = write_question(b"\x01x\x00", 1)
    for pointer in (len(question), len(question) + 16):
        record = struct.pack("!H", 0xC000 | pointer) + struct.pack("!HHIH", 1, 1, 0, 4) + b"\1" * 4
        reply = question[:6] + b"\0\1" + question[8:] + record

        assert read_records(reply, len(question)) == []


async def test_foreign_name_is_refused_without_an_upstream() -> None:
    async with running_dns() as dns:
        reply = await dns.query("example.org")
        assert (code(reply), reply.header.ra) == ("REFUSED", 0)


async def test_registry_resolves_its_own_service_and_node() -> None:
    async with running_dns() as dns:
        name = dns.registry.unfiltered.name
        port = dns.native_address.rpartition(":")[2]
        await dns.register("box", "b", "172.17.0.2", node=name)

        assert answer_texts(await dns.query("consul.service.consul")) == ["127.0.0.1"]
        (target,) = answer_texts(await dns.query("consul.service.dc1.consul", "SRV"))
        assert target.split()[2] == port
        assert answer_texts(await dns.query(f"{name}.node.consul")) == ["127.0.0.1"]
        assert answer_texts(await dns.query("1.0.0.127.in-addr.arpa", "PTR")) == [
            f"{name}.node.dc1.consul."
        ]


def test_failing_query_does_not_drop_its_batch() -> None:
    def reply(data: bytes, _: object) -> bytes:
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
