"""Deduplicate retried writes, so that each write is applied at most once.

A client that loses its connection does not know whether its last writes were applied. It retries
them, possibly on another node, with the same origin (the client id and a sequence number).
``Origins`` keeps a window of each client's most recent writes, and responds to a duplicate with the
saved outcome. See RIFL (Lee et al., SOSP 2015) and section 6.3 of Ongaro's Raft thesis.

To save memory, a window is a flat deque with three items per write: its sequence number, the
revision at which it was applied, and its outcome. For example, ``[7, 120, 0, 8, 125, None]`` says
that write 7 was applied at revision 120 with the outcome 0, and write 8 at revision 125 with
outcomes that are not one number. Those, such as refusals, are in the ``BulkTable``.

A full window discards its oldest write. A write that is older than its client's window may or may
not have been applied, so it is refused. A window expires when its client has stopped writing, and a
client without a window is treated as new.

The windows and the bulk table are bounded, and evict their oldest entries. If one tenant dominates
a table, however, it loses its own entries, so that it cannot push out those of other tenants.

Invariants:

- Windows are ordered by the time of each client's last new write.
- A window is never empty. It holds the client's highest applied sequence numbers, in order.
- A duplicate changes nothing, including the order of the windows.
"""

from bisect import bisect_left
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from itertools import islice, takewhile
from typing import Any, Final, NamedTuple, cast

import msgspec

from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    LogBatch,
    Origin,
    Outcome,
    Refused,
)
from waypost._base.protocol.native.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost._server.indexes import add_count
from waypost._server.tenants import tenant_of
from waypost.errors import TooOld, shortened
from waypost.model import Revision

# A tenant or identity dominates a table if it has the most entries, and more than 1/8 of all.
_DOMINANT_SHARE: Final = 8

# When a table is full, the oldest 1/64 of its entries are evicted together. Finding the first item
# of a dict requires skipping all slots deleted before it, so evicting one at a time would be slow.
_FORGOTTEN_SHARE: Final = 64

# The maximum total number of saved outcomes, about a million. It bounds the memory use.
BULK_MAX: Final = 1 << 20

_OVERHEAD_OUTCOMES: Final = 8  # What a saved write counts toward `BULK_MAX`, beyond its outcomes.

# The maximum total size of the saved outcomes, 32 MiB. `BULK_MAX` successful outcomes need less
# than this, so only refusals can reach the limit.
BULK_BYTES_MAX: Final = 32 << 20

_OVERHEAD_BYTES: Final = 128  # What a saved write counts toward `BULK_BYTES_MAX`, beyond its size.

WriteId = tuple[str, int]  # The client id and the sequence number.

# The number of a write's outcomes, and the outcomes in MessagePack. Decoded, they would need eight
# times as much memory.
PackedOutcomes = tuple[int, bytes]

Window = deque[int | None]

FIELDS: Final = 3  # The number of items that one write has in a window.
_SEQ: Final = 0  # The position of the sequence number among a write's items.
_REVISION: Final = 1
_OUTCOME: Final = 2

# The index of the highest sequence number in a window, for code that cannot afford a call.
NEWEST_SEQ: Final = -FIELDS

_FULL: Final = WRITES_PER_CLIENT * FIELDS

# The maximum number of clients whose recent writes are tracked. The limit bounds memory use and the
# size of snapshots.
CLIENTS_MAX: Final = 65_536

# The minimum cluster time for which a window outlives its client's last write. The catalog calls
# `Origins.expire` at this interval. Clients resend a write for at most `RESEND_MAX_S`, and the
# factor of 2 allows for a resent write that is delayed on its way.
EXPIRY_MS: Final = 2 * RESEND_MAX_S * 1000

# How many entries per table may expire together, which takes about 15 ms. If clients come and go
# faster than this, the tables reach their size limits within hours.
_EXPIRED_MAX: Final = 8_192

# Applies one write, given its commands and the protocol name.
Run = Callable[[list[Command], str], list[Outcome]]

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_outcomes: Final = msgspec.msgpack.Decoder(list[Outcome]).decode


def identity_of_client(client: str) -> str:
    """Return the identity in a client id of the form "IDENTITY/ID", or "" if there is none."""
    identity, slash, _ = client.partition("/")
    return identity if slash else ""


def _keys_to_evict[Key](
    table: dict[Key, Any], usage: Counter[str], identity_of: Callable[[Key], str]
) -> list[Key]:
    """Return the oldest keys of a full table. ``usage`` has each identity's part of the table.

    If a tenant dominates the table, return only its keys. If one identity dominates that tenant's
    part, return only the keys of that identity.
    """
    by_tenant = Counter[str]()
    for identity, size in usage.items():
        by_tenant[tenant_of(identity)] += size

    keys: Iterable[Key] = table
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
    """Return the tenant or identity that dominates a table, if any. The name decides a tie."""
    if not usage:
        return None
    largest = max(usage, key=lambda name: (usage[name], name))
    return largest if usage[largest] * _DOMINANT_SHARE > usage.total() else None


