"""The reuse of a TLS connection between two proxies."""

import asyncio
import socket
import struct
import sys
import time
from collections.abc import AsyncIterator
from math import inf
from pathlib import Path

import pytest

from tests.support.proxy_pair import ProxyPair, proxy_pair, receive
from tests.support.waiting import wait_until
from waypost._apps.proxy.errors import ProxyError
from waypost._apps.proxy.inbound import caller as inbound_caller
from waypost._apps.proxy.inbound.entrance import AdmittedEnd
from waypost._apps.proxy.outbound import dialer
from waypost._base.net import reusable_tls
from waypost._base.net.reusable_tls import ReusableTls
from waypost._base.net.tunnel import TunnelEnd
from waypost._base.protocol.access.mutual_tls import LIFETIME_S, SPARE_S

pytestmark = pytest.mark.slow

END, BEGIN = bytes(4), b"\xff" * 4


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[ProxyPair]:
    async with proxy_pair(tmp_path) as pair:
        yield pair


async def exchange(pair: ProxyPair, count: int = 1) -> None:
    """Use some connections at the same time, and wait until all have ended."""
    sides = [(await pair.connect(), await pair.accept()) for _ in range(count)]
    for caller, program in sides:
        caller.send(b"ping")
        assert await receive(program) == b"ping"
        program.close()
        assert await receive(caller) == b""
        caller.close()
    await wait_until(
        lambda: all(
            isinstance(each, ReusableTls) and each.is_spare
            for each in (*pair.connections, *pair.entrance.connections)
        )
    )


async def spare_of(pair: ProxyPair) -> ReusableTls:
    await exchange(pair)
    (spare,) = pair.dialer.spares
    return spare


async def test_connections_share_one_handshake(pair: ProxyPair) -> None:
    assert await spare_of(pair) is await spare_of(pair)


async def test_ended_use_cannot_affect_the_next_one(pair: ProxyPair) -> None:
    old = await pair.dialer.dial(pair.to, TunnelEnd, inf)
    (await pair.accept()).close()
    old.close()
    await wait_until(lambda: pair.dialer.spares)
    caller, program = await pair.connect(), await pair.accept()

    old.transport.write(b"old")
    old.transport.pause_reading()
    old.transport.write_eof()
    old.reset_now()
    old.time_out()

    caller.send(b"new")
    assert await receive(program) == b"new"
    program.send(b"reply")
    assert await receive(caller) == b"reply"


async def test_sender_learns_that_the_other_side_has_closed(pair: ProxyPair) -> None:
    end = await pair.dialer.dial(pair.to, TunnelEnd, inf)
    program = await pair.accept()

    end.close()

    with pytest.raises(ConnectionError):
        for _ in range(10_000):
            await asyncio.get_running_loop().sock_sendall(program, bytes(10_000))
            await asyncio.sleep(0)
    assert not pair.dialer.spares


@pytest.mark.parametrize("frames", [END, struct.pack("!I", 1), BEGIN * 2, BEGIN + END + BEGIN])
async def test_frame_out_of_order_ends_the_connection(pair: ProxyPair, frames: bytes) -> None:
    spare = await spare_of(pair)
    (inbound,) = pair.entrance.spares

    spare.transport.write(frames)

    await wait_until(inbound.transport.is_closing, timeout_s=SPARE_S / 2)


async def test_frames_may_arrive_byte_by_byte(pair: ProxyPair) -> None:
    await exchange(pair)
    (inbound,) = pair.entrance.spares
    _, program = await pair.connect(), await pair.accept()
    assert isinstance(inbound, ReusableTls)

    for byte in struct.pack("!I", 8) + END + BEGIN + END:
        inbound.data_received(bytes([byte]))

    received = b""
    while data := await receive(program):
        received += data
    assert received == END + BEGIN


async def test_revocation_closes_the_spares(pair: ProxyPair) -> None:
    await pair.enforce()
    await exchange(pair, 3)

    await pair.grant(may_call=False)

    assert all(each.transport.is_closing() for each in pair.entrance.spares)
    with pytest.raises(ProxyError, match="may not call"):
        await pair.connect()


async def test_each_use_needs_the_admission(pair: ProxyPair) -> None:
    await pair.enforce()
    await exchange(pair)
    authorizer = pair.inbound.authorizer
    authorizer._on_change = lambda: None  # This leaves the spare open.
    await pair.grant(may_call=False)

    with pytest.raises(ProxyError, match="may not call"):
        await pair.connect()


@pytest.mark.parametrize("limit_s", [inf, 0.1])
async def test_dead_spares_cost_no_call(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch, limit_s: float
) -> None:
    if limit_s < inf:
        monkeypatch.setattr("waypost._base.protocol.access.mutual_tls.REUSE_S", inf)
    await exchange(pair, 3)
    dead = set(pair.dialer.spares)
    for each in pair.entrance.spares:
        each.transport.pause_reading()

    caller, program = await pair.connect(limit_s), await pair.accept()

    caller.send(b"ping")
    assert await receive(program) == b"ping"
    assert all(each.transport.is_closing() for each in dead)


@pytest.mark.parametrize("clock", ["time", "monotonic"])
async def test_spare_ends_with_the_certificates_or_when_unused(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch, clock: str
) -> None:
    outbound, (inbound,) = await spare_of(pair), pair.entrance.spares

    monkeypatch.setattr(reusable_tls, clock, lambda: getattr(time, clock)() + LIFETIME_S + 1)

    for each in outbound, inbound:
        each.close_if_unused()
        assert each.transport.is_closing()


async def test_spare_with_an_expired_certificate_is_not_used(pair: ProxyPair) -> None:
    await exchange(pair)
    (inbound,) = pair.entrance.spares
    assert isinstance(inbound, ReusableTls)
    inbound._expires_at = 0

    await pair.connect()

    assert inbound.transport.is_closing()


@pytest.mark.parametrize("side", [dialer, inbound_caller], ids=["outbound", "inbound"])
async def test_spares_are_bounded(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch, side: object
) -> None:
    monkeypatch.setattr(side, "SPARES_MAX", 2)

    await exchange(pair, 3)

    await wait_until(lambda: len(pair.dialer.spares) <= 2 and len(pair.entrance.spares) <= 2)
    assert pair.dialer.spares


async def test_stop_closes_the_spares_and_lets_a_use_end(pair: ProxyPair) -> None:
    await exchange(pair, 2)
    caller, program = await pair.connect(), await pair.accept()

    await pair.inbound.stop_listening()

    program.send(b"last")
    program.shutdown(socket.SHUT_WR)
    assert await receive(caller) == b"last"
    caller.close()
    await wait_until(lambda: not (pair.connections or pair.entrance.connections))


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux shows the kernel's output.")
async def test_closed_use_waits_for_a_slow_reader(
    pair: ProxyPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = await pair.dialer.dial(pair.to, TunnelEnd, inf)
    (inbound,) = (each for each in pair.entrance.connections if isinstance(each, AdmittedEnd))
    end.set_reading(False)
    while not inbound.is_full:
        inbound.write(bytes(10_000))
    inbound.close()
    (tls,) = (each for each in pair.entrance.connections if isinstance(each, ReusableTls))
    monkeypatch.setattr(reusable_tls, "_END_S", 0)

    tls.close_if_unused()
    assert not tls.transport.is_closing()

    await pair.enforce()
    await pair.grant(may_call=False)
    await wait_until(lambda: tls not in pair.entrance.connections)
