"""Choose the best member to lead the cluster, and transfer leadership to it."""

import asyncio
from collections.abc import Callable
from typing import Final

from waypost._consensus.core.epoch import Peer
from waypost._server.cluster.engine_factory import ETCD
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.transport.peers import Peers
from waypost.errors import Unavailable

# How long to wait for the new leader after a leadership transfer or in a new epoch. An election
# takes about five disk syncs in a row, so the value is enough for syncs of 2 s.
ELECTION_S: Final = 15.0

# How long a membership change waits for a leader or a reachable peer. It outlasts a normal
# election.
LEADERLESS_S: Final = 2.0

# How long a planned shutdown waits for another leader. A longer wait would delay the shutdown.
HAND_OVER_S: Final = 1.0

# How long a requested transfer pauses writes while the successor stores the log, or its own vote.
# The value allows a sync of 2 s, and is shorter than the time for which a write waits for a leader.
TRANSFER_STEP_S: Final = 2.5

# How often a transfer is repeated. The core abandons a transfer after one election timeout.
TRANSFER_AGAIN_S: Final = 0.05

# How often a membership change polls the engine's status. Such changes are rare, so a short
# interval costs little CPU time overall.
POLL_S: Final = 0.005

# The id that no node has. The engine reports it as the leader if no leader is known.
NO_NODE: Final = 0

# The log index that is assumed for a peer without a known one. It ranks below an empty log.
_UNKNOWN_INDEX: Final = -1


async def poll_until(
    condition: Callable[[], bool], within_s: float, clock: Callable[[], int]
) -> bool:
    """Poll ``condition`` until it returns True. Return False if ``within_s`` passes first."""
    deadline_ns = clock() + int(within_s * 1e9)
    while not condition():
        if clock() > deadline_ns:
            return False
        await asyncio.sleep(POLL_S)
    return True


class Leadership:
    """Transfers leadership from the node with the id ``me`` to another member."""

    def __init__(
        self, me: int, engine: MemberEngine, peers: Peers, clock: Callable[[], int]
    ) -> None:
        self._me = me
        self._engine = engine
        self._peers = peers
        self._clock = clock

    def leads(self) -> bool:
        return self._engine.member_status.leader == self._me

    def follows(self) -> bool:
        """Return True if another node is known to be the leader."""
        return self._engine.member_status.leader not in (NO_NODE, self._me)

    def best_of(self, members: dict[int, Peer]) -> int:
        """Return the id of the reachable member with the most complete log."""
        matches = dict(self._engine.member_status.matches)

        def rank(nid: int) -> tuple[bool, int, int]:
            # The id is negated so that the lowest id wins a tie.
            return self._peers.is_up(nid), matches.get(nid, _UNKNOWN_INDEX), -nid

        return max(members, key=rank)

    async def hand_over(self) -> None:
        """Make one short attempt to transfer leadership, if this node is the leader."""
        has_leader = self._engine.member_status.epoch.engine != ETCD
        if not has_leader or not self.leads():
            return

        to = self._successor()
        if self._peers.is_up(to):
            self._engine.transfer(to)
            await poll_until(self.follows, HAND_OVER_S, self._clock)

    async def transfer(self, to: int | None, name: str) -> None:
        """Transfer leadership, or raise ``Unavailable``.

        ``to`` and ``name`` are the id and name of the requested leader. If ``to`` is None, the best
        other member is chosen.
        """
        if to == self._me:
            return

        def target() -> int:
            return self._successor() if to is None else to

        is_up = await poll_until(lambda: self._peers.is_up(target()), LEADERLESS_S, self._clock)
        has_new_leader = is_up and await self._transfer_to(target())
        has_wrong_leader = to is not None and self._engine.member_status.leader != to
        if not has_new_leader or has_wrong_leader:
            raise Unavailable(
                f"Leadership was not transferred to {name or 'another member'}. Check in 'waypost "
                "cluster status' that it is up and has caught up, then try again."
            )

    async def _transfer_to(self, to: int) -> bool:
        """Transfer leadership despite slow disks or links. Return True if another node leads."""

        def has_whole_log() -> bool:
            status = self._engine.member_status
            return dict(status.matches).get(to, 0) >= status.last

        if not await self._repeat_transfer(to, is_done=has_whole_log):
            return False
        # Keep the writes paused while the successor stores its vote. Another write would make the
        # successor's log too old to win the election.
        await self._repeat_transfer(to, is_done=self.follows)
        return await poll_until(self.follows, ELECTION_S, self._clock)

    async def _repeat_transfer(self, to: int, *, is_done: Callable[[], bool]) -> bool:
        """Keep asking the engine for the transfer, which keeps the leader's writes paused.

        Return True once ``is_done`` holds or this node no longer leads, and False on a timeout.
        """

        def may_stop() -> bool:
            return is_done() or not self.leads()

        until_ns = self._clock() + int(TRANSFER_STEP_S * 1e9)
        while self._clock() < until_ns:
            self._engine.transfer(to)
            if await poll_until(may_stop, TRANSFER_AGAIN_S, self._clock):
                return True
        return False

    def _successor(self) -> int:
        """Return the id of the best other member, or ``NO_NODE`` if there is no other member."""
        members = self._engine.member_status.epoch.members
        others = {nid: peer for nid, peer in members.items() if nid != self._me}
        return self.best_of(others) if others else NO_NODE
