"""Configurable timeouts and limits for the Raft and Multi-Paxos cores."""

import msgspec

from waypost._consensus.core.entry import Ns

_MS: Ns = 1_000_000
"""One millisecond in nanoseconds."""


class Settings(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The settings of one epoch, which are the same for all its members."""

    election: Ns = 150 * _MS
    """The election timeout.

    A member without a leader starts an election after a random delay of one to two times this
    value. The default is the value that the Raft paper recommends.
    """
    heartbeat: Ns = 30 * _MS
    """The heartbeat interval.

    It is at most a third of the election timeout, so that losing one or two heartbeats does not
    cause an election.
    """
    append_bytes_max: int = 256 << 10
    """The maximum size of the entries in one message. A larger entry is sent on its own.

    The limit prevents a single message from delaying heartbeats on the same connection for long.
    """
    window_bytes: int = 4 << 20
    """The maximum number of unacknowledged bytes in flight to one peer.

    The default allows 16 full messages to be pipelined, and bounds the data buffered for a slow
    peer.
    """
    uncommitted_bytes_max: int = 16 << 20
    """The maximum total size of a leader's uncommitted payloads.

    Further proposals are rejected, which bounds memory use while the quorum is slow or unreachable.
    """
    suffix_bytes_max: int = 16 << 20
    """The maximum size of the log entries that a voter attaches to a promise (Paxos only).

    A candidate that is further behind cannot use that voter's promise. The default equals
    ``uncommitted_bytes_max``, so that a leader's uncommitted entries normally fit.
    """
    trailing_entries: int = 10_000
    """The number of entries that stay in memory after a snapshot covers them.

    A follower that lags by fewer entries can catch up without an expensive snapshot transfer.
    """
    trailing_bytes: int = 64 << 20
    """The size limit for entries retained after a snapshot, in case the entries are large.
    """
    reads_max: int = 10_000
    """The maximum number of reads that may wait for confirmation.

    Further reads fail, which bounds memory use while the quorum is unreachable.
    """

    def __post_init__(self) -> None:
        assert 0 < 3 * self.heartbeat <= self.election, (
            "The heartbeat must be at most a third of the election timeout."
        )


LAN = Settings()
