"""What a leader knows about the log of one peer, and what it has sent there.

There are three states, like in the ``tracker`` of etcd-io/raft.  *Probing*: one append at a time,
until the last common entry is known.  *Streaming*: appends are sent before earlier ones are
acknowledged, up to the size of the window.  *Snapshot*: a snapshot is sent outside of the core.

``match < next`` always holds.  ``match`` only grows, unless the peer says that its disk has lost
data.
"""

from collections import deque

from waypost._consensus.core.entry import Index, Nid, Ns


class Progress:
    """The progress of one peer during one leadership."""

    __slots__ = (
        "acked_round",
        "echo",
        "heard",
        "is_due",
        "is_paused",
        "is_probing",
        "match",
        "next",
        "nid",
        "resume",
        "sent_commit",
        "snapshot",
        "window",
        "window_bytes",
    )

    def __init__(self, nid: Nid, next_: Index, now: Ns) -> None:
        self.nid = nid
        self.match: Index = 0
        """Everything up to here is durable at the peer and equals this log."""
        self.next: Index = next_
        """The index of the next entry to send."""
        self.is_probing = True
        self.is_paused = False
        """A probe is under way, and the next one is sent with the next heartbeat."""
        self.is_due = True
        """Whether an append must be sent, even an empty one."""
        self.snapshot: Index = 0
        """The index of the snapshot that is being sent; 0 if there is none."""
        self.resume: Ns = 0
        """When to probe again if the peer does not report the snapshot."""
        self.window: deque[tuple[Index, int]] = deque()  # appends under way: last entry, bytes
        self.window_bytes = 0
        self.sent_commit: Index = 0
        self.acked_round = 0
        self.heard: Ns = now
        """When the last ack of this ballot arrived."""
        self.echo: Ns = 0
        """The newest ``Ack.sent`` of the peer."""

    def probe(self, next_: Index) -> None:
        """Look for the last common entry, from ``next_`` backwards."""
        self.next = max(next_, self.match + 1)
        self.is_probing = True
        self.is_paused = False
        self.snapshot = 0
        self._empty_window()

    def await_snapshot(self, index: Index) -> None:
        """Send no entries until the peer has the snapshot."""
        self.snapshot = index
        self.resume = 0
        self._empty_window()

    def _empty_window(self) -> None:
        self.window.clear()
        self.window_bytes = 0

    def sent(self, last: Index, size: int) -> None:
        """Note that entries up to ``last`` were sent."""
        self.next = last + 1
        self.window.append((last, size))
        self.window_bytes += size

    def matched(self, match: Index, held: Index) -> None:
        """Note that the peer has the log up to ``held``, and durably up to ``match``."""
        self.match = max(self.match, match)
        window = self.window
        while window and window[0][0] <= held:
            self.window_bytes -= window.popleft()[1]
        if self.is_probing:
            self.is_probing = self.is_paused = False
            self.next = max(match, held) + 1
        elif match >= self.next:
            self.next = match + 1

    def forget(self) -> None:
        """Assume that the peer has lost what it acknowledged."""
        self.match = 0
        self.acked_round = 0
        self.probe(self.next)
