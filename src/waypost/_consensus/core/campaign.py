"""Track the promises that a candidate receives during one election.

Only promises for the current ballot are stored, one per voter, so duplicates and responses to
earlier attempts are never counted.
"""

from waypost._consensus.core.entry import Ballot, Index, Nid, Ns
from waypost._consensus.core.messages import Promise


class Campaign:
    """The state of one election, in which a candidate collects promises (votes) for ``ballot``.

    If ``is_pre`` is True, the election is a pre-vote, which only tests whether the candidate could
    win.
    """

    __slots__ = ("ballot", "began", "commit", "is_pre", "overdue", "promises")

    def __init__(self, ballot: Ballot, commit: Index, began: Ns, *, is_pre: bool) -> None:
        self.ballot = ballot
        self.began = began
        self.commit = commit
        """The candidate's commit index when the election started.

        In Paxos, voters attach their entries after this index to their promises.
        """
        self.is_pre = is_pre
        self.promises: dict[Nid, Promise] = {}
        self.overdue: Campaign | None = None
        """The election that timed out before this pre-vote. Late promises can still win it."""

    def is_granted_by(self, promise: Promise) -> bool:
        """Return True if the response grants a vote, and belongs to this election."""
        return promise.ok and promise.ballot == self.ballot and promise.pre == self.is_pre

    def add_vote(self, src: Nid, promise: Promise) -> None:
        self.promises.setdefault(src, promise)
