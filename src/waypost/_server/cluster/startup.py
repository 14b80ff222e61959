"""Open a node by recovering its data directory and starting its engine.

A data directory belongs to one node. The cluster id, node id and node name are written to the
directory once, and a node with a different name cannot use the directory. If the directory has no
cluster yet, the node first joins or bootstraps a cluster (see ``bootstrap``).

An *epoch* is a section of the log with fixed members and a fixed engine. ``Boot`` is the state that
recovery has read from the directory. ``boot.epoch`` is the epoch that the node has started, and
``boot.left`` is a newer one that a peer has announced. Either may be None.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from waypost._consensus.core.contract import Boot, Core
from waypost._consensus.core.epoch import Epoch, Peer
from waypost._consensus.core.paxos import PaxosCore
from waypost._consensus.core.raft import RaftCore
from waypost._consensus.core.replicated import ReplicatedCore
from waypost._consensus.core.settings import LAN, Settings
from waypost._consensus.core.solo import SoloCore
from waypost._consensus.epochs.member import Member
from waypost._consensus.storage.disk import NO_ROOM, Disk
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._net.host_port import split_host_port
from waypost._net.ip import is_loopback
from waypost._os.rng import random
from waypost._protocol.access.connection_string import ConnectionString
from waypost._protocol.member_names import validate_member_name
from waypost._protocol.versions import NEWEST, V1
from waypost._server.catalog.snapshot_format import load
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.bootstrap import BootstrapResult, NewNode, find_cluster
from waypost._server.cluster.directory_identity import (
    IDENTITY,
    DirectoryIdentity,
    generate_nid,
    read_identity,
    unreadable_identity,
    write_identity,
)
from waypost._server.cluster.peer_health import missing_members
from waypost._server.cluster.peer_nodes import Cluster
from waypost._server.cluster.second_registry import ClaimGuard, claimed_error, is_implicit
from waypost._server.cluster.watched_disk import WatchedDisk
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.engine.member_time import MemberTime
from waypost._server.engine.state_snapshots import Storage
from waypost._server.interop.etcd.settings import EtcdSettings
from waypost._server.registry.cluster_version import InitialVersion, own_build
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.node import Node
from waypost._server.registry.settings import NodeSettings
from waypost._server.transport.peer_frames import PEER_VERSION, PeerHello
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid

log = logging.getLogger("waypost.cluster")

ALONE: Final = "local"
"""The name of the engine of a node without peers."""
ETCD: Final = "etcd"
_NID_IN_MEMORY: Final = 1
REPLICATED: Final[dict[str, type[ReplicatedCore]]] = {"raft": RaftCore, "paxos": PaxosCore}


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The startup configuration of a node."""

    name: str = "local"
    data_dir: str = ""
    """The directory for the log and snapshots. If empty, all data is kept in memory."""
    accept_data_loss: bool = False
    """Whether to start from a damaged log by discarding its unreadable entries."""
    secret_file: str = ""
    """The path of a file that contains the cluster secret.

    The node copies the secret into its data directory.
    """
    must_be_secured: bool = False
    """Whether to serve clients only if the registry requires authentication.

    If the node creates a new registry, the first log entry enables authentication.
    """
    address: str = ""
    """The address that peers use to connect to this node, or empty for a node without peers."""
    initial_cluster: dict[str, str] = {}
    """The address of each node in the initial cluster, by name (``--cluster``)."""
    seeds: tuple[str, ...] = ()
    """The addresses of existing cluster nodes to join (``--join``)."""
    invite: ConnectionString | None = None
    """An invite, which the node exchanges for the cluster secret when it joins a cluster."""
    follows_only: bool = False
    """Whether to remain a non-voting learner until ``waypost cluster promote`` is run."""
    engine: str = "raft"
    """The engine to use when bootstrapping a new cluster."""
    settings: Settings = LAN
    etcd: EtcdSettings = EtcdSettings(endpoints=())
    """The etcd connection settings. If endpoints are set, the node stores all data in etcd.

    For a node with a data directory, the endpoints are empty. If the cluster later switches to
    etcd, the leader sends the endpoints to the node.
    """

    @property
    def names_cluster(self) -> bool:
        """True if the node was started with ``--cluster`` or ``--join``."""
        return bool(self.initial_cluster or self.seeds)


