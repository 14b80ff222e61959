"""The ordered log over etcd: append, one stream of entries, barrier, seal.

One watch over ``P/head`` and ``P/log/`` gives every entry once and in order; a connection that
breaks is taken up where the log stands, and where etcd has compacted that away, what is missing is
read, or a snapshot loaded.

Always true: entries are handed over in the order of their indexes, each once; every token gets
exactly one answer; nothing is handed over after a Seal.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Coroutine
from typing import Any, Final, Protocol

from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL
from waypost._server.engine.etcd.layout import Keys, LogEntry, SnapshotHead, entries_in
from waypost._server.engine.etcd.log_reader import Found, Position, read
from waypost._server.engine.etcd.writer import Item, Writer, new_item
from waypost._server.interop.etcd import rpc
from waypost._server.interop.etcd.client import Compacted, EtcdClient
from waypost.errors import CorruptData, TimedOut, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

FRESH_S: Final = 1.0
"""How often a node that hears nothing asks whether there is nothing to hear."""
_RETRY_S: Final = 0.1
_LEAVE_S: Final = 2.0
RESPONSE_TIMEOUT_S: Final = 15.0
"""Of an entry that waits behind others which are given up one after the other: never longer."""
_NO_REQUEST: Final = (0, 0.0)


class EntryReceiver(Protocol):
    """Who the entries are for."""

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        """The entry at ``index``; ``token`` is 0 unless this log's ``append`` proposed it."""
        ...

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        """So much is missing that the state must be replaced: by the one after entry ``index``.

        ``chain`` is that entry's.
        """
        ...

    def refused(self, request_id: int, error: WaypostError) -> None:
        """What was appended or asked for did not happen (``TimedOut``: or may have, or may yet)."""
        ...

    def caught_up(self, request_id: int) -> None:
        """All that was committed before ``barrier(token)`` has been handed over."""
        ...

    def settled(self) -> None:
        """The next batch can be taken."""
        ...

    def ended(self, error: WaypostError) -> None:
        """This node can follow the log no more; nothing that waits is answered after this."""
        ...


