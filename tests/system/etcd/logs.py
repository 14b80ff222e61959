"""Helpers that run the etcd log without a node, and record the entries that it delivers."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from tests.support.waiting import wait_until
from waypost._server.catalog.snapshot_format import dump
from waypost._server.catalog.state import Catalog
from waypost._server.engine.etcd.layout import keys_of
from waypost._server.engine.etcd.log import EtcdLog
from waypost._server.engine.etcd.log_reader import LogContents
from waypost._server.engine.etcd.log_setup import LogOpener
from waypost._server.engine.etcd.registry_setup import find_epoch
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import TimedOut, WaypostError


class EntryRecorder:
    """An ``EntryReceiver`` that records all callbacks."""

    def __init__(self) -> None:
        self.entries: list[tuple[int, int, bytes, int]] = []
        self.refusals: dict[int, WaypostError] = {}
        self.passed: list[int] = []
        self.restores: list[tuple[int, bytes]] = []
        self.end: WaypostError | None = None

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        self.entries.append((index, kind, payload, request_id))

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        self.restores.append((index, b"".join(chunks)))

    def refused(self, request_id: int, error: WaypostError) -> None:
        assert request_id not in self.refusals
        self.refusals[request_id] = error

    def caught_up(self, request_id: int) -> None:
        self.passed.append(request_id)

    def settled(self) -> None: ...

    def ended(self, error: WaypostError) -> None:
        self.end = error

    @property
    def payloads(self) -> list[bytes]:
        return [payload for _, _, payload, _ in self.entries]

    @property
    def request_ids(self) -> list[int]:
        return [request_id for *_, request_id in self.entries if request_id]

    async def wait_for(self, count: int) -> None:
        """Wait until at least ``count`` entries have been delivered."""
        await wait_until(lambda: len(self.entries) >= count, lambda: self.refusals)


class DelayingClient(EtcdClient):
    """A client that can delay the responses to reads, and then lose them."""

    is_lost = False

    def __init__(self, settings: EtcdSettings) -> None:
        super().__init__(settings)
        self.held = asyncio.Event()
        """Set once a response is being delayed."""
        self._may_pass = asyncio.Event()
        self._may_pass.set()

    def hold(self) -> None:
        self._may_pass.clear()

    def release(self) -> None:
        self._may_pass.set()

    async def snapshot_of(self, *args: object, **more: object) -> rpc.TxnResponse:
        response = await super().snapshot_of(*args, **more)  # type: ignore[arg-type]
        if not self._may_pass.is_set():
            self.held.set()
            await self._may_pass.wait()
            if self.is_lost:
                raise TimedOut("The response was lost.")
        return response


class LossyClient(EtcdClient):
    """A client that loses the responses to the next ``losses`` transactions."""

    losses = 0

    async def txn(self, *args: object, **more: object) -> rpc.TxnResponse:
        response = await super().txn(*args, **more)  # type: ignore[arg-type]
        if self.losses > 0:
            self.losses -= 1
            raise TimedOut("The response was lost.")
        return response


class Writer:
    """One node's log, and the entries that the log has delivered."""

    def __init__(
        self, log: EtcdLog, recorder: EntryRecorder, client: EtcdClient, found: LogContents
    ) -> None:
        self.log = log
        self.recorder = recorder
        self.client = client
        self._found = found

    async def start(self) -> None:
        """Follow the log from the position at which it was opened."""
        await self.log.start(self._found)

    async def append(self, payload: bytes, request_id: int) -> None:
        """Append an entry, and wait for the outcome."""
        self.log.append(payload, request_id)
        await wait_until(
            lambda: (
                request_id in self.recorder.request_ids
                or request_id in self.recorder.refusals
                or self.recorder.end
            )
        )


async def open_writer(settings: EtcdSettings, name: str, client: EtcdClient) -> Writer:
    cluster, epoch = await find_epoch(client, settings.prefix, may_create=True)
    found = await LogOpener(
        client, settings.prefix, cluster, epoch, name, lambda: dump(Catalog())
    ).open()
    recorder = EntryRecorder()
    log = EtcdLog(client, keys_of(settings.prefix, cluster, epoch), name, recorder)
    return Writer(log, recorder, client, found)


@contextlib.asynccontextmanager
async def writer(
    settings: EtcdSettings, name: str = "a", client: EtcdClient | None = None
) -> AsyncIterator[Writer]:
    client = client or EtcdClient(settings)
    opened = await open_writer(settings, name, client)
    await opened.start()
    try:
        yield opened
    finally:
        await opened.log.stop()
        client.close()
