"""The tokens of proposals that have no answer yet.  Each one is answered exactly once (G4).

A leader answers *committed* when the entry is committed.  When it loses its leadership, its
proposals become *orphans*.  The next leader may commit them or put other entries in their place,
and the committed entry at the index shows which.  A truncated entry proves nothing, because another
log may still have it.  So an orphan waits for its index and, if that takes too long, is answered
with *unknown*.

``_waiting`` is in the order of the log, and a token is in one place only.
"""

from collections import deque

from waypost._consensus.core.contract import FOREVER, Done, Token
from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.log import Log


class PendingAnswers:
    """The unanswered proposals of one member."""

    __slots__ = ("_me", "_orphans", "_waiting", "deadline", "done", "uncommitted_bytes")

    def __init__(self, me: Nid) -> None:
        self._me = me
        self._waiting: deque[tuple[Index, Token, int]] = deque()  # index, token, payload bytes
        self._orphans: list[tuple[Index, Ballot, Token]] = []
        self.done: list[Done] = []
        self.uncommitted_bytes = 0
        self.deadline: Ns = FOREVER
        """How long orphans wait."""

    def refuse(self, token: Token, hint: Nid) -> None:
        """Answer that the proposal is certainly not in the log."""
        self.done.append(Done(token, "refused", 0, hint))

    def expect(self, index: Index, token: Token, size: int) -> None:
        """Note that the entry at ``index`` was proposed with ``token``."""
        self._waiting.append((index, token, size))
        self.uncommitted_bytes += size

    def committed(self, upto: Index) -> None:
        """Answer the proposals of this leader up to ``upto``, which is committed."""
        waiting = self._waiting
        while waiting and waiting[0][0] <= upto:
            index, token, size = waiting.popleft()
            self.uncommitted_bytes -= size
            self.done.append(Done(token, "committed", index, self._me))

    def orphan(self, ballot: Ballot, until: Ns) -> None:
        """Turn the open proposals into orphans, because their leadership is over."""
        if self._waiting:
            self._orphans += [(index, ballot, token) for index, token, _ in self._waiting]
            self._orphans.sort()
            self._waiting.clear()
            self.uncommitted_bytes = 0
            self.deadline = until

    def settle(self, log: Log, commit: Index, leader: Nid) -> None:
        """Answer the orphans up to ``commit``."""
        if not self._orphans or self._orphans[0][0] > commit:
            return
        rest: list[tuple[Index, Ballot, Token]] = []
        for index, ballot, token in self._orphans:
            if index > commit:
                rest.append((index, ballot, token))
            elif index <= log.base:
                self.done.append(Done(token, "unknown", 0, leader))
            elif log.ballot_at(index) == ballot:
                self.done.append(Done(token, "committed", index, leader))
            else:
                self.done.append(Done(token, "lost", 0, leader))
        self._keep(rest)

    def lose_beyond(self, seal: Index, leader: Nid) -> None:
        """Answer everything after ``seal``, where the epoch ends, with *lost*."""
        while self._waiting and self._waiting[-1][0] > seal:
            _, token, size = self._waiting.pop()
            self.uncommitted_bytes -= size
            self.done.append(Done(token, "lost", 0, leader))
        for index, _, token in self._orphans:
            if index > seal:
                self.done.append(Done(token, "lost", 0, leader))
        self._keep([orphan for orphan in self._orphans if orphan[0] <= seal])

    def give_up(self, leader: Nid) -> None:
        """Answer all orphans with *unknown*, because they have waited for too long."""
        self.done += [Done(token, "unknown", 0, leader) for _, _, token in self._orphans]
        self._keep([])

    def _keep(self, orphans: list[tuple[Index, Ballot, Token]]) -> None:
        self._orphans = orphans
        if not orphans:
            self.deadline = FOREVER
