"""Deduplicate retried writes, so that each write is applied at most once.

A client that loses its connection does not know whether its last writes were applied. It retries
them, possibly on another node, with the same origin (the client id and a sequence number). The
catalog keeps a *window* of each client's most recent writes and their outcomes, and responds to a
duplicate with the saved outcome. See RIFL (Lee et al., SOSP 2015) and section 6.3 of Ongaro's Raft
thesis.

Both the size of a window and the number of clients are bounded. A write that is older than its
client's window may or may not have been applied, so it is refused. A window expires when its client
has stopped writing, and a client without a window is treated as new.

A window (see ``write_windows``) holds only numbers. All other outcomes, such as refusals and those
of multi-command writes, are saved in a second table, the *bulk* table (see ``bulk_outcomes``).

Invariants:

- Windows are ordered by the time of each client's last new write.
- A window is never empty. It holds the client's highest applied sequence numbers, in order.
- A duplicate changes nothing, including the order of the windows.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from itertools import islice, starmap, takewhile
from typing import Final

import msgspec

from waypost._protocol.native.commands import ActFor, Command, LogBatch, Origin, Outcome, Refused
from waypost._protocol.native.wire import RESEND_MAX_S, WRITES_PER_CLIENT
from waypost._server.catalog import write_windows
from waypost._server.catalog.bulk_outcomes import BULK_MAX, BulkTable, PackedOutcomes, WriteId
from waypost._server.catalog.client_fairness import _keys_to_evict, identity_of_client
from waypost._server.catalog.write_windows import NEWEST_SEQ, SavedWrite, Window
from waypost.errors import TooOld, shortened
from waypost.model import Revision

CLIENTS_MAX: Final = 65_536
"""The maximum number of clients whose recent writes are tracked.

The limit bounds memory use and the size of snapshots.
"""
EXPIRY_MS: Final = 2 * RESEND_MAX_S * 1000
"""The minimum time for which a window outlives its client's last write, in cluster time.

The catalog calls ``Origins.expire`` at this interval. Clients resend a write for at most
``RESEND_MAX_S``, and the factor of 2 allows for a resent write that is delayed on its way.
"""
_EXPIRED_MAX: Final = 8_192
"""The maximum number of entries per table that expire together, which takes about 15 ms.

If clients come and go faster than this, the tables reach their size limits within hours.
"""

Run = Callable[[list[Command], str], list[Outcome]]
"""A function that applies one write. Its arguments are the commands and the protocol name."""
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_outcomes: Final = msgspec.msgpack.Decoder(list[Outcome]).decode


class Origins:
    """The recent writes of the most recently active clients."""

    __slots__ = ("_bulk", "_clients_max", "_windows", "is_read", "previous_expiry_revision")

    def __init__(self, *, clients_max: int = CLIENTS_MAX, bulk_max: int = BULK_MAX) -> None:
        assert clients_max > 0
        self.is_read = False
        """True while a snapshot is reading this table.

        During that time, a client's list of recent writes must be copied before it is modified.
        """
        self.previous_expiry_revision: Revision = 0
        """The revision of the last call of ``expire``. The next call forgets earlier writes."""
        self._clients_max = clients_max
        self._windows: dict[str, Window] = {}
        self._bulk = BulkTable(bulk_max)
        """Pruned independently of ``_windows``, so outcomes may outlive their client's window."""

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
            return list(starmap(run, zip(writes, protocols, strict=True))), {}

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
            return write_windows._latest_revision(windows[client]) < cutoff

        def is_old(write: WriteId) -> bool:
            client, seq = write
            window = windows.get(client)
            if window is None or seq < write_windows._oldest_seq(window):
                return True
            return write_windows._revisions_by_seq(window).get(seq, 0) < cutoff

        # Both tables have their oldest entries first.
        for client in list(takewhile(is_idle, islice(windows, _EXPIRED_MAX))):
            del windows[client]
        for write in list(takewhile(is_old, islice(self._bulk.writes, _EXPIRED_MAX))):
            self._bulk.drop(write)
        self.previous_expiry_revision = index

    def restore_window(self, client: str, fields: list[int | None]) -> None:
        """Restore a client's recent writes from a snapshot."""
        self._windows[client] = write_windows._from_fields(fields)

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
            saved = write_windows._find_write(window, seq)
            if saved is not None:
                return self._answer_duplicate(index, write, origin, saved)
            if write_windows._is_full(window) and seq < write_windows._oldest_seq(window):
                return _too_old(origin, write), None  # The write may already have been applied.

        # The write is new. Give its client a new window, at the end of ``_windows``.
        outcomes = run(write, protocol)
        outcome = self._save(client, seq, outcomes)
        self._windows.pop(client, None)
        self._windows[client] = write_windows._with_write(window, seq, index, outcome)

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