class EtcdLog:
    """One node's part in the log of one epoch."""

    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        node: str,
        follower: EntryReceiver,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.client = client
        self.keys = keys
        self.base = 0
        """Index of the entry before the log."""
        self.position = Position(1, 0)
        """How far the log was handed over."""
        self.snapshot: SnapshotHead | None = None
        self.bytes_since_snapshot = 0
        self.entries_since_snapshot = 0
        self.is_sealed = False
        self.fresh_ns = 0
        """What was handed over is no older than what was committed at this moment of the clock."""
        self._clock = clock
        self._follower = follower
        self.writer = Writer(client, keys, node, self)
        self._request_ids: dict[bytes, tuple[int, float]] = {}
        self._barriers: list[int] = []
        self._passing: list[tuple[int, int, list[int]]] = []
        self._read_wanted = asyncio.Event()
        self.tasks: list[asyncio.Task[None]] = []
        self._failure: WaypostError | None = None

    # Life

    async def start(self, found: Found) -> None:
        """Hand over what was found, take this node's name over, and follow the log from there."""
        self.base = found.init.s
        self.position = Position(1, 0)  # an earlier start may have failed half-way
        await self._take(found)
        if self.is_sealed:
            return
        await self.writer.take_over()
        self.fresh_ns = self._clock()
        self.tasks = [
            asyncio.create_task(self._guarded(part))
            for part in (self.writer.run, self._watch, self._confirm)
        ]

    async def stop(self) -> None:
        """Finish what is on its way, and leave; the caller answers for what is not."""
        goes_in_peace = self._failure is None and self.is_started
        try:
            async with asyncio.timeout(_LEAVE_S):
                if goes_in_peace:
                    await self.writer.drained()
        except TimeoutError:
            log.warning("left etcd with a write under way")
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)
        if goes_in_peace:
            try:
                await self.writer.give_back()
            except WaypostError as error:
                log.info("the name of this node stays taken until its next start: %s", error)

    # Using it

    @property
    def index(self) -> int:
        """Of the last entry handed over."""
        return self._index(self.position.version)

    @property
    def is_started(self) -> bool:
        """Whether it is followed, and takes appends."""
        return bool(self.tasks)

    @property
    def is_busy(self) -> bool:
        """An entry is on its way: what comes now should pile up into the next."""
        return self.writer.is_busy

    @property
    def is_writable(self) -> bool:
        """Whether an append has a chance."""
        is_open = self.is_started and self._failure is None and not self.is_sealed
        return is_open and self.writer.is_reachable

    @property
    def transactions(self) -> tuple[int, float]:
        """How many entries were put, and the seconds that it took in all."""
        return self.writer.transactions, self.writer.seconds

    def append(
        self,
        payload: bytes,
        request_id: int,
        *,
        kind: int = KIND_BATCH,
        guard: tuple[bytes, int] | None = None,
    ) -> None:
        """Propose an entry; with a guard only as long as that key was created at that revision."""
        if self._failure is not None:
            self._follower.refused(request_id, self._failure)
        elif self.is_sealed:
            error = Unavailable("the log is sealed, and goes on elsewhere: retry in a moment")
            self._follower.refused(request_id, error)
        else:
            item = new_item(request_id, kind, payload, guard)
            self._request_ids[item.ulid] = request_id, time.monotonic() + RESPONSE_TIMEOUT_S
            self.writer.put(item)

    def barrier(self, request_id: int) -> None:
        """Ask for ``caught_up(token)``: a linearizable read."""
        if self._failure is not None:
            self._follower.refused(request_id, self._failure)
            return
        self._barriers.append(request_id)
        self._read_wanted.set()

    # What the writer tells

    def not_put(self, item: Item, error: WaypostError) -> None:
        """Pass on that an item is not in the log, or may not be."""
        if self._request_ids.pop(item.ulid, None) is not None:
            self._follower.refused(item.request_id, error)

    def settled(self) -> None:
        """Pass on that the next batch can be taken."""
        self._follower.settled()

    # Following

    async def _watch(self) -> None:
        is_broken = False
        while not self.is_sealed:
            start = self.position.revision + 1
            keys = self.keys
            request = rpc.watch_request(keys.head, keys.log_end, start, puts_only=True)
            try:
                async for response in self.client.watch(request):
                    is_broken = False
                    if self._took_seal(response):
                        return
            except Compacted:
                log.warning("etcd has compacted what this node was to hear: reading it")
                await self._read_on()
            except Unavailable as error:
                level = logging.DEBUG if is_broken else logging.WARNING
                log.log(level, "the watch of the log broke: %s", error)
                is_broken = True
                await asyncio.sleep(_RETRY_S)

    def _took_seal(self, response: rpc.WatchResponse) -> bool:
        for entry in entries_in(self.keys, response.events):
            self._hand_over(entry)
        self._pass_barriers()
        return self.is_sealed

    def _hand_over(self, entry: LogEntry) -> None:
        expected = self.position.version + 1
        if entry.version != expected:
            raise CorruptData(
                f"etcd: {self.keys.prefix}/head came to version {entry.version} after "
                f"{expected - 1}: it was deleted, or etcd was restored from a backup"
            )
        self.position = Position(entry.version, entry.mod_revision)
        self.bytes_since_snapshot += len(entry.payload)
        self.entries_since_snapshot += 1
        request_id, _ = self._request_ids.pop(entry.ulid, _NO_REQUEST)
        self.is_sealed = entry.kind == KIND_SEAL
        self._follower.entry(self._index(entry.version), entry.kind, entry.payload, request_id)

    async def _read_on(self) -> None:
        """Read what the watch can no longer tell."""
        try:
            found = await read(self.client, self.keys, self.position)
        except Unavailable as error:
            log.warning("%s", error)
            return
        assert found is not None
        await self._take(found)

    async def _take(self, found: Found) -> None:
        """Hand over what was read; first a state, if the follower lacks what led to it."""
        begun, init = found.snapshot, found.init
        if found.chunks:
            # What became of our own entries below a snapshot is in it, but not their outcomes.
            self._fail_requests(TimedOut("the change was overtaken: ask for the state"))
            index, chain = (init.s, init.chain) if begun is None else (begun.index, begun.chain)
            await self._follower.restored(index, chain, found.chunks)
        if begun is not None:
            self.snapshot = begun
            self.position = Position(begun.version, begun.mod_revision)
            self.bytes_since_snapshot = self.entries_since_snapshot = 0
        for entry in found.entries:
            self._hand_over(entry)
        self.position = found.position
        self._pass_barriers()

    # Reads

    async def _confirm(self) -> None:
        """Ask for the head, for all barriers that wait at once; and now and then for nobody."""
        while True:
            try:
                async with asyncio.timeout(FRESH_S):
                    await self._read_wanted.wait()
            except TimeoutError:
                pass
            self._read_wanted.clear()
            self._fail_late_requests()
            request_ids, self._barriers = self._barriers, []
            requested_at, requested_ns = asyncio.get_running_loop().time(), self._clock()
            known = self.position.version  # the watch may run ahead of the answer
            try:
                response = await self.client.snapshot_of(
                    [
                        rpc.get(self.keys.head),
                        rpc.get(self.writer.owner_key),
                        rpc.get(self.keys.seal),
                    ]
                )
            except (Unavailable, Compacted) as error:
                failed = Unavailable(f"no majority of etcd confirmed the read: {error}")
                for request_id in request_ids:
                    self._follower.refused(request_id, failed)
                self.writer.on_no_response(requested_at)
                continue
            self.writer.on_response()
            head, owner, seal = (each.one for each in response.ranges)
            if seal.create_revision and not head.create_revision:
                # Everyone else has left, and what is left is a tombstone.
                over = Unavailable("the log has ended, and goes on elsewhere: retry in a moment")
                for request_id in request_ids:
                    self._follower.refused(request_id, over)
                continue
            self.writer.check_owner(owner)
            if head.version < known:
                raise CorruptData(
                    f"etcd: {self.keys.prefix}/head stands at version {head.version}, and this "
                    f"node has seen {known}: etcd was restored from a backup"
                )
            self._passing.append((head.version, requested_ns, request_ids))
            self._pass_barriers()

    def _pass_barriers(self) -> None:
        while self._passing and self._passing[0][0] <= self.position.version:
            _, requested_ns, request_ids = self._passing.pop(0)
            self.fresh_ns = requested_ns
            for request_id in request_ids:
                self._follower.caught_up(request_id)

    # Ends

    async def _guarded(self, part: Callable[[], Coroutine[Any, Any, None]]) -> None:
        try:
            await part()
        except Exception as error:  # noqa: BLE001 - whatever it is, this node is of no use any more
            if self._failure is None:
                failure = (
                    error if isinstance(error, WaypostError) else CorruptData(f"etcd: {error!r}")
                )
                log.critical("this node can follow the log in etcd no more: %r", error)
                self._failure = failure
                self._request_ids.clear()
                self._barriers, self._passing = [], []
                self._follower.ended(failure)

    def _fail_requests(self, error: WaypostError) -> None:
        request_ids, self._request_ids = self._request_ids, {}
        for request_id, _ in request_ids.values():
            self._follower.refused(request_id, error)

    def _fail_late_requests(self) -> None:
        """Answer for what etcd has taken and the watch does not bring."""
        now = time.monotonic()
        while self._request_ids:
            ulid, (request_id, until) = next(iter(self._request_ids.items()))
            if until > now:
                return
            del self._request_ids[ulid]
            error = TimedOut("etcd has not told the change: ask for the state before retrying")
            self._follower.refused(request_id, error)

    def _index(self, version: int) -> int:
        return self.base + version - 1
