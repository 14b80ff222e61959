"""Generated connections through both proxies, which share TLS connections. Every byte is checked.

For a longer run, use ``python -m tests.unit.apps.proxy.test_reuse_generated SECONDS``.
"""

import asyncio
import socket
import struct
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Literal

import pytest
import uvloop

from tests.support.proxy_pair import ProxyPair, proxy_pair, receive
from tests.support.waiting import TIMEOUT_S, wait_until
from waypost._apps.proxy.errors import ProxyError

pytestmark = pytest.mark.slow

LOOPS = asyncio.new_event_loop, uvloop.new_event_loop
SIZES = 0, 1, 4, 100, 16_380, 16_384, 70_000, 400_000
Ending = Literal["half-close", "close", "close early", "reset"]


@dataclass
class Side:
    """A caller or a program. It closes after its output and its input, or early in between."""

    output: bytes
    ending: Ending
    is_slow: bool
    rng: Random
    input: bytearray = field(default_factory=bytearray)
    sent: int = 0
    has_eof: bool = False
    has_error: bool = False

    @staticmethod
    def generate(rng: Random) -> Side:
        endings: list[Ending] = ["half-close", "close", "close early", "reset"]
        # Some of the data looks like frames.
        filler = rng.choice((b"", bytes(4), b"\xff" * 4))
        output = (filler + rng.randbytes(size := rng.choice(SIZES)) + filler)[-size:][:size]
        ending = rng.choices(endings, (8, 8, 1, 1))[0]
        return Side(output, ending, rng.random() < 0.2, Random(rng.random()))

    @property
    def is_graceful(self) -> bool:
        return self.ending in ("half-close", "close")

    async def play(self, sock: socket.socket, expected: int) -> None:
        with sock:
            if self.is_slow:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 16)
            if self.is_graceful:
                limit = expected if self.ending == "close" else sys.maxsize
                await asyncio.gather(self._send(sock, len(self.output)), self._read(sock, limit))
                return
            await self._send(sock, self.rng.randint(0, min(len(self.output), 20_000)))
            await self._read(sock, self.rng.randint(0, min(expected, 20_000)), 0.01)
            if self.ending == "reset":
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    async def _send(self, sock: socket.socket, size: int) -> None:
        try:
            while self.sent < size:
                end = min(size, self.sent + self.rng.choice((3, 1_000, 100_000)))
                await asyncio.get_running_loop().sock_sendall(sock, self.output[self.sent : end])
                self.sent = end
                await asyncio.sleep(0)
            if self.ending == "half-close":
                sock.shutdown(socket.SHUT_WR)
        except OSError:
            self.has_error = True

    async def _read(self, sock: socket.socket, size: int, timeout_s: float | None = None) -> None:
        try:
            async with asyncio.timeout(timeout_s):
                while len(self.input) < size and not self.has_eof:
                    await asyncio.sleep(self.rng.random() * 0.02 * self.is_slow)
                    self.input += (data := await receive(sock))
                    self.has_eof = not data
        except OSError:
            self.has_error = True

    def check(self, other: Side, *, was_revoked: bool) -> None:
        assert other.output.startswith(self.input), "A byte is wrong."
        if self.is_graceful and other.is_graceful and not was_revoked:
            assert (self.input == other.output, self.has_error) == (True, False)
        elif self.has_eof and not (self.has_error or other.has_error) and not self.sent:
            # With output of its own, a side may lose the end, as on a direct connection.
            assert other.ending != "reset", "A reset looks like a normal end."
            assert len(self.input) == other.sent, "A cut looks like a normal end."


class Run:
    def __init__(self, pair: ProxyPair, seed: int) -> None:
        self._pair, self._rng, self._opening = pair, Random(seed), asyncio.Lock()
        self.counts = Counter[str]()

    async def play(self, rounds: int) -> None:
        await self._pair.enforce()
        async with asyncio.TaskGroup() as group:
            for _ in range(6):
                group.create_task(self._connect(Random(self._rng.random()), rounds))
        connections = self._pair.connections, self._pair.entrance.connections
        await wait_until(lambda: all(hasattr(e, "is_spare") for some in connections for e in some))

    async def _connect(self, rng: Random, rounds: int) -> None:
        pair, counts = self._pair, self.counts
        for _ in range(rounds):
            caller, program = Side.generate(rng), Side.generate(rng)
            async with self._opening:  # The program accepts the connections in the same order.
                if (counts["new"] + counts["reused"]) % 100 == 50:
                    await self._revoke()
                counts["reused" if pair.dialer.spares else "new"] += 1
                near, far = await pair.connect(), await self._accept()
                revocations = counts["revocations"]
            async with asyncio.timeout(TIMEOUT_S):
                await asyncio.gather(
                    caller.play(near, len(program.output)), program.play(far, len(caller.output))
                )
            for one, other in (caller, program), (program, caller):
                one.check(other, was_revoked=counts["revocations"] > revocations)
            counts["bytes"] += len(caller.input) + len(program.input)

    async def _accept(self) -> socket.socket:
        """Skip the connections of spares that were too slow on a busy machine."""
        sock = await self._pair.accept()
        while True:
            try:
                later = self._pair.program.accept()[0]
            except BlockingIOError:
                return sock
            sock.close()
            (sock := later).setblocking(False)

    async def _revoke(self) -> None:
        self.counts["revocations"] += 1
        await self._pair.grant(may_call=False)
        with pytest.raises(ProxyError):
            await self._pair.connect()
        with pytest.raises(BlockingIOError):
            self._pair.program.accept()
        await self._pair.grant(may_call=True)


def run(directory: Path, seed: int, rounds: int) -> Counter[str]:
    async def play() -> Counter[str]:
        errors = list[object]()
        asyncio.get_running_loop().set_exception_handler(lambda _, error: errors.append(error))
        async with proxy_pair(directory) as pair:
            await (generated := Run(pair, seed)).play(rounds)
        assert not errors
        return generated.counts

    with asyncio.Runner(loop_factory=LOOPS[seed % 2]) as runner:
        return runner.run(play())


@pytest.mark.parametrize("seed", [0, 1], ids=["asyncio", "uvloop"])
def test_reused_connections_deliver_exactly_their_own_bytes(tmp_path: Path, seed: int) -> None:
    counts = run(tmp_path, seed, 50)

    assert counts["reused"] > counts["new"]
    assert counts["revocations"]


def main() -> None:
    ends_s, total, seed = time.monotonic() + float(sys.argv[1]), Counter[str](), 2
    while time.monotonic() < ends_s:
        with tempfile.TemporaryDirectory() as directory:
            total += run(Path(directory), seed, 200)
        print(f"Seed {seed}: {dict(total)}", flush=True)
        seed += 1


if __name__ == "__main__":
    main()