class BulkTable:
    """The saved refusals, and the saved outcomes of multi-command writes."""

    def __init__(self, count_max: int) -> None:
        self.writes: dict[WriteId, PackedOutcomes] = {}  # The outcomes of each write, in log order.
        self._count_max = count_max
        self._count = 0  # The number of outcomes, with overhead. `_count_max` limits it.
        self._bytes = 0  # The size of the outcomes, with overhead. `BULK_BYTES_MAX` limits it.
        self._bytes_by_identity = Counter[str]()

    def put(self, client: str, seq: int, count: int, packed: bytes) -> None:
        # The key can already exist if the client has lost its window and then sent the same
        # sequence number again. In that case, discard the old outcomes.
        if (client, seq) in self.writes:
            self.drop((client, seq))

        size = len(packed) + _OVERHEAD_BYTES
        self.writes[client, seq] = count, packed
        self._count += count + _OVERHEAD_OUTCOMES
        self._bytes += size
        self._bytes_by_identity[identity_of_client(client)] += size

    def drop(self, write: WriteId) -> None:
        client, _ = write
        count, packed = self.writes.pop(write)
        size = len(packed) + _OVERHEAD_BYTES
        self._count -= count + _OVERHEAD_OUTCOMES
        self._bytes -= size
        add_count(self._bytes_by_identity, identity_of_client(client), -size)

    def trim(self) -> None:
        while self._count > self._count_max or self._bytes > BULK_BYTES_MAX:
            for oldest in _keys_to_evict(self.writes, self._bytes_by_identity, _identity_of_write):
                self.drop(oldest)


def _identity_of_write(write: WriteId) -> str:
    client, _ = write
    return identity_of_client(client)


class SavedWrite(NamedTuple):
    revision: Revision

    # The write's outcome. It is None for a refusal or a multi-command write, whose outcomes are in
    # the `BulkTable`.
    outcome: int | None


def _with_write(window: Window | None, seq: int, revision: Revision, outcome: int | None) -> Window:
    """Return a copy of a window with one more write, or a first window if ``window`` is None."""
    if window is None:
        return deque((seq, revision, outcome), _FULL)

    fields = list(window)
    start = FIELDS * bisect_left(list(_column(window, _SEQ)), seq)
    return deque([*fields[:start], seq, revision, outcome, *fields[start:]], _FULL)


def _find_write(window: Window, seq: int) -> SavedWrite | None:
    seqs = list(_column(window, _SEQ))
    if seq not in seqs:
        return None
    start = FIELDS * seqs.index(seq)
    return SavedWrite(cast("Revision", window[start + _REVISION]), window[start + _OUTCOME])


def _is_full(window: Window) -> bool:
    return len(window) == _FULL


def _oldest_seq(window: Window) -> int:
    return cast("int", window[_SEQ])


def _latest_revision(window: Window) -> Revision:
    return max(_column(window, _REVISION))


def _revisions_by_seq(window: Window) -> dict[int, Revision]:
    return dict(zip(_column(window, _SEQ), _column(window, _REVISION), strict=True))


def _column(window: Window, field: int) -> Iterator[int]:
    """Iterate over one field, ``_SEQ`` or ``_REVISION``, of each write in a window."""
    return cast("Iterator[int]", islice(window, field, None, FIELDS))