async def open_node(
    config: NodeConfig,
    node_settings: NodeSettings | None = None,
    *,
    disk: Disk | None = None,
    port: NativePort | None = None,
    clock: Callable[[], int] = time.monotonic_ns,
    on_fatal: Callable[[BaseException], None],
) -> Node:
    """Recover a node's data, connect the node to its cluster, and start it.

    Args:
        config: The node's name, storage and cluster.
        node_settings: The node's limits and other settings, or None for the defaults.
        disk: A replacement for the data directory, such as a simulated disk in a test.
        port: The native port, through which a new node finds its cluster.
        clock: A monotonic clock in nanoseconds.
        on_fatal: Called when the node fails permanently.

    Returns:
        The running node.

    Raises:
        CorruptData: The data directory has damage that this node cannot repair.
        Invalid: The configuration is inconsistent or conflicts with the data directory.
    """
    _validate(config)

    keys = None if port is None else port.keys
    data_dir = "" if config.etcd.endpoints else config.data_dir
    settings = msgspec.structs.replace(node_settings or NodeSettings(), data_dir=data_dir)
    new_node = partial(Node, config.name, settings=settings, clock=clock, keys=keys)

    if config.etcd.endpoints:
        return await _open_over_etcd(config, clock, on_fatal, new_node, settings.shut_out)

    # A stack closes the disk only once, even if both the storage and this function clean up.
    cleanup = contextlib.ExitStack()
    if disk is None and config.data_dir:
        disk = WatchedDisk(config.data_dir)
        cleanup.callback(disk.shut)

    if disk is None:
        node = new_node(secrets.token_hex(8), Catalog())
        secured = config.must_be_secured
        engine = engine_in_memory(node, on_fatal)
        node.start(engine, NoPeers(), waits_until_secured=secured, bootstraps_secured=secured)
        return node

    try:
        is_new = IDENTITY not in disk.names()
        identity = await _identity(config, disk, port)

        # A node that was started without a cluster may be a member that has lost its data. The
        # guard receives the notice of a cluster that expects a member at this address.
        guard = None
        if port is not None and port.is_fixed and is_implicit(identity):
            guard = ClaimGuard(identity, disk, config.data_dir, is_new=is_new)
            if is_new and config.address and not is_loopback(split_host_port(config.address)[0]):
                await guard.listen(port)
        node = _open(config, identity, disk, cleanup.close, clock, on_fatal, new_node, guard)
    except BaseException:
        cleanup.close()
        raise

    if len(node.engine.status.members) == 1:
        await node.restore.recorded()
    return node


async def _open_over_etcd(
    config: NodeConfig,
    clock: Callable[[], int],
    on_fatal: Callable[[BaseException], None],
    new_node: Callable[[str, Catalog], Node],
    shut_out: tuple[str, ...],
) -> Node:
    """Start a diskless node that stores its data in etcd.

    Only a node without a secret creates a missing registry. An empty replacement for a secured
    registry would look healthy, but would lack all tokens and permanent instances.
    """
    from waypost._server.engine.etcd.admission import require_secret
    from waypost._server.engine.etcd.layout import keys_of
    from waypost._server.engine.etcd.log_setup import find_epoch
    from waypost._server.engine.etcd.preflight import require_private
    from waypost._server.engine.etcd.recovery import discard_failed_entry
    from waypost._server.engine.etcd.restores import read_registry_id
    from waypost._server.interop.etcd.client import EtcdClient

    etcd = config.etcd
    if config.must_be_secured:
        await require_private(etcd, "start this node with --insecure")

    with contextlib.closing(EtcdClient(etcd)) as client:
        may_create = not (config.must_be_secured or config.secret_file)
        find = partial(find_epoch, client, etcd.prefix, may_create=may_create)
        if config.accept_data_loss:
            await discard_failed_entry(client, etcd.prefix, *await find(), config.name, shut_out)
        cluster, epoch = await find(accept_restored=config.accept_data_loss)
        registry_id = await read_registry_id(client, keys_of(etcd.prefix, cluster, epoch))

    node = new_node(registry_id or f"{epoch.lineage:016x}", Catalog(version=V1))
    # A new id for every process lets the peers distinguish it from an earlier one with this name.
    hello = _hello(config, node, cluster, generate_nid(), has_disk=False)
    me = Participant(min(epoch.members), node, hello)
    external_logs = EtcdOnDemand(me, etcd, config.settings)

    boot = Boot(epoch=epoch)
    member_time = MemberTime(clock)
    engine = _engine(
        config,
        boot,
        me=me.nid,
        lineage=epoch.lineage,
        applied=0,
        storage=None,
        node=node,
        member_time=member_time,
        external_logs=external_logs,
        on_fatal=on_fatal,
    )

    try:
        assert external_logs.present is not None
        await external_logs.present.enter(engine)
        is_new = not (node.revision or await external_logs.present.node_leases.read_alive())
        require_secret(node)  # Another node may have secured the registry in the meantime.
    except BaseException:
        await engine.stop()
        raise

    peers = Cluster(
        hello,
        node,
        engine,
        snapshots=None,
        addresses={},
        external_logs=external_logs,
        on_claim=None,
        clock=clock,
        random=random,
    )

    node.on_new_access.append(partial(_stop_without_secret, node, engine))
    engine.start()
    external_logs.attach(engine)
    node.start(
        engine,
        peers,
        waits_until_secured=config.must_be_secured,
        bootstraps_secured=config.must_be_secured and not node.catalog.serial,
    )

    if is_new:
        InitialVersion(node, NEWEST).start()
    if registry_id:
        node.restore.begin(node.cluster)
        await node.restore.recorded()
    return node


