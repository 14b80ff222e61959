"""Helpers that run the etcd log without a node, and record the entries that it delivers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Catalog
from waypost._server.engine.etcd.layout import keys_of
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_reader import Found
from waypost._server.engine.etcd.log_setup import find_epoch, open_epoch
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import EtcdClient
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost.errors import TimedOut, WaypostError


class RecordingFollower:
    """A follower that keeps everything."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, int, bytes, int]] = []
        self.refusals: dict[int, WaypostError] = {}
        self.passed: list[int] = []
        self.restores: list[tuple[int, bytes]] = []
        self.end: WaypostError | None = None
        self._changed = asyncio.Event()

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        self.entries.append((index, kind, payload, request_id))
        self._changed.set()

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        self.restores.append((index, b"".join(chunks)))
        self._changed.set()

    def refused(self, request_id: int, error: WaypostError) -> None:
        assert request_id not in self.refusals
        self.refusals[request_id] = error
        self._changed.set()

    def caught_up(self, request_id: int) -> None:
        self.passed.append(request_id)
        self._changed.set()

    def settled(self) -> None: ...

    def ended(self, error: WaypostError) -> None:
        self.end = error
        self._changed.set()

    @property
    def payloads(self) -> list[bytes]:
        return [payload for _, _, payload, _ in self.entries]

    @property
    def request_ids(self) -> list[int]:
        return [request_id for *_, request_id in self.entries if request_id]

    async def count(self, number: int) -> None:
        """Wait for so many entries."""
        await self.until(lambda: len(self.entries) >= number)

    async def until(self, condition: object, seconds: float = 30.0) -> None:
        assert callable(condition)
        async with asyncio.timeout(seconds):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


class Holding(EtcdClient):
    """A client that can keep back what etcd answers to reads, and lose it."""

    is_lost = False

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.held = asyncio.Event()
        """One is kept back."""
        self._may_pass = asyncio.Event()
        self._may_pass.set()

    def hold(self) -> None:
        self._may_pass.clear()

    def let_go(self) -> None:
        self._may_pass.set()

    async def snapshot_of(self, *args: object, **more: object) -> rpc.TxnResponse:
        response = await super().snapshot_of(*args, **more)  # type: ignore[arg-type]
        if not self._may_pass.is_set():
            self.held.set()
            await self._may_pass.wait()
            if self.is_lost:
                raise TimedOut("lost on its way")
        return response


class Forgetful(EtcdClient):
    """A client that loses what etcd answers to the next so many transactions."""

    losses = 0

    async def txn(self, *args: object, **more: object) -> rpc.TxnResponse:
        response = await super().txn(*args, **more)  # type: ignore[arg-type]
        if self.losses > 0:
            self.losses -= 1
            raise TimedOut("lost on its way")
        return response


class Writer:
    """One node's log and what it heard."""

    def __init__(
        self, log: EtcdLog, follower: RecordingFollower, client: EtcdClient, found: Found
    ) -> None:
        self.log = log
        self.follower = follower
        self.client = client
        self._found = found

    async def start(self) -> None:
        """Follow the log from where it was found."""
        await self.log.start(self._found)

    async def append(self, payload: bytes, request_id: int) -> None:
        """Append, and wait for the answer."""
        self.log.append(payload, request_id)
        await self.follower.until(
            lambda: (
                request_id in self.follower.request_ids
                or request_id in self.follower.refusals
                or self.follower.end
            )
        )


async def opened(settings: EtcdSettings, name: str, client: EtcdClient) -> Writer:
    cluster, epoch = await find_epoch(client, settings.prefix)
    found = await open_epoch(client, settings.prefix, cluster, epoch, name, lambda: dump(Catalog()))
    follower = RecordingFollower()
    log = EtcdLog(client, keys_of(settings.prefix, cluster, epoch), name, follower)
    return Writer(log, follower, client, found)


@contextlib.asynccontextmanager
async def writer(
    settings: EtcdSettings, name: str = "a", client: EtcdClient | None = None
) -> AsyncIterator[Writer]:
    client = client or EtcdClient(settings)
    it = await opened(settings, name, client)
    await it.start()
    try:
        yield it
    finally:
        await it.log.stop()
        client.close()
