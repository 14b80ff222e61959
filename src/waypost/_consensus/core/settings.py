"""Configurable timeouts and limits for the Raft and Multi-Paxos cores."""

import msgspec

from waypost._consensus.core.entry import Ns

_MS: Ns = 1_000_000


class Settings(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The settings of one epoch, which are the same for all its members."""

    election: Ns = 150 * _MS
    """The election timeout T.

    A member starts an election after a random time between T and 2 T without a leader. The default
    is the value that the Raft paper recommends.
    """
    heartbeat: Ns = 30 * _MS
    """The heartbeat interval.

    It is at most a third of T, so that losing one or two heartbeats does not cause an election.
    """
    append_bytes_max: int = 256 << 10
    """The maximum size of the entries in one message. A larger entry is sent on its own."""
    window_bytes: int = 4 << 20
    """The maximum number of unacknowledged bytes in flight to one peer."""
    uncommitted_bytes_max: int = 16 << 20
    """The maximum size of a leader's uncommitted payloads. Further proposals are rejected."""
    suffix_bytes_max: int = 16 << 20
    """Paxos only. The maximum log suffix in a promise. Candidates further behind are not elected.
    """
    trailing_entries: int = 10_000
    """How many entries stay in memory after a snapshot, so that slow followers can still catch up.
    """
    trailing_bytes: int = 64 << 20
    """The maximum total size of the entries that stay in memory after a snapshot."""
    reads_max: int = 10_000
    """The maximum number of reads waiting for a read index. Further reads fail."""

    def __post_init__(self) -> None:
        assert 0 < 3 * self.heartbeat <= self.election, (
            "The heartbeat must be at most a third of the election timeout."
        )


LAN = Settings()
