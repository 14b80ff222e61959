"""Tests for the metrics of the DNS API."""

import asyncio
import socket

from dnslib import DNSRecord

from tests.support.dns_client import DnsClient, frame, read_reply, running_dns
from tests.support.dns_fakes import code
from waypost._server.api.dns.metrics import DnsMetrics


def counted(dns: DnsClient) -> dict[str, float]:
    """Return the DNS counters that are above zero."""
    return {
        "/".join([metric.name.removeprefix("waypost_dns_"), *labels.values()]): value
        for metric in dns.registry.metrics.collect()
        for labels, value in metric.samples
        if metric.name.startswith("waypost_dns_") and value
    }


async def test_replies_are_counted_by_transport_and_code() -> None:
    async with running_dns() as dns:
        for number in range(60):
            await dns.register("web", f"i{number}", f"10.0.0.{number}")
        assert counted(dns) == {}

        for _ in range(2):  # The second reply comes from the cache.
            assert (await dns.query("web.service.waypost")).header.tc == 1
        assert code(await dns.query("missing.service.waypost")) == "NXDOMAIN"
        assert code(await dns.query("example.org")) == "REFUSED"
        assert code(DNSRecord.parse(await dns.send(bytes(12)))) == "FORMERR"

        reader, writer = await asyncio.open_connection(*dns.address)
        writer.write(frame(bytes(DNSRecord.question("web.service.waypost").pack())))
        assert len((await read_reply(reader)).rr) == 60
        writer.close()

        assert counted(dns) == {
            "replies_total/udp/NOERROR": 2,
            "replies_total/udp/NXDOMAIN": 1,
            "replies_total/udp/REFUSED": 1,
            "replies_total/udp/FORMERR": 1,
            "replies_total/tcp/NOERROR": 1,
            "truncated_total": 2,
        }


async def test_ignored_queries_are_counted() -> None:
    async with running_dns() as dns:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.sendto(b"no query", dns.address)
        assert (
            code(await dns.query("missing.service.waypost")) == "NXDOMAIN"
        )  # Orders the datagrams.
        reader, writer = await asyncio.open_connection(*dns.address)
        writer.write(frame(b"no query"))
        assert await reader.read() == b""
        writer.close()

        assert counted(dns)["ignored_total"] == 2


def test_unknown_response_code_is_counted_by_number() -> None:
    counts = DnsMetrics()
    counts.by_udp.count(b"\0\1\x82\x09")  # The code is NOTAUTH (9), and TC is set.

    assert counts.by_udp.by_code()["9"] == 1
    assert counts.by_udp.truncated == 1
