"""Deduplicate retried writes, so that each write is applied at most once.

A client that loses its connection does not know whether its last writes were applied. It retries
them, possibly on another node, with the same origin (the client id and a sequence number). The
catalog keeps a *window* of each client's most recent writes and their outcomes, and responds to a
duplicate with the saved outcome. See RIFL (Lee et al., SOSP 2015) and section 6.3 of Ongaro's Raft
thesis.

The window size, the number of clients and the saved outcomes of multi-command writes are all
bounded. A write that is older than its client's window may or may not have been applied, so it is
refused. A window expires when its client has stopped writing, and a client without a window is
treated as new.

A window holds only numbers. All other outcomes, such as refusals and those of multi-command writes,
are saved in a second table, the *bulk* table, whose total size is bounded in bytes.

When either table is full and one tenant dominates it, that tenant loses its own entries, so it
cannot evict those of other tenants. If one identity in turn dominates that tenant's entries, only
that identity loses entries. The module ``tenants`` defines tenants.

Invariants:

- Windows are ordered by the time of each client's last new write.
- A window is never empty. It holds the client's highest applied sequence numbers, in order.
- A duplicate changes nothing, including the order of the windows.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, starmap, takewhile
from typing import Any, Final, TypeVar, cast

import msgspec

from waypost._protocol.native.commands import ActFor, Command, LogBatch, Origin, Outcome, Refused
from waypost._protocol.native.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost._server.indexes import add_count
from waypost._server.tenants import tenant_of
from waypost.errors import TooOld, shortened
from waypost.model import Revision

CLIENTS_MAX: Final = 65_536
"""The maximum number of clients whose recent writes are tracked.

The limit bounds memory use and the size of snapshots.
"""
EXPIRY_MS: Final = 2 * RESEND_MAX_S * 1000
"""The minimum time for which a window outlives its client's last write, in cluster time.

Windows expire whenever the time passes a multiple of this value, so they last up to twice as long.
Clients stop resending a write after ``RESEND_MAX_S``, which leaves as long again for it to arrive.
"""
BULK_MAX: Final = 1 << 20
"""The maximum total number of outcomes that are saved for multi-command writes.

The limit bounds the memory that deduplication uses.
"""
BULK_BYTES_MAX: Final = 32 << 20
"""The maximum total size of the saved refusals and outcomes of multi-command writes.

``BULK_MAX`` successful outcomes need less than this, so only refusals can reach the limit.
"""
_BULK_WRITE_BYTES: Final = 128
"""The approximate memory overhead of one saved write, which counts toward ``BULK_BYTES_MAX``."""
_DOMINANT_SHARE: Final = 8
"""A tenant or identity dominates a table if it has the most entries, and more than 1/8 of all.

Below that share, the oldest entries of all parties are old enough to be evicted.
"""
_BULK_WRITE_OUTCOMES: Final = 8
"""The overhead of saving one multi-command write, measured in outcomes.

Each saved write counts toward ``BULK_MAX`` with its number of outcomes plus this overhead.
"""
_EXPIRED_MAX: Final = 8_192
"""The maximum number of entries per table that expire together, which takes about 15 ms.

If clients come and go faster than this, the tables reach their size limits within hours.
"""
_FORGOTTEN_SHARE: Final = 64
"""When a table is full, the oldest 1/64 of its entries are evicted together.

Finding the first item of a dict requires skipping all slots deleted before it, so evicting one
entry at a time would be slow.
"""

Window = deque[int | None]
"""A client's recent writes, flattened into triples of sequence number, revision and outcome.

