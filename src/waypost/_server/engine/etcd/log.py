"""An ordered log on top of etcd, with appends, read barriers and sealing.

A single watch on the epoch's ``head`` key and ``log/`` keys delivers the entries. After a
connection failure, the watch resumes from the last delivered entry. If etcd has compacted that
revision, the missing entries or a snapshot are read instead.

Here, a barrier is a linearizable read of etcd.

Invariants:

- Each entry is delivered exactly once, in index order.
- Each request id gets exactly one result.
- Nothing is delivered after the Seal.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any, Final, Protocol

import msgspec

from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.contract import KIND_BATCH, KIND_SEAL
from waypost._server.engine.etcd.layout import (
    Init,
    Keys,
    LogEntry,
    SnapshotHead,
    decoded,
    entries_in,
    new_ulid,
)
from waypost._server.engine.etcd.log_reader import LOG_START, LogContents, Position, read
from waypost._server.engine.etcd.restores import (
    loss_error,
    read_registry_id,
    require_not_restored,
    restore_error,
)
from waypost._server.engine.etcd.writer import Item, Writer
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import Compacted, EtcdClient, pause_after
from waypost._server.registry.freshness import CUT_OFF_MS
from waypost._server.registry.writes.timeouts import HUNG_NS
from waypost._server.runtime.tasks import cancel_all
from waypost.errors import CorruptData, Invalid, StorageFailed, TimedOut, Unavailable, WaypostError

log = logging.getLogger("waypost.consensus.etcd")

# How often an idle node checks with etcd that it is up to date, at the cost of one small read. Its
# data would otherwise appear increasingly stale.
FRESH_S: Final = 1.0

# How often a node checks that etcd accepts writes. Each check costs etcd one consensus round.
PROBE_S: Final = 2.0

# How often a node checks that etcd has a leader, while the node's data is older than `FRESH_S`. The
# first response then arrives well before the node would count as cut off.
_PING_S: Final = 0.25

# How long to wait for pending writes during shutdown. The timeout prevents an unreachable etcd from
# blocking the shutdown.
_LEAVE_S: Final = 2.0

# The timeout of an append, including its time in the queue. Appends are sent one at a time, so
# during an outage the timeouts of all queued appends would otherwise add up.
RESPONSE_TIMEOUT_S: Final = 15.0


class _PendingAppend(msgspec.Struct, frozen=True, gc=False):
    request_id: int
    deadline_s: float


# The stand-in for an entry that belongs to no pending append of this node.
_NO_REQUEST: Final = _PendingAppend(request_id=0, deadline_s=0.0)


class _ConfirmedReads(msgspec.Struct, frozen=True):
    """Reads that complete once the entries up to ``version`` of the head key are delivered."""

    version: int
    requested_ns: int
    request_ids: list[int]


class EntryReceiver(Protocol):
    """The callbacks through which ``EtcdLog`` delivers entries and request results."""

    def entry(self, index: int, kind: int, payload: bytes, request_id: int) -> None:
        """Handle a committed entry. ``request_id`` is 0 unless this node has appended it."""
        ...

    async def restored(self, index: int, chain: int, chunks: list[bytes]) -> None:
        """Replace the state with a snapshot.

        This is called when the entries that this node needs have been deleted from etcd. ``index``
        and ``chain`` are the index and header checksum of the last entry in the snapshot.
        """
        ...

    def refused(self, request_id: int, error: WaypostError) -> None:
        """Handle a failed append or read. After a ``TimedOut``, the append may still commit."""
        ...

    def caught_up(self, request_id: int) -> None:
        """Complete a linearizable read. All earlier entries have been delivered."""
        ...

    def settled(self) -> None:
        """Handle the completion of a write. The next batch can now be appended."""
        ...

    def ended(self, error: WaypostError) -> None:
        """Handle a fatal error. No further callbacks are made for pending requests."""
        ...


class EtcdLog:
    """One node's connection to the etcd log of an epoch.

    An append waits in ``_pending_appends`` while the writer sends it to etcd. It completes when the
    watch delivers its entry.

    A read waits in ``_unconfirmed_reads`` until etcd is asked for the end of the log. It then waits
    in ``_confirmed_reads`` until the watch has delivered the entries up to that end.

    ``start`` runs the writer, the watch and the periodic checks as background tasks. An error that
    ends one of these tasks is fatal, and all later requests are refused with it.
    """

    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        node: str,
        receiver: EntryReceiver,
        clock: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self.client = client
        self.keys = keys
        self.base = 0  # The index just before this epoch's first entry.
        self.position = LOG_START  # The position up to which entries have been delivered.
        self._last_entry: LogEntry | None = None
        self.snapshot: SnapshotHead | None = None
        self.bytes_since_snapshot = 0
        self.entries_since_snapshot = 0
        self.is_sealed = False
        self.fresh_ns = 0  # When this node was last known to have all committed entries.

        # The time at which the latest read completed. `fresh_ns` is when that read began.
        self._read_completed_ns = 0

        self._leader_seen_ns = 0  # When a ping last found that etcd has a leader.

        # The log's `registry_id` at the start. The id changes when an operator accepts the data of
        # an etcd that was restored from a backup.
        self._registry_id = ""

        self._clock = clock
        self._receiver = receiver
        self.writer = Writer(
            client, keys, node, on_failed=self._append_failed, on_settled=receiver.settled
        )

        # The appends whose entries have not been delivered yet, by ULID and in order.
        self._pending_appends: dict[bytes, _PendingAppend] = {}

        # The request ids of the reads that etcd has not been asked to confirm yet.
        self._unconfirmed_reads: list[int] = []

        self._confirmed_reads: list[_ConfirmedReads] = []
        self._read_wanted = asyncio.Event()
        self.tasks: list[asyncio.Task[None]] = []
        self._failure: WaypostError | None = None

    # Lifecycle

    async def start(
        self, contents: LogContents, admit: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        """Start following the log in etcd.

        This delivers the entries that were already read into ``contents``, takes over this node's
        name in etcd, and starts watching for new entries. Taking over the name stops any other
        node that has it, so ``admit`` runs first and may refuse this node by raising an error.
        """
        self.base = contents.init.previous_index
        self._registry_id = contents.init.registry_id
        # Reset the position, in case an earlier call failed partway.
        self.position = LOG_START
        await self._deliver_contents(contents)
        if self.is_sealed:
            return

        if admit is not None:
            await admit()
        await self.writer.take_over()
        self.fresh_ns = self._clock()
        self._read_completed_ns = self.fresh_ns

        parts = (
            self.writer.run,
            self._watch,
            self._keep_confirming_reads,
            self._keep_probing,
            self._keep_pinging,
        )
        self.tasks = [asyncio.create_task(self._guarded(part)) for part in parts]

    async def stop(self) -> None:
        """Finish the writes in flight and stop. The caller must fail any remaining requests."""
        is_graceful = self._failure is None and self.is_started
        try:
            async with asyncio.timeout(_LEAVE_S):
                if is_graceful:
                    await self.writer.drained()
        except TimeoutError:
            log.warning("Disconnected from etcd with a write still in flight.")

        await cancel_all(self.tasks)
        if is_graceful:
            try:
                await self.writer.give_back()
            except WaypostError as error:
                log.info(
                    "Could not release this node's name in etcd. The name stays in use until "
                    "the node restarts: %s",
                    error,
                )

    # Status and requests

    @property
    def index(self) -> int:
        """The index of the last delivered entry."""
        return self.base + self.position.version - 1

    @property
    def is_started(self) -> bool:
        """True once this node is watching the log and can append to it."""
        return bool(self.tasks)

    @property
    def is_busy(self) -> bool:
        """True while an append is in flight. The caller should batch new commands meanwhile."""
        return self.writer.is_busy

    @property
    def is_writable(self) -> bool:
        is_open = self.is_started and self._failure is None and not self.is_sealed
        return is_open and self.writer.is_reachable and not self.writer.rejection

    @property
    def has_quorum(self) -> bool:
        """True if etcd has a quorum and still confirms reads, even if it does so slowly.

        Reads wait for etcd's disks, so their age alone cannot distinguish a slow etcd from an
        unreachable one.
        """
        now_ns = self._clock()
        # A completed read and a ping both prove that etcd had a leader.
        leader_age_ns = now_ns - max(self.fresh_ns, self._leader_seen_ns)
        has_leader = leader_age_ns <= CUT_OFF_MS * 1_000_000
        confirms_reads = now_ns - self._read_completed_ns < HUNG_NS
        return has_leader and confirms_reads and self.writer.is_reachable

    def problems(self) -> Iterator[NodeProblem]:
        writer = self.writer
        if writer.rejection:
            yield NodeProblem("EtcdFailing", "critical", writer.rejection)
        elif not writer.is_reachable and writer.failure:
            yield NodeProblem("EtcdFailing", "critical", writer.failure)

    @property
    def transactions(self) -> tuple[int, float]:
        """The number of entries written and the total duration of those writes in seconds."""
        return self.writer.transactions, self.writer.seconds

    def append(
        self,
        payload: bytes,
        request_id: int,
        *,
        kind: int = KIND_BATCH,
        guard: tuple[bytes, int] | None = None,
    ) -> None:
        """Propose a log entry.

        ``guard`` is an optional pair of an etcd key and a revision. The entry is then appended only
        if that key exists and was created at that revision.
        """
        if self._failure is not None:
            self._receiver.refused(request_id, self._failure)
        elif self.is_sealed:
            error = Unavailable("The cluster is switching to a new log. Retry in a moment.")
            self._receiver.refused(request_id, error)
        else:
            item = Item(request_id, new_ulid(), kind, payload, guard)
            deadline_s = time.monotonic() + RESPONSE_TIMEOUT_S
            self._pending_appends[item.ulid] = _PendingAppend(request_id, deadline_s)
            self.writer.put(item)

    def barrier(self, request_id: int) -> None:
        """Start a linearizable read, which completes with a call to ``caught_up(request_id)``."""
        if self._failure is not None:
            self._receiver.refused(request_id, self._failure)
            return
        self._unconfirmed_reads.append(request_id)
        self._read_wanted.set()

    def _append_failed(self, item: Item, error: WaypostError) -> None:
        if self._pending_appends.pop(item.ulid, None) is not None:
            self._receiver.refused(item.request_id, error)

    # Following the log

    async def _watch(self) -> None:
        """Deliver entries until the log is sealed, and restart the watch after each failure."""
        failures = 0
        while not self.is_sealed:
            start = self.position.revision + 1
            keys = self.keys
            request = rpc.watch_request(keys.head, keys.log_end, start, puts_only=True)
            try:
                if failures:
                    # Restoring etcd from a backup always breaks the watch, so check for a restore
                    # before watching again. An append is acknowledged only when the watch delivers
                    # its entry, so this check also keeps appends from succeeding on a restored log.
                    await self._require_same_log()
                async for response in self.client.watch(request):
                    failures = 0
                    if self._deliver_response(response):
                        return
            except Compacted:
                log.warning(
                    "The etcd watch missed some entries, because etcd compacted its history. "
                    "Reading these entries directly."
                )
                await self._read_missed()
            except (Unavailable, Invalid) as error:
                level = logging.DEBUG if failures else logging.WARNING
                log.log(level, "The watch on the etcd log failed: %s", error)
                failures += 1
                if isinstance(error, Invalid):  # etcd has denied access.
                    await asyncio.sleep(PROBE_S)
                else:
                    await pause_after(failures)

    async def _require_same_log(self) -> None:
        """Raise ``CorruptData`` if etcd was restored or emptied since this node started."""
        client = self.client
        keys = self.keys
        at = self.position
        registry_id = await read_registry_id(client, keys)
        if registry_id is None:
            raise loss_error(keys)
        self._require_registry_id(registry_id)
        await require_not_restored(
            client, keys, version=at.version, revision=at.revision, last_entry=self._last_entry
        )

    def _require_registry_id(self, registry_id: str) -> None:
        if registry_id != self._registry_id:
            raise CorruptData(
                "Another node was started with --accept-data-loss, which gave the registry a new "
                "cluster id. Restart this node."
            )

    def _deliver_response(self, response: rpc.WatchResponse) -> bool:
        """Deliver the entries of a watch response. Return True if the log is now sealed."""
        for event in response.events:
            # Once the registry has left this log, no further entry may be acknowledged.
            if event.kv.key == self.keys.init:
                self._require_registry_id(decoded(event.kv.value, Init, self.keys.init).registry_id)

        for entry in entries_in(self.keys, response.events):
            self._deliver(entry)
        self._complete_reads()
        return self.is_sealed

    def _deliver(self, entry: LogEntry) -> None:
        expected = self.position.version + 1
        if entry.version != expected:
            evidence = f"the log continues with entry {entry.version} instead of {expected}"
            raise restore_error(self.client, evidence)

        self.position = Position(entry.version, entry.mod_revision)
        self._last_entry = entry
        self.bytes_since_snapshot += len(entry.payload)
        self.entries_since_snapshot += 1
        request_id = self._pending_appends.pop(entry.ulid, _NO_REQUEST).request_id
        self.is_sealed = entry.kind == KIND_SEAL
        self._receiver.entry(self.index, entry.kind, entry.payload, request_id)

    async def _read_missed(self) -> None:
        """Read and deliver the entries that the watch missed because of compaction."""
        try:
            contents = await read(self.client, self.keys, self.position)
        except (Unavailable, Invalid) as error:
            log.warning("%s", error)
            return
        assert contents is not None
        await self._deliver_contents(contents)

    async def _deliver_contents(self, contents: LogContents) -> None:
        """Deliver the snapshot in ``contents``, if there is one, and then its entries."""
        snapshot = contents.snapshot
        init = contents.init
        if contents.chunks:
            # This node's pending appends may be included in the snapshot, but there is no way to
            # check. Report their outcome as unknown.
            self._fail_appends(
                TimedOut(
                    "The outcome of the change is unknown because the node had to load a "
                    "snapshot. Check the current state before retrying."
                )
            )
            # Without a snapshot, the chunks contain the epoch's initial state.
            if snapshot is None:
                await self._receiver.restored(init.previous_index, init.chain, contents.chunks)
            else:
                await self._receiver.restored(snapshot.index, snapshot.chain, contents.chunks)

        if snapshot is not None:
            self.snapshot = snapshot
            self.position = Position(snapshot.version, snapshot.mod_revision)
            self.bytes_since_snapshot = 0
            self.entries_since_snapshot = 0

        for entry in contents.entries:
            self._deliver(entry)
        self.position = contents.position
        self._complete_reads()

    # Linearizable reads

    async def _keep_confirming_reads(self) -> None:
        """Confirm linearizable reads by fetching the log's latest position from etcd.

        A single etcd request confirms all waiting reads. If no reads are waiting, a request is
        still sent every ``FRESH_S`` seconds to check that this node is up to date.
        """
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(FRESH_S):
                    await self._read_wanted.wait()

            self._read_wanted.clear()
            self._fail_late_appends()
            request_ids = self._unconfirmed_reads
            self._unconfirmed_reads = []
            await self._confirm_reads(request_ids)

    async def _confirm_reads(self, request_ids: list[int]) -> None:
        """Ask etcd where the log ends, and let these reads wait for that entry or refuse them."""
        requested_at = asyncio.get_running_loop().time()
        requested_ns = self._clock()
        # Save the version now, because the position may advance during the request.
        seen_version = self.position.version
        keys = (self.keys.head, self.writer.owner_key, self.keys.seal, self.keys.init)
        try:
            response = await self.client.snapshot_of([rpc.get(key) for key in keys])
        except (Unavailable, Invalid, Compacted) as error:
            failed = Unavailable(
                f"The read was not confirmed by a majority of etcd members: {error}"
            )
            for request_id in request_ids:
                self._receiver.refused(request_id, failed)
            self.writer.on_no_response(requested_at, error)
            return

        self.writer.on_response()
        head, owner, seal, init = (result.one for result in response.ranges)
        if seal.exists and not head.exists:
            # The other nodes have moved to the next epoch and deleted this log.
            over = Unavailable("The cluster has switched to a new log. Retry in a moment.")
            for request_id in request_ids:
                self._receiver.refused(request_id, over)
            return

        self.writer.check_owner(owner)
        self._require_no_rollback(head, init, seen_version)

        self._confirmed_reads.append(_ConfirmedReads(head.version, requested_ns, request_ids))
        self._complete_reads()

    def _require_no_rollback(
        self, head: rpc.KeyValue, init: rpc.KeyValue, seen_version: int
    ) -> None:
        """Raise ``CorruptData`` if the ``head`` or ``init`` key shows that etcd was restored."""
        if head.version < seen_version:
            raise CorruptData(
                f"The etcd key {self.keys.prefix}/head is at version {head.version}, but this "
                f"node has already seen version {seen_version}. This means that etcd was "
                "restored from a backup."
            )

        stored = decoded(init.value, Init, self.keys.init)
        is_same_etcd = stored.cluster_id == f"{self.client.cluster_id:x}"
        if not is_same_etcd or stored.registry_id != self._registry_id:
            raise CorruptData("Another node found that etcd was restored from a backup.")

    def _complete_reads(self) -> None:
        """Complete the confirmed reads whose entries have all been delivered."""
        while self._confirmed_reads and self._confirmed_reads[0].version <= self.position.version:
            reads = self._confirmed_reads.pop(0)
            self.fresh_ns = reads.requested_ns
            self._read_completed_ns = self._clock()
            for request_id in reads.request_ids:
                self._receiver.caught_up(request_id)

    # Failures

    async def _keep_probing(self) -> None:
        while True:
            await asyncio.sleep(PROBE_S)
            await self.writer.probe()

    async def _keep_pinging(self) -> None:
        """Keep checking whether etcd still has a leader, while this node's data is stale."""
        while True:
            await asyncio.sleep(_PING_S)
            now_ns = self._clock()
            if now_ns - self.fresh_ns > FRESH_S * 1e9 and await self.client.has_leader():
                self._leader_seen_ns = now_ns

    async def _guarded(self, part: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Run one background task. If it fails, end the log and notify the receiver once."""
        try:
            await part()
        except Exception as symptom:  # noqa: BLE001 - any error here is fatal
            error = await self._root_cause(symptom)
            if self._failure is None:
                self._end(error)

    def _end(self, error: Exception) -> None:
        """Drop all pending requests, and report a fatal error to the receiver."""
        if isinstance(error, WaypostError):
            failure = error
        else:
            # This says nothing about the data, and a restart may help, as after a lack of memory.
            failure = StorageFailed(f"The log in etcd has failed ({error!r}). Restart the node.")
        log.critical("This node can no longer follow the log in etcd: %r", error)

        self._failure = failure
        self._pending_appends.clear()
        self._unconfirmed_reads = []
        self._confirmed_reads = []
        self._receiver.ended(failure)

    async def _root_cause(self, error: Exception) -> Exception:
        """Return the error that reports a restore of etcd if there was one, or else ``error``.

        A restore from a backup can make any task fail, with an error that does not name the cause.
        """
        try:
            await self._require_same_log()
        except CorruptData as cause:
            return cause
        except WaypostError, Compacted:
            pass
        return error

    def _fail_appends(self, error: WaypostError) -> None:
        appends = self._pending_appends
        self._pending_appends = {}
        for append in appends.values():
            self._receiver.refused(append.request_id, error)

    def _fail_late_appends(self) -> None:
        """Fail the appends whose entries have not arrived within ``RESPONSE_TIMEOUT_S``."""
        now = time.monotonic()
        while self._pending_appends:
            # The appends are stored in order, so the first one has the earliest deadline.
            ulid, append = next(iter(self._pending_appends.items()))
            if append.deadline_s > now:
                return
            del self._pending_appends[ulid]
            error = TimedOut(
                "Timed out waiting for etcd to confirm the change. Check the current state "
                "before retrying."
            )
            self._receiver.refused(append.request_id, error)
