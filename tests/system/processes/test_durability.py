"""Acknowledged writes survive a crash, and rejected writes are never applied."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from tests.support.process_cluster import request_once
from tests.support.processes import NodeProcess
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.native import provider_wire, wire
from waypost._base.protocol.native.commands import ClientCommand, Deregister, Refused, Register
from waypost._base.protocol.native.frames import FrameReader, encode_frame
from waypost.model import Instance

WRITERS = 8
IDS = 20
WRITES_PER_ROUND_MIN = 100
"""A round with fewer acknowledged writes would show little."""


class Ledger(msgspec.Struct):
    """The lowest and the highest version that one instance may have after a crash."""

    acknowledged: int = 0
    sent: int = 0


class Writer(asyncio.Protocol):
    """Keeps four writes of new instance versions in flight, including some that must be refused."""

    def __init__(self, number: int, ledgers: dict[str, Ledger], seed: int) -> None:
        self._number = number
        self._ledgers = ledgers
        self._random = random.Random(seed)
        self._reader = FrameReader(wire.RESPONSE_BYTES_MAX)
        self._in_flight: dict[int, list[tuple[str, int]]] = {}
        self._next = 1
        self._transport: asyncio.Transport
        self.refused = 0
        self.acknowledged = 0
        self.closed = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        transport.write(encode_frame(wire.HELLO, 0, wire.encode(wire.Hello(1))))
        for _ in range(4):
            self._write()

    def connection_lost(self, error: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)

    def data_received(self, data: bytes) -> None:
        for kind, frame_id, body in self._reader.feed(data):
            if kind == wire.OUTCOMES:
                written = self._in_flight.pop(frame_id)
                for (name, version), outcome in zip(
                    written, provider_wire.decode_outcomes(body).outcomes, strict=True
                ):
                    if isinstance(outcome, Refused):
                        assert version == 0, outcome
                        self.refused += 1
                    else:
                        assert version > 0, f"{name} should have been refused"
                        ledger = self._ledgers[name]
                        ledger.acknowledged = max(ledger.acknowledged, version)
                        self.acknowledged += 1
                self._write()
            elif kind == wire.FAULT:
                self.refused += 1
                self._write()

    def _write(self) -> None:
        commands: list[ClientCommand] = []
        written: list[tuple[str, int]] = []
        for _ in range(self._random.randint(1, 12)):
            name = f"w{self._number}-{self._random.randrange(IDS)}"
            ledger = self._ledgers.setdefault(name, Ledger())
            ledger.sent += 1
            commands.append(
                Register(Instance("durable", name, "127.1.0.1", 8000, version=str(ledger.sent)))
            )
            written.append((name, ledger.sent))
        if self._random.random() < 0.2:
            commands.append(Deregister("durable", "never-was"))
            written.append(("never-was", 0))
        if self._random.random() < 0.1:  # The API rejects this whole write.
            bad = Register(Instance("durable", f"refused-{self._number}", "127.1.0.1", 0))
            body = wire.encode([bad, *commands])
            self._transport.write(encode_frame(wire.WRITE, self._next, body))
            self._next += 1
            return
        self._in_flight[self._next] = written
        self._transport.write(encode_frame(wire.WRITE, self._next, wire.encode(commands)))
        self._next += 1


async def _start_writers(address: str, ledgers: dict[str, Ledger], seed: int) -> list[Writer]:
    loop = asyncio.get_running_loop()
    writers = [Writer(n, ledgers, seed * 1000 + n) for n in range(WRITERS)]
    for writer in writers:
        await loop.create_connection(lambda writer=writer: writer, *split_host_port(address))
    await wait_until(
        lambda: (
            sum(each.acknowledged for each in writers) > WRITES_PER_ROUND_MIN
            and sum(each.refused for each in writers) > 1
        ),
        "the node has acknowledged and refused enough writes",
    )
    return writers


async def _versions(address: str) -> dict[str, int]:
    response = await request_once(address, wire.RESOLVE, wire.Resolve("durable"))
    instances = (record.instance for record in wire.decode_resolved(response).records)
    return {instance.id: int(instance.version) for instance in instances}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[NodeProcess]:
    with NodeProcess(directory=tmp_path / "data") as node:
        yield node


# A start replays up to 16 MiB of log, so 200 rounds can take 15 minutes on a busy machine.
@pytest.mark.parametrize(
    "rounds", [5, pytest.param(200, marks=[pytest.mark.prove, pytest.mark.timeout(2700)])]
)
async def test_kill_under_load_keeps_exactly_the_accepted_writes(
    node: NodeProcess, rounds: int
) -> None:
    ledgers: dict[str, Ledger] = {}
    rng = random.Random(20)
    acknowledged = refused = 0

    for number in range(rounds):
        writers = await _start_writers(node.address, ledgers, number)
        await asyncio.sleep(rng.uniform(0, 0.25))  # The moment of the crash is random.
        node.kill()
        for writer in writers:
            await writer.closed
            acknowledged += writer.acknowledged
            refused += writer.refused

        versions = await _versions(node.start().address)
        for name, ledger in ledgers.items():
            assert ledger.acknowledged <= versions.get(name, 0) <= ledger.sent, (number, name)
        assert versions.keys() <= ledgers.keys(), "A refused write was applied."

    assert node.stop().code == 0
    print(f"{rounds} kills: {acknowledged} writes acknowledged, {refused} refused, none lost")


async def test_clean_restart_keeps_the_applied_state(node: NodeProcess) -> None:
    for writer in await _start_writers(node.address, {}, 1):
        writer._transport.abort()
    before = await _versions(node.address)

    assert node.stop().code == 0
    after = await _versions(node.start().address)

    assert before
    assert all(after[name] >= version for name, version in before.items())
