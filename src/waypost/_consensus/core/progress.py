"""The leader's view of one peer's replication progress.

There are three states, as in the ``tracker`` package of etcd-io/raft. While *probing*, the leader
sends one append at a time until it finds the last common entry. While *streaming*, it pipelines
appends up to the window size. In the *snapshot* state, it waits for an out-of-band snapshot
transfer.

The peer is in the snapshot state while ``snapshot_index`` is nonzero. Otherwise, ``is_probing``
selects between the other two states.

``match < next`` always holds. ``match`` never decreases unless the peer reports data loss.
"""

from collections import deque

from waypost._consensus.core.contract import FOREVER
from waypost._consensus.core.entry import Index, Nid, Ns


class Progress:
    """The replication progress of one peer during one ballot."""

    __slots__ = (
        "acked_round",
        "disk_latency",
        "echo",
        "is_due",
        "is_paused",
        "is_probing",
        "last_contact",
        "match",
        "next",
        "nid",
        "sent_commit",
        "snapshot_deadline",
        "snapshot_index",
        "window",
        "window_bytes",
    )

    def __init__(self, nid: Nid, next_: Index, now: Ns) -> None:
        self.nid = nid
        self.match: Index = 0
        """The index up to which the peer's log is durable and matches the leader's log."""
        self.next: Index = next_
        """The index of the next entry to send."""
        self.is_probing = True
        self.is_paused = False
        """True while the leader is waiting for the peer to respond before it sends more entries.

        The next heartbeat resets this flag.
        """
        self.is_due = True
        """True if an append must be sent even when there are no new entries."""
        self.snapshot_index: Index = 0
        """The index of the snapshot being sent, or 0 if no transfer is in progress."""
        self.snapshot_deadline: Ns = FOREVER
        """The time at which to resume replication if the peer never acknowledges the snapshot.

        It is ``FOREVER`` while the snapshot is still being sent.
        """
        # Each item describes an unacknowledged append as (last index, size in bytes).
        self.window: deque[tuple[Index, int]] = deque()
        self.window_bytes = 0
        self.sent_commit: Index = 0
        """The commit index that was last sent to the peer."""
        self.acked_round = 0
        """The number of the latest heartbeat that the peer has acknowledged."""
        self.last_contact: Ns = now
        """The time at which the peer's last ack arrived."""
        self.echo: Ns = 0
        """The peer's timestamp in its latest ack, which the next append sends back to it."""
        self.disk_latency: Ns = 0
        """How long a write takes on the peer's disk, according to its latest ack."""

    def probe(self, next_: Index) -> None:
        """Start searching backward from ``next_`` for the last entry that both logs share."""
        self.next = max(next_, self.match + 1)
        self.is_probing = True
        self.is_paused = False
        self.snapshot_index = 0
        self._empty_window()

    def await_snapshot(self, index: Index) -> None:
        """Pause replication to the peer until it has installed the snapshot at ``index``."""
        self.snapshot_index = index
        self.snapshot_deadline = FOREVER
        self._empty_window()

    def _empty_window(self) -> None:
        self.window.clear()
        self.window_bytes = 0

    def sent(self, last: Index, size: int) -> None:
        """Record that the entries up to ``last`` were sent."""
        self.next = last + 1
        self.window.append((last, size))
        self.window_bytes += size

    def matched(self, match: Index, held: Index) -> None:
        """Record that the peer has received entries up to ``held`` and synced up to ``match``."""
        self.match = max(self.match, match)
        window = self.window
        while window:
            last, size = window[0]
            if last > held:
                break
            window.popleft()
            self.window_bytes -= size

        if self.is_probing:
            # The last common entry has been found, so start streaming.
            self.is_probing = False
            self.is_paused = False
            self.next = max(match, held) + 1
        elif match >= self.next:
            self.next = match + 1

    def forget(self) -> None:
        """Reset the progress, because the peer may have lost acknowledged entries."""
        self.match = 0
        self.acked_round = 0
        self.probe(self.next)
