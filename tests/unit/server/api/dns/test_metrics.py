"""Tests for the metrics of the DNS API."""

import asyncio
import socket

from dnslib import DNSRecord

from tests.unit.server.api.dns.serving import World, frame, read_reply, serving
from tests.unit.server.api.dns.world import code
from waypost._server.api.dns.metrics import DnsMetrics


def counted(world: World) -> dict[str, float]:
    """Return the DNS counters that are above zero."""
    return {
        "/".join([metric.name.removeprefix("waypost_dns_"), *labels.values()]): value
        for metric in world.registry.metrics.collect()
        for labels, value in metric.samples
        if metric.name.startswith("waypost_dns_") and value
    }


async def test_each_reply_is_counted_once_by_its_code_and_by_how_it_went() -> None:
    async with serving() as world:
        for number in range(60):
            await world.register("web", f"i{number}", f"10.0.0.{number}")
        assert counted(world) == {}

        for _ in range(2):  # made, then kept
            assert (await world.query("web.service.waypost")).header.tc == 1
        assert code(await world.query("nobody.service.waypost")) == "NXDOMAIN"
        assert code(await world.query("example.org")) == "REFUSED"
        assert code(DNSRecord.parse(await world.send(bytes(12)))) == "FORMERR"

        reader, writer = await asyncio.open_connection(*world.address)
        writer.write(frame(bytes(DNSRecord.question("web.service.waypost").pack())))
        assert len((await read_reply(reader)).rr) == 60
        writer.close()

        assert counted(world) == {
            "replies_total/udp/NOERROR": 2,
            "replies_total/udp/NXDOMAIN": 1,
            "replies_total/udp/REFUSED": 1,
            "replies_total/udp/FORMERR": 1,
            "replies_total/tcp/NOERROR": 1,
            "truncated_total": 2,
        }


async def test_ignored_queries_are_counted() -> None:
    async with serving() as world:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"no query", world.address)
        assert code(await world.query("nobody.service.waypost")) == "NXDOMAIN"  # read after it
        reader, writer = await asyncio.open_connection(*world.address)
        writer.write(frame(b"no query"))
        assert await reader.read() == b""
        writer.close()

        assert counted(world)["ignored_total"] == 2


def test_a_code_that_others_gave_is_told_by_its_number() -> None:
    counts = DnsMetrics()
    counts.by_udp.count(b"\0\1\x82\x09")  # not authoritative (9), and cut

    assert counts.by_udp.by_code()["9"] == 1
    assert counts.by_udp.truncated == 1