def _stop_without_secret(node: Node, engine: MemberEngine) -> None:
    """Stop a diskless node if the registry requires a secret that the node does not have."""
    from waypost._server.engine.etcd.admission import require_secret

    try:
        require_secret(node)
    except Invalid as error:
        engine.fail(error)


def _hello(config: NodeConfig, node: Node, cluster: str, nid: int, *, has_disk: bool) -> PeerHello:
    """Build the message with which a node identifies itself to its peers."""
    return PeerHello(
        version=PEER_VERSION,
        cluster=cluster,
        lineage=int(node.cluster, 16),
        nid=nid,
        name=config.name,
        nonce=secrets.randbits(63),
        address=config.address,
        build=own_build(),
        has_disk=has_disk,
    )


def _validate(config: NodeConfig) -> None:
    for name in (config.name, *config.initial_cluster):
        validate_member_name(name)
    if config.initial_cluster and config.name not in config.initial_cluster:
        raise Invalid(
            f"This node ({config.name!r}) is not in the initial cluster "
            f"({', '.join(config.initial_cluster)}). Add it to --cluster.",
            field="cluster",
        )
    if config.names_cluster and not config.data_dir:
        raise Invalid(
            "A cluster member requires a data directory. Pass --data-dir.",
            field="data directory",
        )


def make_core(
    me: int, epoch: Epoch, boot: Boot, *, may_lead_first: bool, now: int, settings: Settings
) -> Core:
    """Create the consensus state machine for the engine that ``epoch`` specifies."""
    if epoch.engine == ALONE:
        return SoloCore(me, boot)

    core_class = REPLICATED.get(epoch.engine)
    if core_class is None:
        raise Invalid(
            f"Epoch {epoch.number} uses the engine {epoch.engine!r}, which this version does not "
            "support. Upgrade this node.",
            field="engine",
        )

    return core_class(
        me,
        epoch,
        boot,
        now=now,
        may_lead_first=may_lead_first,
        settings=settings,
        random=random,
    )


def engine_in_memory(node: Node, on_fatal: Callable[[BaseException], None]) -> MemberEngine:
    """Create and start the engine of an in-memory node."""
    lineage = int(node.cluster, 16)
    boot = Boot(epoch=_alone(lineage, _NID_IN_MEMORY, node.name))
    config = NodeConfig(name=node.name)
    member_time = MemberTime(node.clock)
    engine = _engine(
        config,
        boot,
        me=_NID_IN_MEMORY,
        lineage=lineage,
        applied=0,
        storage=None,
        node=node,
        member_time=member_time,
        external_logs=None,
        on_fatal=on_fatal,
    )
    engine.start()
    return engine


