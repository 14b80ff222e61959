"""One election from the candidate's point of view: the promises that it has received.

Only answers to this very ballot are kept, one for each voter.  So neither a duplicate nor an answer
to an earlier attempt is counted.
"""

from waypost._consensus.core.entry import Ballot, Index, Nid
from waypost._consensus.core.messages import Promise


class Campaign:
    """An attempt to lead ``ballot``.  With ``is_pre``, it only asks whether it would succeed."""

    __slots__ = ("ballot", "commit", "is_pre", "promises")

    def __init__(self, ballot: Ballot, commit: Index, *, is_pre: bool) -> None:
        self.ballot = ballot
        self.commit = commit
        """The candidate's commit index at the start; suffixes begin after it."""
        self.is_pre = is_pre
        self.promises: dict[Nid, Promise] = {}

    def take(self, src: Nid, promise: Promise) -> bool:
        """Keep a promise; returns False if it refuses or belongs to another attempt."""
        if promise.ballot != self.ballot or promise.pre != self.is_pre or not promise.ok:
            return False
        self.promises.setdefault(src, promise)
        return True