The outcome is None for a multi-command write or a refusal, whose outcomes are stored separately and
may be evicted earlier. For example, ``[7, 120, 0, 8, 125, None]`` says that write 7 was applied at
revision 120 with the outcome 0, and write 8 at revision 125. A flat deque saves memory.
"""
FIELDS: Final = 3
"""The number of items that one write has in a ``Window``."""
_SEQ: Final = 0
"""The position of the sequence number within a triple. ``_REVISION`` is that of the revision."""
_REVISION: Final = 1
_FULL: Final = WRITES_PER_CLIENT * FIELDS
"""The length of a full window. Appending to it discards its oldest write."""
_Key = TypeVar("_Key")
_WriteId = tuple[str, int]
"""The client id and the sequence number of a write."""
Run = Callable[[list[Command], str], list[Outcome]]
"""A function that applies one write. Its arguments are the commands and the protocol name."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_outcomes: Final = msgspec.msgpack.Decoder(list[Outcome]).decode
PackedOutcomes = tuple[int, bytes]
"""A pair of a write's outcome count and its MessagePack-encoded outcomes.

The outcomes are stored encoded, because decoded outcomes need eight times as much memory.
"""


class _BulkTable:
    """The saved refusals, and the saved outcomes of multi-command writes."""

    __slots__ = ("_bytes", "_bytes_by_identity", "_count", "_count_max", "writes")

    def __init__(self, count_max: int) -> None:
        self.writes: dict[_WriteId, PackedOutcomes] = {}
        """The outcomes of each write, in log order."""
        self._count_max = count_max
        self._count = 0
        """The number of outcomes, with overhead. ``_count_max`` limits it."""
        self._bytes = 0
        """The size of the outcomes, with overhead. ``BULK_BYTES_MAX`` limits it."""
        self._bytes_by_identity = Counter[str]()

    def put(self, client: str, seq: int, count: int, packed: bytes) -> None:
        # The key can already exist if the client has lost its window and then sent the same
        # sequence number again. In that case, discard the old outcomes.
        if (client, seq) in self.writes:
            self.drop((client, seq))

        size = len(packed) + _BULK_WRITE_BYTES
        self.writes[client, seq] = count, packed
        self._count += count + _BULK_WRITE_OUTCOMES
        self._bytes += size
        self._bytes_by_identity[_identity_of(client)] += size

    def drop(self, write: _WriteId) -> None:
        client, _ = write
        count, packed = self.writes.pop(write)
        size = len(packed) + _BULK_WRITE_BYTES
        self._count -= count + _BULK_WRITE_OUTCOMES
        self._bytes -= size
        add_count(self._bytes_by_identity, _identity_of(client), -size)

    def trim(self) -> None:
        """Evict old writes until the table is within its limits."""
        while self._count > self._count_max or self._bytes > BULK_BYTES_MAX:
            for oldest in _keys_to_evict(self.writes, self._bytes_by_identity, _identity_of_write):
                self.drop(oldest)


