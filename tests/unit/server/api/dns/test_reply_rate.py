"""Reply rate limiting prevents amplification attacks with spoofed source addresses."""

import asyncio
import socket

import pytest
from dnslib import DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from tests.support.dns_client import running_dns
from tests.support.dns_fakes import with_instances
from tests.support.waiting import TIMEOUT_S
from waypost._server.api.dns.message import write_truncated
from waypost._server.api.dns.udp import BURST_S, BYTES_PER_S, NETWORKS_MAX, ReplyRate

QUERY = bytes(DNSRecord.question("web.service.waypost", "SRV").pack())


class Flood:
    """A rate limiter with a fake clock, and a large reply to send to spoofed addresses."""

    def __init__(self) -> None:
        reply = with_instances(20).send(QUERY)
        assert reply is not None
        self.reply = reply
        self.now_s = 100.0
        self._turn = 0
        self.rate = ReplyRate(lambda: self.now_s, self._random)

    def _random(self) -> float:
        self._turn += 1
        return self._turn % 2 / 2

    def query(self, host: str, times: int) -> list[bytes]:
        """Return the datagrams that are sent for a burst of queries from one address."""
        return [self.rate.allowed(host, self.reply) for _ in range(times)]


@pytest.mark.parametrize(
    ("victims", "neighbour"),
    [
        (("192.0.2.1", "192.0.2.250"), "192.0.3.1"),
        (("2001:db8:0:1::1", "2001:db8:0:ff::2"), "2001:db8:0:100::1"),
    ],
)
def test_flooded_network_is_limited_without_affecting_others(
    victims: tuple[str, ...], neighbour: str
) -> None:
    flood = Flood()
    count = 2 * int(BYTES_PER_S * BURST_S) // len(flood.reply)

    sent = [reply for host in victims for reply in flood.query(host, count)]

    complete = [reply for reply in sent if reply == flood.reply]
    truncated = [reply for reply in sent if reply and reply != flood.reply]
    assert 0.9 * BYTES_PER_S < sum(map(len, complete)) <= BYTES_PER_S * BURST_S
    assert 0.45 < len(truncated) / (len(sent) - len(complete)) < 0.55
    assert all(len(reply) <= len(QUERY) for reply in truncated)
    assert flood.query(neighbour, 1) == [flood.reply]
    flood.now_s += 0.1
    assert flood.query(victims[0], 50) == [flood.reply] * 50


def test_loopback_is_not_limited() -> None:
    flood = Flood()
    count = 3 * BYTES_PER_S // len(flood.reply)

    assert set(flood.query("127.0.0.1", count) + flood.query("::1", count)) == {flood.reply}


@pytest.mark.slow
def test_number_of_tracked_networks_is_bounded() -> None:
    flood = Flood()

    for number in range(2 * NETWORKS_MAX):
        flood.query(f"10.{number >> 8}.{number & 255}.1", 1)

    assert len(flood.rate._full_at_s) <= NETWORKS_MAX


@given(st.sampled_from(["web", "missing"]), st.sampled_from(["A", "SRV", "TXT"]), st.booleans())
def test_truncated_reply_has_only_the_question(name: str, kind: str, has_edns: bool) -> None:
    data = bytes(DNSRecord.question(f"{name}.service.waypost", kind).pack())
    if has_edns:
        data = data[:11] + b"\x01" + data[12:] + b"\x00\x00\x29\x10\x00" + bytes(6)
    reply = with_instances(3).send(data)
    assert reply is not None

    truncated = DNSRecord.parse(write_truncated(reply))

    assert (truncated.header.tc, truncated.header.rcode, truncated.rr, truncated.auth) == (
        1,
        0,
        [],
        [],
    )
    assert truncated.header.id == DNSRecord.parse(data).header.id
    assert str(truncated.q.qname) == f"{name}.service.waypost."
    assert len(truncated.ar) == has_edns


@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
async def test_remote_client_over_the_limit_gets_truncated_replies(
    host: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy machine cannot send queries fast enough to reach the real limit.
    monkeypatch.setattr("waypost._server.api.dns.udp.BYTES_PER_S", 1_000)
    monkeypatch.setattr("waypost._server.api.dns.udp._LOCAL", "none")  # Limit loopback too.
    loop = asyncio.get_running_loop()

    async with running_dns(host=host) as dns:
        for number in range(3):
            await dns.register("web", f"i{number}", f"10.0.0.{number}")

        replies: list[DNSRecord] = []
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            client.connect(("127.0.0.1", dns.address[1]))
            for _ in range(100):
                client.send(QUERY)
            async with asyncio.timeout(TIMEOUT_S):
                while not replies or not replies[-1].header.tc:
                    replies.append(DNSRecord.parse(await loop.sock_recv(client, 65_535)))

        *complete, truncated = replies
        assert {len(reply.rr) for reply in complete} == {3}
        assert truncated.rr == []
        counted = {
            each.name: each.samples[0][1] for each in dns.registry.metrics.collect() if each.samples
        }
        assert counted["waypost_dns_limited_total"] > 0
