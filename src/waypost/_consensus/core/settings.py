"""Configurable timeouts and limits for the Raft and Multi-Paxos cores."""

import msgspec

from waypost._consensus.core.entry import Ns

_MS: Ns = 1_000_000


class Settings(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The consensus timeouts and limits. All members of an epoch use the same values."""

    # The election timeout. A member that has lost contact with the leader starts an election after
    # a random delay between one and two timeouts. The default follows the recommendation in the
    # Raft paper.
    election: Ns = 150 * _MS

    # The interval between the leader's heartbeats. It must not exceed a third of the election
    # timeout, so that losing one or two heartbeats does not trigger an election.
    heartbeat: Ns = 50 * _MS

    # How much longer a leader without work waits until its next heartbeat. The leader announces
    # each rest, and its followers wait for that much longer. A rest therefore does not shorten the
    # delay that they tolerate.
    rest: Ns = 50 * _MS

    # The maximum total size of the entries in one message. Heartbeats share the connection, so a
    # very large message would delay them. An entry that exceeds the limit is sent in a separate
    # message.
    append_bytes_max: int = 256 << 10

    # The maximum number of unacknowledged bytes in flight to one peer. This limits the data
    # buffered for a slow peer. The default allows 16 full-size messages to be in flight.
    window_bytes: int = 4 << 20

    # The maximum total size of the uncommitted entries on a leader. Above this limit, the leader
    # rejects new proposals. This bounds memory use while the followers are slow or unreachable.
    uncommitted_bytes_max: int = 16 << 20

    # The maximum total size of the log entries that a voter attaches to a promise (Paxos only). If
    # the candidate is missing more data than this, the voter's promise does not count. The default
    # equals `uncommitted_bytes_max`, so that a leader's uncommitted entries normally fit.
    suffix_bytes_max: int = 16 << 20

    # How many entries stay in memory after a snapshot has included them. They let a lagging
    # follower catch up without an expensive snapshot transfer.
    trailing_entries: int = 10_000

    # The maximum total size of the entries that are kept in memory after a snapshot.
    # `trailing_entries` alone would not bound memory use, because entries can be large.
    trailing_bytes: int = 64 << 20

    # The maximum number of reads that may be waiting for confirmation by a quorum. Additional reads
    # fail immediately. This bounds memory use while the quorum is unreachable.
    reads_max: int = 10_000

    @property
    def stagger(self) -> Ns:
        """The time between candidates that do not wait for the election timeout."""
        return min(self.heartbeat, self.election // 5)

    def __post_init__(self) -> None:
        assert 0 < 3 * self.heartbeat <= self.election, (
            "The heartbeat must be at most a third of the election timeout."
        )


LAN = Settings()
