"""Write, lock and delete keys, in a draft that is committed only if all operations succeed.

Each operation sees the effects of the previous operations. The key table changes only in
``Draft.commit``, which replays the same steps in the same order. A single-key command is a draft
with one operation.
"""

from collections.abc import Iterator
from typing import Final, Literal, assert_never

import msgspec

from waypost._base.protocol.native.commands import (
    CheckKey,
    CloseLockSession,
    DropKey,
    KeyOperation,
    Outcome,
    PutKey,
    ReadKey,
)
from waypost._base.protocol.versions import V2
from waypost._server.catalog.keys.lock_sessions import close_lock_session, unknown_lock_session
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.keys import LOCK_FLAGS, Pair

# The maximum total size of the keys and values that one transaction may read. The data is returned
# in the transaction's result, so this limit bounds the size of the result.
READ_BYTES_MAX: Final = 1 << 20

MissKind = Literal[
    "stale",
    "held",
    "delayed",
    "not-held",
    "unknown-holder",
    "missing",
    "exists",
    "revision",
    "holder",
    "too-large",
    "no-node",
    "no-service",
    "full",
]


class Miss(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The reason why a transaction operation failed."""

    kind: MissKind

    # The key's actual revision or lock holder, or the error message if `kind` is "full".
    found: str = ""


class Draft:
    """A set of changes to the key-value table that have not been committed yet."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog

        # The staged state of each changed key. None marks a deleted key.
        self._changed: dict[str, Pair | None] = {}

        # The writes and deletions that `commit` replays, in order.
        self._steps: list[Pair | DropKey] = []

        # The number of bytes that the transaction's results may still contain.
        self._bytes_left = READ_BYTES_MAX

    def operate(self, operation: KeyOperation) -> list[Pair] | Miss:
        """Run one operation and return the affected key-value pairs, or a ``Miss`` if it fails.

        The returned pairs include their values only if the operation is a read.
        """
        match operation:
            case PutKey():
                put = self.put(operation)
                result = put if isinstance(put, Miss) else [_without_value(put)]
            case DropKey():
                result = self._drop(operation)
            case ReadKey():
                result = self._read(operation)
            case CheckKey():
                result = _checked(self._find(operation.key), operation)
            case _:
                assert_never(operation)

        if not isinstance(result, Miss):
            self._bytes_left -= sum(len(pair.value) + len(pair.key) for pair in result)
        return result

    def commit(self) -> None:
        keys = self._catalog.keys
        revision = self._catalog.revision
        for key, pair in self._changed.items():
            # A native holder that loses its key gets the lock delay, so that it can stop in time.
            holder = self._native_holder(key)
            if holder and (pair is None or pair.holder != holder):
                close_lock_session(self._catalog, CloseLockSession(holder))

        for step in self._steps:
            if isinstance(step, Pair):
                keys.put(step)
            elif step.is_prefix:
                keys.drop_under(step.key, revision)
            else:
                keys.drop(step.key, revision)

        if self._changed:
            self._catalog.applied.touch().keys.update(dict.fromkeys(self._changed))

    def _native_holder(self, key: str) -> str:
        """Return the native session that held a key before this draft, or ""."""
        pair = self._catalog.keys.find(key)
        if pair is None or not self._catalog.lock_sessions.is_native(pair.holder):
            return ""
        return pair.holder

    def _find(self, key: str) -> Pair | None:
        return self._changed[key] if key in self._changed else self._catalog.keys.find(key)

    def _under(self, prefix: str) -> Iterator[Pair]:
        """Yield the pairs under ``prefix`` in key order, including staged changes."""
        changed = self._changed
        known = self._catalog.keys.under(prefix)
        if not changed:
            yield from known
            return

        pairs = {pair.key: pair for pair in known if pair.key not in changed}
        for pair in changed.values():
            if pair is not None and pair.key.startswith(prefix):
                pairs[pair.key] = pair
        for key in sorted(pairs):
            yield pairs[key]

    def put(self, command: PutKey) -> Pair | Miss:
        """Stage a write, which may also acquire or release the key's lock."""
        key = command.key
        lock_sessions = self._catalog.lock_sessions
        before = self._find(key)
        old = before or _blank_pair(key, created=self._catalog.revision)
        # ``cas`` is the revision that the key must have. A negative value sets no condition.
        has_no_value = command.is_value_only and old.is_only_lock
        if command.cas >= 0 and command.cas != (0 if has_no_value else old.revision):
            return Miss("stale")

        flags = command.flags
        if command.is_value_only:
            # With the flags of a lock, an empty value would not count as one.
            flags = 0 if old.flags == LOCK_FLAGS and not command.value else old.flags

        holder = old.holder
        lock_index = old.lock_index
        # ``acquire`` and ``release`` are ids of lock sessions, or "".
        if command.acquire and command.acquire != holder:
            # A native session gets its lock, and its token, only through the queue.
            is_native = lock_sessions.is_native(command.acquire)
            if is_native or lock_sessions.find(command.acquire) is None:
                return Miss("unknown-holder", command.acquire)
            if holder:
                return Miss("held", holder)
            if lock_sessions.is_held_back(key, self._catalog.now_ms) or self._native_holder(key):
                return Miss("delayed")
            holder = command.acquire
            lock_index = (lock_index or self._lock_index_floor()) + 1
        if command.release:
            if holder != command.release:
                return Miss("not-held", holder)
            holder = ""

        pair = Pair(key, command.value, flags, lock_index, holder, old.created, old.revision)
        if pair != before:  # A write that changes nothing keeps the key's revision.
            pair = msgspec.structs.replace(pair, revision=self._catalog.revision)
            self._changed[key] = pair
            self._steps.append(pair)
        return pair

    def _lock_index_floor(self) -> int:
        """Return the number above which a key's first lock counts.

        After a restore, clients may know the lock indexes of locks that the backup lacks.
        """
        catalog = self._catalog
        return catalog.revision if catalog.restored_as and catalog.version >= V2 else 0

    def _drop(self, command: DropKey) -> list[Pair] | Miss:
        if command.is_value_only:
            return self._drop_value(command)

        if command.is_prefix:
            gone = [pair.key for pair in self._under(command.key)]
        else:
            before = self._find(command.key)
            if before is not None and command.cas >= 0 and command.cas != before.revision:
                return Miss("stale")
            gone = [] if before is None else [command.key]

        if gone:
            self._changed.update(dict.fromkeys(gone))
            self._steps.append(command)
        return []

    def _drop_value(self, command: DropKey) -> list[Pair] | Miss:
        before = self._find(command.key)
        revision = 0 if before is None or before.is_only_lock else before.revision
        if command.cas >= 0 and command.cas != revision:
            return Miss("stale")

        if before is None or not before.holder:
            return self._drop(DropKey(command.key))
        self.put(PutKey(command.key, b"", LOCK_FLAGS))
        return []

    def _read(self, operation: ReadKey) -> list[Pair] | Miss:
        pairs: list[Pair] = []
        bytes_left = self._bytes_left
        if operation.is_prefix:
            for pair in self._under(operation.key):
                pairs.append(pair)
                bytes_left -= len(pair.value) + len(pair.key)
                if bytes_left < 0:
                    return Miss("too-large")
            return pairs

        stored = self._find(operation.key)
        if stored is None:
            return (
                [_blank_pair(operation.key, created=0)] if operation.may_miss else Miss("missing")
            )
        return [stored] if len(stored.value) <= bytes_left else Miss("too-large")


def put_key(catalog: Catalog, command: PutKey) -> Outcome:
    """Write a key. The outcome is 1 on success, and 0 if a condition or the lock prevented it."""
    draft = Draft(catalog)
    result = draft.put(command)
    if isinstance(result, Miss):
        return unknown_lock_session(command.acquire) if result.kind == "unknown-holder" else 0
    draft.commit()
    return 1


def drop_key(catalog: Catalog, command: DropKey) -> Outcome:
    """Delete a key or a prefix. The outcome is 0 if the condition ``cas`` failed, or else 1."""
    draft = Draft(catalog)
    if isinstance(draft.operate(command), Miss):
        return 0
    draft.commit()
    return 1


def _checked(pair: Pair | None, operation: CheckKey) -> list[Pair] | Miss:
    """Test a key's revision or holder. An operation with neither requires a missing key.

    A negative ``revision`` and a ``holder`` of None set no condition.
    """
    if operation.revision < 0 and operation.holder is None:
        return [] if pair is None else Miss("exists")
    if pair is None:
        return Miss("missing")
    if operation.revision >= 0 and pair.revision != operation.revision:
        return Miss("revision", str(pair.revision))
    if operation.holder is not None and pair.holder != operation.holder:
        return Miss("holder", pair.holder)
    return [_without_value(pair)]


def _blank_pair(key: str, *, created: int) -> Pair:
    return Pair(key, value=b"", flags=0, lock_index=0, holder="", created=created, revision=0)


def _without_value(pair: Pair) -> Pair:
    return msgspec.structs.replace(pair, value=b"")