def _open(
    config: NodeConfig,
    identity: DirectoryIdentity,
    disk: Disk,
    shut: Callable[[], None],
    clock: Callable[[], int],
    on_fatal: Callable[[BaseException], None],
    new_node: Callable[[str, Catalog], Node],
    guard: ClaimGuard | None,
) -> Node:
    """Recover a data directory and start its node. The storage calls ``shut`` when it closes."""
    me = identity.nid
    cluster_id = int(identity.cluster, 16)
    catalog, snapshots, wal, boot = _recover(config, identity, disk)
    storage = Storage(wal, snapshots, shut)

    try:
        # The lineage is an id for the log's history. It equals the cluster id until a disaster
        # recovery assigns a new lineage, so read the lineage from the epoch. If the node has just
        # joined and has not started an epoch yet, use the epoch that its peers sent.
        epoch = boot.epoch or boot.left
        known_epoch = epoch or identity.epoch
        _compare_options(config, me, boot.left or known_epoch)
        lineage = cluster_id if known_epoch is None else known_epoch.lineage
        # Report the lineage to clients as the cluster id. After a disaster recovery, clients then
        # see a new id and discard their cached revisions.
        node = new_node(f"{lineage:016x}", catalog)
        _update_identity(disk, identity, boot, node.keys.fingerprint)

        applied = boot.snap.index
        member_time = MemberTime(clock)
        hello = _hello(config, node, identity.cluster, me, has_disk=True)
        external_logs = EtcdOnDemand(Participant(me, node, hello), config.etcd, config.settings)
        engine = _engine(
            config,
            boot,
            me=me,
            lineage=lineage,
            applied=applied,
            storage=storage,
            node=node,
            member_time=member_time,
            external_logs=external_logs,
            on_fatal=on_fatal,
        )
    except BaseException:
        storage.close()
        raise

    cluster = Cluster(
        hello,
        node,
        engine,
        snapshots,
        identity.addresses,
        external_logs=external_logs,
        on_claim=None if guard is None else guard.watch(node, on_fatal),
        clock=clock,
        random=random,
    )

    if epoch is None and identity.epoch is not None:
        engine.begin_epoch(identity.epoch)
    engine.start()
    if isinstance(disk, WatchedDisk):
        disk.watch(engine.log_file_lost)
    external_logs.attach(engine)

    node.start(
        engine,
        cluster,
        waits_until_secured=config.must_be_secured or identity.bootstraps_secured,
        bootstraps_secured=identity.bootstraps_secured,
    )

    InitialVersion(node, identity.initial_version).start()
    was_recovered = lineage != cluster_id
    if identity.is_restored or was_recovered:
        node.restore.begin(node.cluster)
    node.problems.add(
        lambda: missing_members(config.initial_cluster.keys(), engine.member_status.epoch, me)
    )

    cluster.search((*config.initial_cluster.values(), *config.seeds))
    if config.names_cluster and not config.follows_only:
        cluster.join()
    return node


def _recover(
    config: NodeConfig, identity: DirectoryIdentity, disk: Disk
) -> tuple[Catalog, SnapshotStore, Wal, Boot]:
    """Load the newest intact snapshot and open the log."""
    cluster_id = int(identity.cluster, 16)
    snapshots = SnapshotStore(disk, cluster=cluster_id, node=identity.nid)
    try:
        newest = snapshots.newest()
        for note in snapshots.notes:
            log.warning("recovery: %s", note)
        catalog = Catalog(version=V1) if newest is None else load(newest.chunks)
        wal, boot = Wal.open(
            disk,
            cluster=cluster_id,
            node=identity.nid,
            snap=None if newest is None else newest.snap,
            snap_epoch=None if newest is None else newest.epoch,
            has_peers=identity.has_peers,
            accept_data_loss=config.accept_data_loss,
        )
    except Invalid as error:
        first_sentence, _, _ = error.message.partition(". ")
        why = f"it does not match the other files: {first_sentence}"
        raise unreadable_identity(config.data_dir, why) from None

    for note in wal.notes:
        log.warning("recovery: %s", note)
    return catalog, snapshots, wal, boot


def _engine(
    config: NodeConfig,
    boot: Boot,
    *,
    me: int,
    lineage: int,
    applied: int,
    storage: Storage | None,
    node: Node,
    member_time: MemberTime,
    external_logs: EtcdOnDemand | None,
    on_fatal: Callable[[BaseException], None],
) -> MemberEngine:
    """Create the engine of the node with the id ``me``, without starting it.

    ``applied`` is the index of the last entry that the node's catalog already contains. ``storage``
    is None without a data directory, and ``external_logs`` is None if the node cannot use etcd.
    """
    settings = config.settings

    def make(epoch: Epoch, boot: Boot, may_lead_first: bool) -> Core:
        if epoch.engine == ETCD and external_logs is not None:
            return external_logs.make(epoch, boot, member_time.now)
        return make_core(
            me, epoch, boot, may_lead_first=may_lead_first, now=member_time.now, settings=settings
        )

    member = Member(
        me,
        boot,
        lineage=lineage,
        applied=applied,
        now=member_time.now,
        make_core=make,
        random=random,
        settings=settings,
    )

    return MemberEngine(
        member,
        me=me,
        name=config.name,
        applied=applied,
        storage=storage,
        sink=node,
        on_fatal=on_fatal,
        time_of_member=member_time,
        external_logs=external_logs,
    )


# The identity of the data directory