class Origins:
    """The recent writes of the most recently active clients."""

    __slots__ = ("_bulk", "_clients_max", "_windows", "is_read", "mark")

    def __init__(self, *, clients_max: int = CLIENTS_MAX, bulk_max: int = BULK_MAX) -> None:
        assert clients_max > 0
        self.is_read = False
        """True while a snapshot is reading this table.

        During that time, a client's list of recent writes must be copied before it is modified.
        """
        self.mark: Revision = 0
        """The revision of the last call of ``expire``. The next call forgets earlier writes."""
        self._clients_max = clients_max
        self._windows: dict[str, Window] = {}
        self._bulk = _BulkTable(bulk_max)
        """Pruned independently of ``_windows``, so outcomes may outlive their client's window."""

    def __len__(self) -> int:
        return len(self._windows)

    def windows(self) -> Iterator[tuple[str, Window]]:
        """Iterate over a copy of the table, yielding each client id and its recent writes."""
        return zip(list(self._windows), list(self._windows.values()), strict=True)

    def bulk(self) -> Iterator[tuple[_WriteId, PackedOutcomes]]:
        """Iterate over a copy of the saved outcomes of multi-command writes."""
        return zip(list(self._bulk.writes), list(self._bulk.writes.values()), strict=True)

    def apply(
        self, index: Revision, batch: LogBatch, run: Run
    ) -> tuple[list[list[Outcome]], dict[int, Revision]]:
        """Apply the new writes in a batch with ``run``, and look up the outcomes of duplicates.

        Returns:
            The outcomes of all writes, and a map from the position of each duplicate to the
            revision at which it was first applied.
        """
        protocols = batch.protocols or [""] * len(batch.parts)
        if not batch.origins:
            return list(starmap(run, zip(batch.parts, protocols, strict=True))), {}

        windows = self._windows
        is_read = self.is_read
        outcomes: list[list[Outcome]] = []
        repeated: dict[int, Revision] = {}
        for part, origin, protocol in zip(batch.parts, batch.origins, protocols, strict=True):
            if origin is None:
                outcomes.append(run(part, protocol))
                continue

            client = origin.client
            seq = origin.seq
            window = windows.get(client)
            # The fast path appends a write that is newer than all others of a known client.
            # ``window[-FIELDS]`` is the client's highest sequence number so far.
            if window is None or is_read or seq <= window[-FIELDS]:  # type: ignore[operator]
                revision, results = self._apply_slow_path(index, part, origin, protocol, run)
                if revision != index:  # The write is a duplicate.
                    repeated[len(outcomes)] = revision
            else:
                del windows[client]  # Move the client to the end of the order.
                windows[client] = window
                results = run(part, protocol)
                window.extend((seq, index, self._save(client, seq, results)))
            outcomes.append(results)
        return outcomes, repeated

    def expire(self, index: Revision) -> None:
        """Forget the clients and the multi-command outcomes from before the previous call."""
        windows = self._windows
        bulk = self._bulk.writes
        mark = self.mark

        def is_idle(client: str) -> bool:
            return max(_column(windows[client], _REVISION)) < mark

        def is_old(write: _WriteId) -> bool:
            client, seq = write
            window = windows.get(client)
            if window is None:
                return True
            oldest_seq = cast("int", window[_SEQ])
            if seq < oldest_seq:
                return True
            revisions = dict(zip(_column(window, _SEQ), _column(window, _REVISION), strict=True))
            return revisions.get(seq, 0) < mark

        for client in list(takewhile(is_idle, islice(windows, _EXPIRED_MAX))):
            del windows[client]
        for write in list(takewhile(is_old, islice(bulk, _EXPIRED_MAX))):
            self._bulk.drop(write)
        self.mark = index

    def restore_window(self, client: str, fields: list[int | None]) -> None:
        """Restore a client's recent writes from a snapshot."""
        self._windows[client] = deque(fields, _FULL)

    def restore_bulk(self, client: str, seq: int, outcomes: list[Outcome]) -> None:
        """Restore the outcomes of a multi-command write from a snapshot."""
        self._bulk.put(client, seq, len(outcomes), _encode(outcomes))

    def drop_outcomes(self, identities: set[str]) -> None:
        """Remove the refusals and multi-command outcomes of the clients of some identities.

        Their windows stay until they expire. The identity may be created again in the meantime, and
        a retry must not take effect a second time.
        """
        for client, seq in list(self._bulk.writes):
            identity, slash, _ = client.partition("/")
            if slash and identity in identities:
                self._bulk.drop((client, seq))

    def _apply_slow_path(
        self,
        index: Revision,
        part: list[Command],
        origin: Origin,
        protocol: str,
        run: Run,
    ) -> tuple[Revision, list[Outcome]]:
        """Apply one write on the slow path, and return its revision and outcomes.

        This path handles new clients, duplicates, out-of-order writes and active snapshots.
        """
        client = origin.client
        seq = origin.seq
        fields = list(self._windows.get(client, ()))
        seqs = cast("list[int]", fields[::FIELDS])

        # A duplicate receives the saved outcomes.
        if seq in seqs:
            start = FIELDS * seqs.index(seq)
            _, revision, outcome = fields[start : start + FIELDS]
            if outcome is not None:
                return cast("Revision", revision), [outcome]
            retained = self._bulk.writes.get((client, seq))
            if retained is None:
                return index, _too_old(origin, part)
            _, packed = retained
            return cast("Revision", revision), _decode_outcomes(packed)

        # The write is older than the whole window, so it may already have been applied.
        if len(fields) == _FULL and seq < seqs[0]:
            return index, _too_old(origin, part)

        # The write is new. Insert it in order, and move the client to the end of ``_windows``.
        results = run(part, protocol)
        start = FIELDS * bisect_left(seqs, seq)
        fields[start:start] = (seq, index, self._save(client, seq, results))
        self._windows.pop(client, None)
        self._windows[client] = deque(fields, _FULL)

        if len(self._windows) > self._clients_max:
            usage = Counter(map(_identity_of, self._windows))
            for oldest in _keys_to_evict(self._windows, usage, _identity_of):
                del self._windows[oldest]
        return index, results

    def _save(self, client: str, seq: int, outcomes: list[Outcome]) -> int | None:
        """Return a single numeric outcome for the window, or save to ``_bulk`` and return None.

        Long refusals are shortened in place, so that a retry receives the same response.
        """
        if len(outcomes) == 1 and type(outcomes[0]) is int:
            return outcomes[0]

        if Refused in map(type, outcomes):
            for position, result in enumerate(outcomes):
                if type(result) is Refused:
                    outcomes[position] = Refused(result.code, shortened(result.message))

        self._bulk.put(client, seq, len(outcomes), _encode(outcomes))
        self._bulk.trim()
        return None