class Origins:
    """The recent writes of the most recently active clients."""

    __slots__ = ("_bulk", "_clients_max", "_windows", "is_read", "previous_expiry_revision")

    def __init__(self, *, clients_max: int = CLIENTS_MAX, bulk_max: int = BULK_MAX) -> None:
        assert clients_max > 0

        # True while a snapshot is reading this table. During that time, a client's list of recent
        # writes must be copied before it is modified.
        self.is_read = False

        # The revision of the last call of `expire`. The next call forgets earlier writes.
        self.previous_expiry_revision: Revision = 0

        self._clients_max = clients_max
        self._windows: dict[str, Window] = {}

        # This table is pruned independently of `_windows`, so outcomes may outlive their client's
        # window.
        self._bulk = BulkTable(bulk_max)

    def __len__(self) -> int:
        return len(self._windows)

    def windows(self) -> Iterator[tuple[str, Window]]:
        """Iterate over a copy of the table, yielding each client id and its recent writes."""
        return zip(list(self._windows), list(self._windows.values()), strict=True)

    def bulk(self) -> Iterator[tuple[WriteId, PackedOutcomes]]:
        """Iterate over a copy of the saved outcomes of multi-command writes."""
        return zip(list(self._bulk.writes), list(self._bulk.writes.values()), strict=True)

    def apply(
        self, index: Revision, batch: LogBatch, run: Run
    ) -> tuple[list[list[Outcome]], dict[int, Revision]]:
        """Apply the new writes in a batch with ``run``, and look up the outcomes of duplicates.

        Returns:
            The outcomes of each write, and a map for the duplicates of writes from earlier log
            entries, from the position in the batch to the revision of the original.
        """
        writes = batch.parts
        protocols = batch.protocols or [""] * len(writes)
        if not batch.origins:
            return list(map(run, writes, protocols, strict=True)), {}

        windows = self._windows
        is_read = self.is_read
        all_outcomes: list[list[Outcome]] = []
        repeated: dict[int, Revision] = {}
        for write, origin, protocol in zip(writes, batch.origins, protocols, strict=True):
            if origin is None:
                all_outcomes.append(run(write, protocol))
                continue

            client = origin.client
            seq = origin.seq
            window = windows.get(client)
            if window is None or is_read or seq <= window[NEWEST_SEQ]:  # type: ignore[operator]
                outcomes, earlier = self._apply_slow_path(index, write, origin, protocol, run)
                if earlier is not None:
                    repeated[len(all_outcomes)] = earlier
            else:
                # The usual case is a known client's newest write, which is appended in place.
                del windows[client]  # Move the client to the end of the order.
                windows[client] = window
                outcomes = run(write, protocol)
                window.extend((seq, index, self._save(client, seq, outcomes)))
            all_outcomes.append(outcomes)
        return all_outcomes, repeated

    def expire(self, index: Revision) -> None:
        """Forget the idle clients and the old bulk outcomes.

        This method is called once per ``EXPIRY_MS``, and forgets only what was written before the
        previous call. Everything is thus kept for one to two intervals, and needs no timestamp.
        """
        windows = self._windows
        cutoff = self.previous_expiry_revision

        def is_idle(client: str) -> bool:
            return _latest_revision(windows[client]) < cutoff

        def is_old(write: WriteId) -> bool:
            client, seq = write
            window = windows.get(client)
            if window is None or seq < _oldest_seq(window):
                return True
            return _revisions_by_seq(window).get(seq, 0) < cutoff

        # Both tables have their oldest entries first.
        for client in list(takewhile(is_idle, islice(windows, _EXPIRED_MAX))):
            del windows[client]
        for write in list(takewhile(is_old, islice(self._bulk.writes, _EXPIRED_MAX))):
            self._bulk.drop(write)
        self.previous_expiry_revision = index

    def restore_window(self, client: str, fields: list[int | None]) -> None:
        self._windows[client] = deque(fields, _FULL)

    def restore_bulk(self, client: str, seq: int, outcomes: list[Outcome]) -> None:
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
        self, index: Revision, write: list[Command], origin: Origin, protocol: str, run: Run
    ) -> tuple[list[Outcome], Revision | None]:
        """Handle a new client, a duplicate, an out-of-order write, or a write during a snapshot.

        Returns:
            The write's outcomes, and the revision of the earlier log entry from which they were
            saved. The revision is None if the outcomes originate in the current entry.
        """
        client = origin.client
        seq = origin.seq
        window = self._windows.get(client)
        if window is not None:
            saved = _find_write(window, seq)
            if saved is not None:
                return self._answer_duplicate(index, write, origin, saved)
            if _is_full(window) and seq < _oldest_seq(window):
                return _too_old(origin, write), None  # The write may already have been applied.

        # The write is new. Give its client a new window, at the end of ``_windows``.
        outcomes = run(write, protocol)
        outcome = self._save(client, seq, outcomes)
        self._windows.pop(client, None)
        self._windows[client] = _with_write(window, seq, index, outcome)

        if len(self._windows) > self._clients_max:
            usage = Counter(map(identity_of_client, self._windows))
            for oldest in _keys_to_evict(self._windows, usage, identity_of_client):
                del self._windows[oldest]
        return outcomes, None

    def _answer_duplicate(
        self, index: Revision, write: list[Command], origin: Origin, saved: SavedWrite
    ) -> tuple[list[Outcome], Revision | None]:
        """Return the result of ``_apply_slow_path`` for a write that is in its client's window."""
        earlier = None if saved.revision == index else saved.revision
        if saved.outcome is not None:
            return [saved.outcome], earlier

        retained = self._bulk.writes.get((origin.client, origin.seq))
        if retained is None:  # The bulk table has evicted the outcomes.
            return _too_old(origin, write), None
        _, packed = retained
        return _decode_outcomes(packed), earlier

    def _save(self, client: str, seq: int, outcomes: list[Outcome]) -> int | None:
        """Return a single numeric outcome for the window, or save to ``_bulk`` and return None.

        Long refusals are shortened in place, so that a retry receives the same response.
        """
        if len(outcomes) == 1 and type(outcomes[0]) is int:
            return outcomes[0]

        if Refused in map(type, outcomes):
            for position, outcome in enumerate(outcomes):
                if type(outcome) is Refused:
                    outcomes[position] = Refused(outcome.code, shortened(outcome.message))

        self._bulk.put(client, seq, len(outcomes), _encode(outcomes))
        self._bulk.trim()
        return None


def _too_old(origin: Origin, write: list[Command]) -> list[Outcome]:
    """Refuse each command of a write. An ``ActFor`` only names the writer, and has no outcome."""
    refused = Refused(
        TooOld.code,
        f"Write {origin.seq} of client {origin.client!r} is too old to deduplicate, because only "
        f"the last {WRITES_PER_CLIENT} writes are tracked. Read the current state to find out "
        "whether it was applied.",
    )
    return [refused for command in write if not isinstance(command, ActFor)]