async def _identity(config: NodeConfig, disk: Disk, port: NativePort | None) -> DirectoryIdentity:
    """Return the data directory's identity.

    If necessary, first create the identity file, and join or bootstrap a cluster.
    """
    identity = read_identity(disk, config.data_dir)
    if identity is None:
        nid = generate_nid()
        if config.names_cluster:
            identity = DirectoryIdentity(cluster="", node=config.name, nid=nid, has_peers=True)
        else:
            cluster = secrets.token_hex(8)
            epoch = _alone(int(cluster, 16), nid, config.name)
            identity = DirectoryIdentity(
                cluster=cluster,
                node=config.name,
                nid=nid,
                epoch=epoch,
                bootstraps_secured=config.must_be_secured,
                initial_version=NEWEST,
            )
        write_identity(disk, identity)

    if identity.node != config.name:
        raise Invalid(
            f"{config.data_dir} belongs to node {identity.node!r}, not {config.name!r}. Pass "
            f"--name {identity.node}, or use a separate directory for this node.",
            field="name",
        )
    if identity.claimed_by:
        raise claimed_error(identity, config.data_dir)

    if not identity.cluster:
        identity = await _find_cluster(config, disk, identity, port)
    return identity


async def _find_cluster(
    config: NodeConfig, disk: Disk, identity: DirectoryIdentity, port: NativePort | None
) -> DirectoryIdentity:
    """Join or bootstrap a cluster, store it in the identity file, and return the new identity."""
    if port is None or not config.names_cluster:
        raise Invalid(
            f"{config.data_dir} was created for a cluster but has not joined one yet. Start the "
            "node with --cluster or --join.",
            field="cluster",
        )
    updated = identity

    def commit(cluster: BootstrapResult) -> None:
        nonlocal updated
        updated = msgspec.structs.replace(
            identity,
            cluster=cluster.cluster,
            epoch=cluster.epoch,
            addresses=cluster.addresses,
            bootstraps_secured=cluster.bootstraps_secured,
            initial_version=cluster.initial_version,
        )
        write_identity(disk, updated)

    node = NewNode(
        name=config.name,
        nid=identity.nid,
        address=config.address,
        members=config.initial_cluster,
        seeds=config.seeds,
        engine=config.engine if len(config.initial_cluster) > 1 else ALONE,
        must_be_secured=config.must_be_secured,
    )
    await find_cluster(node, port, commit)
    return updated


def _compare_options(config: NodeConfig, me: int, epoch: Epoch | None) -> None:
    """Reject or report the options that contradict the members in the data directory."""
    if epoch is None:
        return
    if config.seeds and epoch.number == 1 and set(epoch.members) == {me}:
        raise Invalid(
            f"{config.data_dir} already contains a single-node registry, so this node cannot join "
            "a cluster. Empty the directory to join, or remove --join to keep that registry.",
            field="join",
        )

    names = sorted(peer.name for peer in epoch.members.values())
    # A node that is still joining knows only the members that preceded it.
    if config.initial_cluster and sorted(config.initial_cluster) != names and me in epoch.members:
        if set(names) < set(config.initial_cluster):
            advice = "The other nodes join when you start them with empty data directories."
        else:
            advice = (
                "The option does not change the members of an existing cluster. Use 'waypost "
                "serve --join' or 'waypost cluster remove' for that."
            )
        log.warning(
            "--cluster lists %s, but the members in %s are %s. %s",
            ", ".join(sorted(config.initial_cluster)),
            config.data_dir,
            ", ".join(names),
            advice,
        )

    if config.follows_only and me in epoch.members:
        log.warning("Ignoring --learner because this node is already a voting member.")


def _alone(lineage: int, nid: int, name: str) -> Epoch:
    """Build the first epoch of a node without peers."""
    return Epoch(
        lineage=lineage,
        number=1,
        engine=ALONE,
        members={nid: Peer(name, address="")},
        first=1,
        first_leader=nid,
    )


def _update_identity(disk: Disk, identity: DirectoryIdentity, boot: Boot, fingerprint: str) -> None:
    """Record in the identity file whether the node has peers, and which secret it uses.

    The next startup needs both to detect and repair damage. A full disk postpones the update.
    """
    epoch = boot.left or boot.epoch
    has_peers = identity.has_peers
    if epoch is not None:
        has_peers = set(epoch.members) != {identity.nid}
    updated = msgspec.structs.replace(identity, has_peers=has_peers, fingerprint=fingerprint)

    try:
        if updated != identity:
            write_identity(disk, updated)
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
