"""The reuse of TLS connections by HTTP libraries, against a real inbound proxy."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from functools import partial
from math import inf
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.proxy_pair import ProxyPair, proxy_pair, receive
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._base.protocol.access.mutual_tls import LIFETIME_S, SPARE_S
from waypost._client.calls.mutual_tls import MutualTls
from waypost._client.consumer import spares as module
from waypost._client.consumer.spares import Spares, Use

pytestmark = pytest.mark.slow


class Caller:
    """Opens blocking connections through the pair's inbound proxy."""

    def __init__(self, pair: ProxyPair) -> None:
        self.pair = pair
        self.spares = Spares()
        self.certificate = pair.to.mutual_tls.certificate
        self.opened = 0
        """The number of TCP connections."""

    async def connect(self) -> Any:
        address = self.pair.to.host, self.pair.to.port

        def open_socket() -> socket.socket:
            self.opened += 1
            return socket.create_connection(address, TIMEOUT_S)

        context = MutualTls(self.certificate, self.pair.to.mutual_tls.server_name, self.spares)
        return await asyncio.to_thread(partial(context.connect, address, open_socket, TIMEOUT_S))

    async def open(self) -> tuple[Use, socket.socket]:
        """Return a use and the program's end of it."""
        use = await self.connect()
        assert isinstance(use, Use)
        return use, await self.pair.accept()

    async def finish(self, use: Use, program: socket.socket) -> None:
        """Exchange a byte in each direction, and let the program close first."""
        use.sendall(b"?")
        assert await receive(program) == b"?"
        program.send(b"!")
        program.close()
        with use.makefile() as file:
            assert await asyncio.to_thread(file.read) == b"!"
        use.close()

    async def call(self) -> None:
        await self.finish(*await self.open())


@pytest.fixture
async def caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Caller]:
    monkeypatch.setattr("waypost._base.protocol.access.mutual_tls.REUSE_S", inf)
    async with proxy_pair(tmp_path) as pair:
        caller = Caller(pair)
        yield caller
        caller.spares.close()


async def test_calls_share_one_handshake(caller: Caller) -> None:
    for _ in range(5):
        await caller.call()

    assert caller.opened == 1


@pytest.mark.parametrize("size", [16_380, 16_381, 250_000])
async def test_large_write_arrives_whole_and_leaves_a_spare(
    caller: Caller, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "_BLOCKING_FRAME_BYTES", 100_000)
    data = Random(1).randbytes(size)
    use, program = await caller.open()

    sending = asyncio.create_task(asyncio.to_thread(use.send, data))
    received = b""
    while len(received) < size and (part := await receive(program)):
        received += part

    assert (await sending, received) == (size, data)
    await caller.finish(use, program)
    await caller.call()
    assert caller.opened == 1


async def test_timeout_of_a_large_write_applies_to_each_piece(caller: Caller) -> None:
    pieces: list[bytes] = []
    tls: Any = SimpleNamespace(sock=SimpleNamespace(sendall=pieces.append))

    Use(tls, caller.spares).send(bytes(4 << 20))

    assert sum(map(len, pieces)) > 4 << 20
    assert max(map(len, pieces)) <= 64 << 10


async def test_child_leaves_a_use_alone_before_its_callbacks_have_run(
    caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    use, program = await caller.open()
    with monkeypatch.context() as child:
        child.setattr(module.os, "getpid", lambda: 0)
        use.close()
    program.close()

    await caller.call()

    assert caller.opened == 2


async def test_closed_use_cannot_reach_the_next(caller: Caller) -> None:
    first, program = await caller.open()
    await caller.finish(first, program)
    second = await caller.open()

    for action in partial(first.send, b"x"), partial(first.recv, 1), partial(first.shutdown, 2):
        with pytest.raises(OSError, match="Bad file descriptor"):
            action()
    first.close()

    await caller.finish(*second)
    assert caller.opened == 1


@pytest.mark.parametrize("is_begun", [False, True])
async def test_unread_response_never_reaches_the_next_use(caller: Caller, is_begun: bool) -> None:
    use, program = await caller.open()
    program.send(b"200\nprivate")
    program.close()
    if is_begun:
        assert await asyncio.to_thread(use.recv, 1) == b"2"
    use.close()

    await caller.call()

    assert caller.opened == 2


async def test_program_that_ignores_the_end_loses_its_connection(caller: Caller) -> None:
    use, program = await caller.open()

    use.close()

    assert await receive(program) == b""
    await wait_until(lambda: not caller.spares._spares, "the sweep closes the connection")


async def test_connection_closes_after_a_timeout(caller: Caller) -> None:
    use, _ = await caller.open()
    use.settimeout(0.001)
    with pytest.raises(TimeoutError):
        use.recv(1)

    use.close()

    assert not caller.spares._spares


async def test_spare_that_dies_unnoticed_loses_no_request(
    caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await caller.call()
    await wait_until(lambda: caller.pair.entrance.spares)
    monkeypatch.setattr(module.TlsConnection, "is_intact", lambda _: True)
    for spare in list(caller.pair.entrance.spares):
        spare.reset_now()

    await caller.call()

    assert caller.opened == 2


async def test_spare_gives_no_access_after_the_grant_has_ended(caller: Caller) -> None:
    await caller.pair.enforce()
    await caller.call()
    await caller.pair.grant(may_call=False)

    for opened in 3, 4:  # The second call does not try a use.
        with await caller.connect() as ordinary:
            assert (type(ordinary), caller.opened) == (socket.socket, opened)


async def test_renewed_certificate_gets_its_own_connection(caller: Caller) -> None:
    await caller.call()
    caller.certificate = replace(caller.certificate)

    await caller.call()

    assert caller.opened == 2


@pytest.mark.parametrize(("clock", "later_s"), [("time", LIFETIME_S), ("monotonic", SPARE_S)])
async def test_old_spare_closes(
    caller: Caller, monkeypatch: pytest.MonkeyPatch, clock: str, later_s: float
) -> None:
    await caller.call()
    await wait_until(lambda: caller.pair.entrance.spares)

    monkeypatch.setattr(module, clock, lambda: getattr(time, clock)() + later_s + 1)

    await wait_until(lambda: not caller.pair.entrance.spares, "the spare closes")


async def test_spares_are_bounded(caller: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "SPARES_MAX", 2)

    for ends in [await caller.open() for _ in range(5)]:
        await caller.finish(*ends)

    assert len(caller.spares._spares) == 2
