"""The timeouts and limits of a replicated core, which a deployment may change.

``heartbeat`` is at most a third of ``election``, so that one or two lost heartbeats do not cause an
election.
"""

import msgspec

from waypost._consensus.core.entry import Ns

_MS: Ns = 1_000_000


class Settings(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The settings of one epoch, the same for all its members."""

    election: Ns = 150 * _MS
    """T.  A member that hears no leader for a random time between T and 2 T starts an election."""
    heartbeat: Ns = 30 * _MS
    append_bytes_max: int = 256 << 10
    """The limit for the entries in one message, unless a single entry is larger."""
    window_bytes: int = 4 << 20
    """How much may be under way to one peer without being acknowledged as durable."""
    uncommitted_bytes_max: int = 16 << 20
    """The limit for uncommitted payloads of this leader; beyond it proposals are refused."""
    suffix_bytes_max: int = 16 << 20
    """Paxos: a voter that would have to send more than this leaves the leadership to others."""
    trailing_entries: int = 10_000
    """How many entries stay in memory after a snapshot, so that a slow follower needs none."""
    trailing_bytes: int = 64 << 20
    reads_max: int = 10_000
    """The limit for tokens of reads that wait for their index; beyond it reads fail."""

    def __post_init__(self) -> None:
        assert 0 < 3 * self.heartbeat <= self.election, "a heartbeat is at most a third of T"


LAN = Settings()
