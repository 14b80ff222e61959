"""Linearizable reads without a log entry (ReadIndex, Ongaro's thesis, section 6.4).

A leader may serve a read once it knows that it still led after the read had arrived.  Every append
has the number of the newest *round*, and acks repeat it.  A round that a majority has acknowledged
proves that the leader still led when the round began.  One round is under way at a time; reads that
arrive meanwhile share the next one.  The acks of an older round never confirm a newer one
(etcd-io/raft#397).

So a read is confirmed by a round that began after the read arrived.  Its index is at least the
commit index of that time and the barrier of the leadership.
"""

from collections import deque

from waypost._consensus.core.contract import FOREVER, Token
from waypost._consensus.core.entry import Index, Nid, Ns


class ReadRounds:
    """The rounds and the waiting reads of one leadership."""

    __slots__ = (
        "_pending",
        "_waiting",
        "confirmed",
        "confirmed_at",
        "confirmed_commit",
        "newest",
    )

    def __init__(self) -> None:
        self.newest = 0
        self.confirmed = 0
        self.confirmed_at: Ns = 0
        """When the newest confirmed round began; 0 before the first one."""
        self.confirmed_commit: Index = 0
        """The commit index at that time."""
        self._pending: deque[tuple[int, Ns, Index]] = deque()  # round, its start, commit index
        self._waiting: deque[tuple[int, Nid, int, Index]] = deque()  # round, asker, token, index

    @property
    def is_idle(self) -> bool:
        """Whether no round is under way."""
        return self.confirmed == self.newest

    @property
    def is_wanted(self) -> bool:
        """Whether a read waits for a round that has not begun."""
        return bool(self._waiting) and self._waiting[-1][0] > self.newest

    def __len__(self) -> int:
        return len(self._waiting)

    def begin(self, now: Ns, commit: Index) -> None:
        """Begin the next round."""
        self.newest += 1
        self._pending.append((self.newest, now, commit))

    def read(self, requester: Nid, token: int, index: Index) -> None:
        """Let a read wait for the next round that begins."""
        self._waiting.append((self.newest + 1, requester, token, index))

    def confirm(self, round_: int) -> None:
        """Note that a majority has acknowledged ``round_``."""
        assert round_ <= self.newest, f"round {round_} was never begun, {self.newest} is the newest"
        self.confirmed = max(self.confirmed, round_)
        under_way = self._pending
        while under_way and under_way[0][0] <= round_:
            _, self.confirmed_at, self.confirmed_commit = under_way.popleft()

    def take(self, barrier: Index, commit: Index) -> list[tuple[Nid, int, Index]]:
        """Return the reads that may be served now: asker, token and index."""
        waiting = self._waiting
        if not waiting or waiting[0][0] > self.confirmed or commit < barrier:
            return []
        confirmed: list[tuple[Nid, int, Index]] = []
        while waiting and waiting[0][0] <= self.confirmed:
            _, requester, token, index = waiting.popleft()
            confirmed.append((requester, token, max(index, barrier)))
        return confirmed

    def give_up(self) -> list[tuple[Nid, int]]:
        """Return all waiting reads, because the leadership is over."""
        waiting = [(requester, token) for _, requester, token, _ in self._waiting]
        self._waiting.clear()
        return waiting


class FollowerReads:
    """The reads of a follower: one request to the leader at a time, for all reads before it.

    Only the answer to the present request counts, because that was sent after its reads had
    arrived.  The first number is random, so that an answer from before a restart matches no
    request.
    """

    __slots__ = ("_number", "_requested", "_tokens", "until")

    def __init__(self, first_number: int) -> None:
        self._number = first_number
        self._requested: list[Token] = []  # part of the present request
        self._tokens: list[Token] = []  # for the next request
        self.until: Ns = FOREVER
        """How long the present request waits for its answer."""

    def __len__(self) -> int:
        return len(self._requested) + len(self._tokens)

    def read(self, token: Token) -> None:
        """Add a read."""
        self._tokens.append(token)

    def next(self, until: Ns) -> int:
        """Return the number of a request to send now; 0 if there is none."""
        if self._requested or not self._tokens:
            return 0
        self._requested, self._tokens = self._tokens, []
        self._number += 1
        self.until = until
        return self._number

    def take_answered(self, number: int) -> list[Token]:
        """Return the reads of request ``number``; none if that is not the present one."""
        if number != self._number:
            return []
        requested, self._requested = self._requested, []
        self.until = FOREVER
        return requested

    def give_up(self) -> list[Token]:
        """Return all waiting reads, because there will be no answer."""
        waiting = self._requested + self._tokens
        self._requested, self._tokens, self.until = [], [], FOREVER
        return waiting


class Freshness:
    """How old the applied state may be.

    ``offer`` says what was committed at a time.  Once that is applied, the state is known to be as
    new as that time.  One offer waits at a time: if newer ones replaced it, none would ever be
    applied under load.  A snapshot counts as applied when its state is loaded, which may take
    seconds.
    """

    __slots__ = ("_applied", "_commit", "_offered", "at")

    def __init__(self) -> None:
        self.at: Ns = 0
        """The state is at least as new as what was committed at this time; 0 if unknown."""
        self._applied: Index = 0
        self._offered: Ns = 0
        self._commit: Index = 0

    def offer(self, moment: Ns, commit: Index) -> None:
        """Note that everything committed at ``moment`` is at or below ``commit``."""
        if commit <= self._applied:
            self.at = max(self.at, moment)
        elif not self._offered:
            self._offered, self._commit = moment, commit

    def applied(self, index: Index) -> None:
        """Note that the state machine has applied everything up to ``index``."""
        self._applied = index
        if self._offered and index >= self._commit:
            self.at = max(self.at, self._offered)
            self._offered = 0