def _column(window: Window, field: int) -> Iterator[int]:
    """Iterate over one field, ``_SEQ`` or ``_REVISION``, of each write in a window."""
    return cast("Iterator[int]", islice(window, field, None, FIELDS))


def _identity_of(client: str) -> str:
    """Return the identity in a client id of the form "IDENTITY/ID", or "" if there is none."""
    identity, slash, _ = client.partition("/")
    return identity if slash else ""


def _identity_of_write(write: _WriteId) -> str:
    client, _ = write
    return _identity_of(client)


def _keys_to_evict(
    table: dict[_Key, Any], usage: Counter[str], identity_of: Callable[[_Key], str]
) -> list[_Key]:
    """Return the oldest keys of a full table. ``usage`` has each identity's part of the table.

    If a tenant dominates the table, return only its keys. If one identity dominates that tenant's
    part, return only the keys of that identity.
    """
    by_tenant = Counter[str]()
    for identity, size in usage.items():
        by_tenant[tenant_of(identity)] += size

    keys: Iterable[_Key] = table
    tenant = _dominant(by_tenant)
    if tenant is not None:
        of_tenant = Counter(
            {name: size for name, size in usage.items() if tenant_of(name) == tenant}
        )
        dominant_identity = _dominant(of_tenant)
        evicted = of_tenant.keys() if dominant_identity is None else {dominant_identity}
        keys = (key for key in table if identity_of(key) in evicted)

    count = max(1, len(table) // _FORGOTTEN_SHARE)
    return list(islice(keys, count))


def _dominant(usage: Counter[str]) -> str | None:
    """Return the party that dominates a table, if there is one. The name decides a tie."""
    if not usage:
        return None
    party = max(usage, key=lambda name: (usage[name], name))
    return party if usage[party] * _DOMINANT_SHARE > usage.total() else None


def _too_old(origin: Origin, part: list[Command]) -> list[Outcome]:
    refused = Refused(
        TooOld.code,
        f"Write {origin.seq} of client {origin.client!r} is too old to deduplicate, because only "
        f"the last {WRITES_PER_CLIENT} writes are tracked. Read the current state to find out "
        "whether it was applied.",
    )
    return [refused for command in part if not isinstance(command, ActFor)]
