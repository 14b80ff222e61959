"""Create a node's engine, and the core that ``epoch.engine`` names for each epoch."""

from collections.abc import Callable
from typing import Final

from waypost._base.os.rng import random
from waypost._consensus.core.contract import Boot, Core
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.paxos import PaxosCore
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.core.replicated import ReplicatedCore
from waypost._consensus.core.solo import SoloCore
from waypost._consensus.epochs.member import Member
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.engine.etcd.epoch_connection import EtcdLogs
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.engine.member_time import MemberTime
from waypost._server.engine.state_snapshots import Storage
from waypost._server.registry.node import Node
from waypost.errors import Invalid

ALONE: Final = "local"  # The engine of a node without peers.
ETCD: Final = "etcd"
REPLICATED: Final[dict[str, type[ReplicatedCore]]] = {"raft": RaftCore, "paxos": PaxosCore}


def create_engine(
    config: NodeConfig,
    boot: Boot,
    *,
    me: int,
    lineage: int,
    storage: Storage | None,
    node: Node,
    external_logs: EtcdLogs | None,
    on_fatal: Callable[[BaseException], None],
) -> MemberEngine:
    """Create the engine of the node with the id ``me``, without starting it.

    The node's catalog must be that of the snapshot in ``boot``. ``storage`` is None without a data
    directory, and ``external_logs`` is None if the node cannot use etcd.
    """
    member_time = MemberTime(node.clock)

    def make_core(epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
        if epoch.engine == ETCD and external_logs is not None:
            return external_logs.make(epoch, boot, member_time.now)
        if epoch.engine == ALONE:
            return SoloCore(me, boot)

        core_class = REPLICATED.get(epoch.engine)
        if core_class is None:
            raise Invalid(
                f"Epoch {epoch.number} uses the engine {epoch.engine!r}, which this version does "
                "not support. Upgrade this node.",
                field="engine",
            )
        return core_class(
            me,
            epoch,
            boot,
            now=member_time.now,
            may_lead_first=may_lead_first,
            settings=config.settings,
            random=random,
        )

    member = Member(
        me,
        boot,
        lineage=lineage,
        applied=boot.snap.index,
        now=member_time.now,
        make_core=make_core,
        random=random,
        settings=config.settings,
    )

    return MemberEngine(
        member,
        me=me,
        name=config.name,
        applied=boot.snap.index,
        storage=storage,
        sink=node,
        on_fatal=on_fatal,
        time_of_member=member_time,
        external_logs=external_logs,
    )


def engine_in_memory(node: Node, on_fatal: Callable[[BaseException], None]) -> MemberEngine:
    """Create and start the engine of an in-memory node."""
    lineage = int(node.cluster, 16)
    nid = 1
    engine = create_engine(
        NodeConfig(name=node.name),
        Boot(epoch=single_node_epoch(lineage, nid, node.name)),
        me=nid,
        lineage=lineage,
        storage=None,
        node=node,
        external_logs=None,
        on_fatal=on_fatal,
    )
    engine.start()
    return engine


def single_node_epoch(lineage: int, nid: int, name: str) -> Epoch:
    return Epoch(
        lineage=lineage,
        number=1,
        engine=ALONE,
        members={nid: Peer(name, address="")},
        first=1,
        first_leader=nid,
    )
