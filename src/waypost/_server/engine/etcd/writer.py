"""Appends entries to the etcd log, with one transaction per entry and at most once each.

Every entry has a unique id (a ULID). A transaction writes the entry, and stores its ULID in the key
``owner/<node>``. It succeeds only if that key still has the expected creation revision and version.
These two conditions have separate purposes:

- The version increases with every write. If a response is lost, the transaction can safely be
  resent, because at most one attempt can succeed. The stored ULID then shows whether one did.
- The creation revision changes when a new process takes over the node name. That blocks all further
  writes of the previous process.

Only one transaction is in flight at a time, which preserves the order of a node's entries. Commands
that arrive in the meantime are batched into the next entry, which provides group commit.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from waypost._consensus.core.contract import KIND_SEAL
from waypost._server.engine.etcd.layout import BATCH_BYTES_MAX, Keys, encode_entry
from waypost._server.engine.etcd.restores import loss_error
from waypost._server.etcd_client import rpc
from waypost._server.etcd_client.client import EtcdClient, pause_after
from waypost.errors import (
    CorruptData,
    CutOff,
    Invalid,
    ReadOnly,
    Superseded,
    TimedOut,
    Unavailable,
    WaypostError,
)

log = logging.getLogger("waypost.consensus.etcd")

# How long a write is retried before its outcome is reported as unknown. The value is longer than a
# typical etcd leader election.
WRITE_S: Final = 5.0

NEVER: Final = 1 << 62  # An etcd revision that no key will ever have.

# The maximum number of attempts to take over the node name in etcd. If all attempts conflict,
# another process must be using the same name.
_TAKE_OVER_ATTEMPTS: Final = 4


class Item(msgspec.Struct, frozen=True):
    """An entry that is waiting to be written."""

    request_id: int
    ulid: bytes
    kind: int
    payload: bytes

    # If set, the write succeeds only if this key exists and was created at this revision.
    guard: tuple[bytes, int] | None


class Writer:
    def __init__(
        self,
        client: EtcdClient,
        keys: Keys,
        node: str,
        *,
        on_failed: Callable[[Item, WaypostError], None],
        on_settled: Callable[[], None],
    ) -> None:
        """Create the writer.

        ``on_failed`` receives each entry that was rejected or has an unknown outcome.
        ``on_settled`` is called after every write, when the next batch can be appended.
        """
        self._client = client
        self._keys = keys
        self._node = node
        self.owner_key = keys.owner(node)
        self._on_failed = on_failed
        self._on_settled = on_settled

        self._queue: deque[Item] = deque()
        self._wake = asyncio.Event()
        self._idle = asyncio.Event()
        self._idle.set()
        # The creation revision and the version that the owner key must have for the next write.
        self._owner_created = 0
        self._owner_version = 0

        self.is_reachable = True  # True if etcd responded to the most recent write or read.
        self.failure = ""  # The error of the latest request that etcd did not respond to.
        self.rejection = ""  # Why etcd rejects writes, or "" if it accepts them.
        self._last_response = 0.0  # The event loop time of etcd's latest response.

        self.write_s = WRITE_S
        self.transactions = 0  # The number of successful writes.
        self.seconds = 0.0  # The total duration of the successful writes.

    @property
    def is_busy(self) -> bool:
        return not self._idle.is_set()

    def put(self, item: Item) -> None:
        """Queue an entry. Report it to ``on_failed`` instead if it is too large."""
        if len(item.payload) > BATCH_BYTES_MAX:
            error = Invalid(
                f"The batch has {len(item.payload)} bytes, but the limit for etcd is "
                f"{BATCH_BYTES_MAX}. Send a smaller batch.",
                field="batch",
            )
            self._on_failed(item, error)
            return

        self._queue.append(item)
        self._idle.clear()
        self._wake.set()

    async def drained(self) -> None:
        await self._idle.wait()

    def on_response(self) -> None:
        """Record that an etcd quorum responded to a request."""
        self._last_response = asyncio.get_running_loop().time()
        self.is_reachable = True

    def on_no_response(self, requested_at: float, error: Exception) -> None:
        """Mark etcd as unreachable, unless another response has arrived since ``requested_at``."""
        if requested_at >= self._last_response:
            self.is_reachable = False
            self.failure = str(error)

    async def take_over(self) -> None:
        """Take over this node's name in etcd, so that older processes with it cannot write."""
        key = self.owner_key
        for attempt in range(_TAKE_OVER_ATTEMPTS):
            # Delete any existing owner key. It may belong to an earlier process, or to a previous
            # attempt that timed out.
            await self._client.delete(key)
            try:
                response = await self._client.txn([rpc.created_at(key, 0)], [rpc.put(key, b"-")])
            except TimedOut:
                if attempt == _TAKE_OVER_ATTEMPTS - 1:
                    raise
                continue
            if response.succeeded:
                self._owner_created = response.header.revision
                self._owner_version = 1
                return
        raise Superseded(
            f"Another process keeps taking over the node name {self._node!r} in etcd. Give each "
            "node a unique name."
        )

    def check_owner(self, owner: rpc.KeyValue) -> None:
        """Raise ``Superseded`` if this process no longer owns the node's name."""
        if owner.create_revision != self._owner_created:
            raise Superseded(
                f"Another process took over the node name {self._node!r} in etcd. Give each node "
                "a unique name."
            )

    async def probe(self) -> None:
        """Check whether etcd would accept a write, and update ``rejection``.

        The transaction's condition is never met, so nothing is written. However, etcd checks its
        alarms and the user's permissions for both branches of a transaction.
        """
        key = self.owner_key
        try:
            await self._client.txn([rpc.created_at(key, NEVER)], [rpc.put(key, b"")])
        except (ReadOnly, Invalid) as error:
            self.rejection = error.message
        except Unavailable:
            pass  # The periodic reads detect that etcd is unreachable.
        else:
            self.rejection = ""

    async def give_back(self) -> None:
        """Release this node's name in etcd. No further writes are possible afterward."""
        key = self.owner_key
        await self._client.txn([rpc.created_at(key, self._owner_created)], [rpc.delete(key)])

    async def run(self) -> None:
        """Write queued entries until the task is canceled or a fatal error is raised."""
        while True:
            while not self._queue:
                self._idle.set()
                self._wake.clear()
                await self._wake.wait()

            item = self._queue.popleft()
            try:
                await self._write(item)
            except (Superseded, CorruptData) as error:
                self._on_failed(item, _unknown_outcome(error.message))
                raise

            if not self._queue:
                self._idle.set()
            self._on_settled()

    async def _write(self, item: Item) -> None:
        """Write one entry, retrying after timeouts. Report any failure to ``on_failed``."""
        loop = asyncio.get_running_loop()
        began = loop.time()
        timeouts = 0
        while True:
            tried = loop.time()
            try:
                response = await self._attempt(item)
            except TimedOut as error:
                if loop.time() - began >= self.write_s:
                    self.on_no_response(tried, error)
                    self._on_failed(item, _unknown_outcome(error.message))
                    return
                # etcd may only be slow, so try again after a pause.
                timeouts += 1
                await pause_after(timeouts)
                continue
            except WaypostError as error:
                self._handle_rejection(item, error, has_timed_out=timeouts > 0)
                return

            self.on_response()
            if response.succeeded:
                self._owner_version += 1
                self.transactions += 1
                self.seconds += loop.time() - began
                return
            is_finished = self._handle_unmet_conditions(response, item)
            if is_finished:
                return

    def _handle_rejection(self, item: Item, error: WaypostError, *, has_timed_out: bool) -> None:
        """Report a rejected attempt. ``has_timed_out`` is True if an earlier attempt timed out."""
        reported = error
        if isinstance(error, Invalid) and error.field == "etcd":
            # This node's etcd settings are at fault, so the client should try another node.
            reported = CutOff(f"Node {self._node} cannot write to etcd. {error.message}")
        if isinstance(reported, ReadOnly | CutOff):
            self.rejection = error.message

        if has_timed_out:  # The earlier attempt may have succeeded.
            reported = _unknown_outcome(error.message)
        self._on_failed(item, reported)

    async def _attempt(self, item: Item) -> rpc.TxnResponse:
        """Send the transaction for ``item`` once. A creation revision of 0 means "no such key"."""
        keys = self._keys
        owner = self.owner_key
        compares = [
            rpc.created_at(owner, self._owner_created),
            rpc.version_is(owner, self._owner_version),
            rpc.created_at(keys.entry(item.ulid), 0),  # The entry has not been written yet.
            rpc.created_at(keys.seal, 0),  # The log has not ended.
            rpc.exists(keys.init),  # The log has not been deleted.
        ]
        puts = [
            rpc.put(keys.entry(item.ulid), encode_entry(item.kind, item.payload)),
            rpc.put(keys.head, item.ulid),
            rpc.put(owner, item.ulid),
        ]
        # If a comparison fails, etcd returns these keys, which show the reason.
        gets = [rpc.get(owner), rpc.get(keys.seal), rpc.get(keys.init)]

        if item.guard is not None:
            compares.append(rpc.created_at(*item.guard))
        if item.kind == KIND_SEAL:
            puts.append(rpc.put(keys.seal, item.payload))
        return await self._client.txn(compares, puts, gets)

    def _handle_unmet_conditions(self, response: rpc.TxnResponse, item: Item) -> bool:
        """Handle a transaction whose conditions were not met.

        Return True if the write is finished, or False if it must be retried.
        """
        owner, seal, init = (result.one for result in response.ranges)
        if seal.exists and not owner.exists:
            # The log has ended and its owner keys are gone, so nothing shows whether an earlier
            # attempt succeeded.
            self._on_failed(item, _unknown_outcome("The log has ended and was deleted."))
            return True

        self.check_owner(owner)
        if owner.version != self._owner_version:
            assert owner.version > self._owner_version
            log.info(
                "A response from etcd was lost. The owner key is at version %d instead of %d.",
                owner.version,
                self._owner_version,
            )
            self._owner_version = owner.version
            # If the owner key contains this entry's ULID, an earlier attempt succeeded and the
            # watch will deliver the entry. Otherwise, the entry must be sent again.
            return owner.value == item.ulid

        # The owner key is unchanged, so no attempt has written the entry.
        if not init.exists:
            raise loss_error(self._keys)
        if seal.exists:
            reason = "The cluster is switching to a new log. Retry in a moment."
        else:
            assert item.guard is not None, (
                "The guard is the only remaining condition that can fail."
            )
            reason = "This node no longer holds the etcd key that guards the write."
        self._on_failed(item, Unavailable(reason))
        return True


def _unknown_outcome(why: str) -> TimedOut:
    return TimedOut(
        f"The change may still be applied. Check the current state before retrying. Cause: {why}"
    )
