"""Reply rate limiting prevents amplification attacks with spoofed source addresses."""

import asyncio
import contextlib
import socket

import pytest
from dnslib import DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.server.api.dns.serving import World, serving
from tests.unit.server.api.dns.test_replies import full
from waypost._server.api.dns.message import PAYLOAD_MAX, write_truncated
from waypost._server.api.dns.reply_rate import BURST_S, BYTES_PER_S, NETWORKS_MAX, ReplyRate

QUERY = bytes(DNSRecord.question("web.service.waypost", "SRV").pack())


class Flood:
    """A node that is asked in the name of others, on a clock of its own."""

    def __init__(self) -> None:
        reply = full(20).send(QUERY)
        assert reply is not None
        self.reply = reply
        self.now_s = 100.0
        self._turn = 0
        self.rate = ReplyRate(lambda: self.now_s, self._random)

    def _random(self) -> float:
        self._turn += 1
        return self._turn % 2 / 2

    def query(self, host: str, times: int) -> list[bytes]:
        """What leaves for a host that seems to ask so often at once."""
        return [self.rate.allowed(host, self.reply) for _ in range(times)]


@pytest.mark.parametrize(
    ("victims", "neighbour"),
    [
        (("192.0.2.1", "192.0.2.250"), "192.0.3.1"),
        (("2001:db8:0:1::1", "2001:db8:0:ff::2"), "2001:db8:0:100::1"),
    ],
)
def test_a_network_gets_no_more_than_its_share_and_others_do_not_suffer(
    victims: tuple[str, ...], neighbour: str
) -> None:
    flood = Flood()
    often = 2 * int(BYTES_PER_S * BURST_S) // len(flood.reply)

    left = [reply for host in victims for reply in flood.query(host, often)]

    whole = [reply for reply in left if reply == flood.reply]
    cut = [reply for reply in left if reply and reply != flood.reply]
    assert 0.9 * BYTES_PER_S < sum(map(len, whole)) <= BYTES_PER_S * BURST_S
    assert 0.45 < len(cut) / (len(left) - len(whole)) < 0.55
    assert all(len(reply) <= len(QUERY) for reply in cut)
    assert flood.query(neighbour, 1) == [flood.reply]
    flood.now_s += 0.1
    assert flood.query(victims[0], 50) == [flood.reply] * 50


def test_this_machine_is_answered_as_often_as_it_asks() -> None:
    flood = Flood()
    often = 3 * BYTES_PER_S // len(flood.reply)

    assert set(flood.query("127.0.0.1", often) + flood.query("::1", often)) == {flood.reply}


def test_forged_senders_from_everywhere_do_not_fill_the_memory() -> None:
    flood = Flood()

    for number in range(2 * NETWORKS_MAX):
        flood.query(f"10.{number >> 8}.{number & 255}.1", 1)

    assert len(flood.rate._full_at_s) <= NETWORKS_MAX


@given(st.sampled_from(["web", "nobody"]), st.sampled_from(["A", "SRV", "TXT"]), st.booleans())
def test_a_reply_that_is_cut_asks_its_reader_to_come_by_tcp(
    name: str, kind: str, has_edns: bool
) -> None:
    data = bytes(DNSRecord.question(f"{name}.service.waypost", kind).pack())
    if has_edns:
        data = data[:11] + b"\x01" + data[12:] + b"\x00\x00\x29\x10\x00" + bytes(6)
    reply = full(3).send(data)
    assert reply is not None

    cut = DNSRecord.parse(write_truncated(reply))

    assert (cut.header.tc, cut.header.rcode, cut.rr, cut.auth) == (1, 0, [], [])
    assert cut.header.id == DNSRecord.parse(data).header.id
    assert str(cut.q.qname) == f"{name}.service.waypost."
    assert len(cut.ar) == has_edns


def own_address() -> str:
    """An address of this machine that others can reach."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # nothing is sent
        except OSError:
            pytest.skip("this machine is in no network")
        return str(probe.getsockname()[0])


@pytest.mark.parametrize("is_everywhere", [True, False])
async def test_a_client_elsewhere_that_asks_too_often_is_told_to_come_by_tcp(
    is_everywhere: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A busy machine cannot send queries fast enough to reach the real limit.
    monkeypatch.setattr("waypost._server.api.dns.reply_rate.BYTES_PER_S", 1_000)
    here = own_address()

    async with serving(host="0.0.0.0" if is_everywhere else here) as world:
        world.address = (here, world.address[1])
        for number in range(30):
            await world.register("web", f"i{number}", f"10.0.0.{number}")

        while len(reply := await last_of_many(world)) > len(QUERY):
            assert len(reply) <= PAYLOAD_MAX

        assert DNSRecord.parse(reply).header.tc == 1
        counted = {
            each.name: each.samples[0][1]
            for each in world.registry.metrics.collect()
            if each.samples
        }
        assert counted["waypost_dns_limited_total"] > 0


async def last_of_many(world: World) -> bytes:
    """Ask a hundred times at once, and return the last reply; some may get none."""
    loop = asyncio.get_running_loop()
    reply = b""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)
        client.connect(world.address)
        for _ in range(100):
            client.send(QUERY)
        with contextlib.suppress(TimeoutError):
            for _ in range(100):
                async with asyncio.timeout(0.2 if reply else 10):
                    reply = await loop.sock_recv(client, 65_535)
    return reply
