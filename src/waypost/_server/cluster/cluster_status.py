"""Describe the cluster and its nodes, as one node sees them, for ``waypost cluster status``."""

from collections.abc import Callable, Iterator
from typing import Final

from waypost._base.protocol.native.admin_wire import UNREACHABLE, ClusterState, MemberView
from waypost._base.protocol.problems import NodeProblem
from waypost._consensus.core.epoch import Peer
from waypost._consensus.epochs.member import MemberStatus
from waypost._server.cluster.client_counts import ReadyLearner
from waypost._server.cluster.engine_factory import ETCD
from waypost._server.cluster.security import TrustedNodes
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.transport.peer_frames import PeerHello
from waypost._server.transport.peers import Peers

# The time without contact after which a node is considered unreachable. It equals `CUT_OFF_MS`,
# which is how long an isolated node takes to conclude that it has lost quorum.
AWAY_NS: Final = 2_000_000_000

_NEVER_HEARD: Final = -1  # The `last_contact_ms` of a node that never sent this one a message.
_THIS_NODE: Final = 0  # The `last_contact_ms` by which clients recognize the responding node.


class ClusterStatus:
    def __init__(
        self,
        me: PeerHello,
        engine: MemberEngine,
        peers: Peers,
        trusted_nodes: TrustedNodes,
        *,
        clock: Callable[[], int],
        reported_positions: Callable[[], dict[int, int]],
        known_learners: Callable[[], list[ReadyLearner]],
    ) -> None:
        self._me = me
        self._engine = engine
        self._peers = peers
        self._trusted_nodes = trusted_nodes
        self._clock = clock

        # Returns the index up to which each member has itself reported to have the log.
        self._reported_positions = reported_positions

        self._known_learners = known_learners

    def state(self) -> ClusterState:
        status = self._engine.member_status
        me = self._me
        epoch = status.epoch
        members = self._engine.members
        learners = {
            hello.nid: peer_of(hello)
            for hello in (*self._peers.present, me)
            if hello.nid not in members
        }

        # The engine's record of a node's log (``matches``) takes precedence over the node's report.
        last_indexes = self._reported_positions() | dict(status.matches) | {me.nid: status.durable}
        views = [
            self._view(nid, peer, status, votes=nid in members, last_index=last_indexes.get(nid, 0))
            for nid, peer in (members | learners).items()
        ]
        for hello, silent_ns in self._lost_learners():
            silent_ms = max(1, silent_ns // 1_000_000)
            admitted_by = self._trusted_nodes.admitted_by(hello.nid)
            views.append(
                MemberView(
                    hello.name,
                    hello.nid,
                    hello.address,
                    role="away",
                    votes=False,
                    held=0,
                    last_contact_ms=silent_ms,
                    admitted_by=admitted_by,
                )
            )

        leader = epoch.members.get(status.leader) if epoch.engine != ETCD else None
        return ClusterState(
            node=me.name,
            cluster=f"{me.lineage:016x}",  # Clients know the lineage as the cluster id.
            engine=epoch.engine,
            epoch=epoch.number,
            released=status.released,
            leader=leader.name if leader else "",
            last=status.last,
            commit=status.commit,
            members=sorted(views, key=lambda view: (not view.votes, view.name)),
        )

    def learner_problems(self) -> Iterator[NodeProblem]:
        """Yield a warning for each learner that has disappeared without stopping."""
        for hello, silent_ns in self._lost_learners():
            if silent_ns > AWAY_NS:
                message = (
                    f"Learner {hello.name} is not responding. It does not vote, so writes are not "
                    f"affected. Read its log, and restart it. If it is gone for good, "
                    "this warning ends after 15 minutes."
                )
                yield NodeProblem("MemberDown", "warning", message, hello.name)

    def _lost_learners(self) -> Iterator[tuple[PeerHello, int]]:
        """Yield each learner that should be connected but is not, and how long it was silent."""
        present = {hello.name for hello in (*self._peers.present, self._me)}
        for hello, reported_ns in self._known_learners():
            if hello.name not in present:
                heard_ns = max(reported_ns, self._peers.departed_ns.get(hello.name, 0))
                yield hello, self._clock() - heard_ns

    def _view(
        self, nid: int, peer: Peer, status: MemberStatus, *, votes: bool, last_index: int
    ) -> MemberView:
        """Describe a node. ``last_index`` is the last log entry that it is known to have."""
        last_contact_ms = self._last_contact_ms(nid, votes=votes)
        has_no_contact = last_contact_ms in (_NEVER_HEARD, UNREACHABLE)

        if has_no_contact or last_contact_ms * 1_000_000 > AWAY_NS:
            role = "away"
        elif not votes:
            role = "learner"
        elif status.epoch.engine == ETCD:
            role = "member"
        else:
            role = "leader" if nid == status.leader else "follower"

        admitted_by = self._trusted_nodes.admitted_by(nid)
        return MemberView(
            peer.name, nid, peer.address, role, votes, last_index, last_contact_ms, admitted_by
        )

    def _last_contact_ms(self, nid: int, *, votes: bool) -> int:
        """Return the age of a node's last message, or the constant that says why it has none."""
        if nid == self._me.nid:
            return _THIS_NODE

        # A member that has moved, or is behind a firewall, is heard but gets no messages.
        is_one_way = self._peers.hello_of(nid) is not None and not self._peers.is_up(nid)
        if is_one_way and votes:
            return UNREACHABLE

        last_contact_ns = self._peers.last_contact_ns(nid)
        if not last_contact_ns:
            return _NEVER_HEARD
        elapsed_ms = (self._clock() - last_contact_ns) // 1_000_000
        return max(1, elapsed_ms)  # 0 would mean ``_THIS_NODE``.


def peer_of(hello: PeerHello) -> Peer:
    return Peer(hello.name, hello.address, hello.key)
