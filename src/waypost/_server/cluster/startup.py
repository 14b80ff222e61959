"""Open a node: load its data directory, establish its identity, and start its engine.

A node keeps its data in a data directory, in memory, or in etcd (see ``diskless_startup``). A data
directory belongs to one node, and a node with a different name cannot use it. If its identity file
names no cluster yet, the node first joins or bootstraps one. The lineage equals the cluster id
until a disaster recovery assigns a new one.

The client listeners start only after ``wait_for_peers``. A node without any data waits there
indefinitely. A restarted node waits for a limited time, and then serves the state from its disk.
"""

import asyncio
import contextlib
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

import msgspec

from waypost._base.net.host_port import split_host_port
from waypost._base.net.ip import is_loopback
from waypost._base.protocol.versions import NEWEST, V1
from waypost._consensus.core.contract import Boot
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import NO_ROOM, Disk
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._server.catalog.snapshot_format import load
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.bootstrap import BootstrapResult, NewNode, find_cluster
from waypost._server.cluster.data_directory import (
    IDENTITY,
    DirectoryIdentity,
    WatchedDisk,
    generate_nid,
    read_identity,
    unreadable_identity,
    write_identity,
)
from waypost._server.cluster.engine_factory import (
    ALONE,
    create_engine,
    engine_in_memory,
    single_node_epoch,
)
from waypost._server.cluster.node_config import NodeConfig, validate_config
from waypost._server.cluster.peer_health import missing_members
from waypost._server.cluster.peer_nodes import Cluster, own_hello
from waypost._server.cluster.second_registry import ClaimGuard, claimed_error, is_implicit
from waypost._server.engine.etcd.epoch_connection import EtcdLogs
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.engine.state_snapshots import Storage
from waypost._server.registry.cluster_version import InitialVersion
from waypost._server.registry.freshness import AGE_UNKNOWN_MS
from waypost._server.registry.node import Node
from waypost._server.registry.peers import NoPeers
from waypost._server.registry.settings import NodeSettings
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid
lazy from waypost._server.cluster.diskless_startup import open_diskless_node

log = logging.getLogger("waypost.cluster")

_server_log = logging.getLogger("waypost.server")

# How often a starting node checks whether it has caught up with its peers. A longer interval would
# slow down every startup.
CHECK_EVERY_S: Final = 0.01

# How long a restarted node looks for a leader before it serves the state from its disk. That state
# may be older than the one that a client got from another node, and most clients cannot detect
# this. The wait is long enough to connect to the peers and hold one election.
LEADER_WAIT_NS: Final = 1_000_000_000

# How long a restarted node that has found a leader may catch up before it serves its state. The
# limit lets a node that cannot catch up report its status.
CATCH_UP_NS: Final = 5_000_000_000

# How often a starting node logs that it is still waiting for its peers. A normal election finishes
# much sooner, so a normal startup logs no warning.
WARN_EVERY_NS: Final = 5_000_000_000


class _NodeParts(NamedTuple):
    """The components of a node with a data directory, before they are started."""

    node: Node
    engine: MemberEngine
    peers: Cluster
    external_logs: EtcdLogs

    # True if the log on the disk mentions no epoch yet, as on the node's first start.
    is_log_without_epoch: bool

    had_disaster_recovery: bool


async def open_node(
    config: NodeConfig,
    node_settings: NodeSettings | None = None,
    *,
    disk: Disk | None = None,
    port: NativePort | None = None,
    clock: Callable[[], int] = time.monotonic_ns,
    on_fatal: Callable[[BaseException], None],
) -> Node:
    """Load a node's data, connect the node to its cluster, and start it.

    Args:
        node_settings: The node's limits and other settings, or None for the defaults.
        disk: A replacement for the data directory, such as a simulated disk in a test.
        port: The native port, through which a new node finds its cluster.
        clock: A monotonic clock in nanoseconds.
        on_fatal: Called when the node fails permanently.

    Raises:
        CorruptData: The data directory has damage that this node cannot repair.
        Invalid: The configuration is inconsistent or conflicts with the data directory.
    """
    validate_config(config)

    keys = None if port is None else port.keys
    data_dir = "" if config.etcd.endpoints else config.data_dir
    settings = msgspec.structs.replace(node_settings or NodeSettings(), data_dir=data_dir)
    new_node = partial(Node, config.name, settings=settings, clock=clock, keys=keys)

    if config.etcd.endpoints:
        return await open_diskless_node(config, on_fatal, new_node, settings.shut_out)

    # A stack closes the disk only once, even if both the storage and this function clean up.
    cleanup = contextlib.ExitStack()
    if disk is None and config.data_dir:
        disk = WatchedDisk(config.data_dir)
        cleanup.callback(disk.shut)

    if disk is None:
        node = new_node(secrets.token_hex(8), Catalog())
        # A registry in memory is always new. If it must be secured, this node has to enable
        # authentication itself, and clients wait until it has.
        secured = config.must_be_secured
        engine = engine_in_memory(node, on_fatal)
        node.start(engine, NoPeers(), waits_until_secured=secured, bootstraps_secured=secured)
        return node

    try:
        is_new = IDENTITY not in disk.names()
        identity = await _establish_identity(config, disk, port)
        guard = await _guard_against_second_registry(config, identity, disk, port, is_new=is_new)
        parts = _build_node(
            config,
            identity,
            disk,
            shut=cleanup.close,
            on_fatal=on_fatal,
            new_node=new_node,
            guard=guard,
        )
        _start_node(config, identity, disk, parts)
    except BaseException:
        cleanup.close()
        raise

    node = parts.node
    if len(node.engine.status.members) == 1:
        # After a restore, a log entry marks the backup's instances as unconfirmed. A single member
        # needs no peer to commit that entry, so it can wait for the entry before serving clients.
        await node.restore.recorded()
    return node


async def _guard_against_second_registry(
    config: NodeConfig,
    identity: DirectoryIdentity,
    disk: Disk,
    port: NativePort | None,
    *,
    is_new: bool,
) -> ClaimGuard | None:
    """Return a guard if this node may have lost its disk, and really belong to another cluster.

    That is possible if the node created its own registry in a ``--data-dir``, and has a fixed port.
    The guard receives the notice of a cluster that expects a member at this address. A new node
    that other machines can reach waits briefly for it, and raises ``Invalid`` if one arrives.
    """
    if port is None or not port.is_fixed or config.is_default_dir or not is_implicit(identity):
        return None

    guard = ClaimGuard(identity, disk, config.data_dir, is_new=is_new)
    if is_new and config.address:
        host, _ = split_host_port(config.address)
        if not is_loopback(host):
            await guard.listen(port)
    return guard


def _build_node(
    config: NodeConfig,
    identity: DirectoryIdentity,
    disk: Disk,
    *,
    shut: Callable[[], None],
    on_fatal: Callable[[BaseException], None],
    new_node: Callable[[str, Catalog], Node],
    guard: ClaimGuard | None,
) -> _NodeParts:
    """Load a data directory and build its node. The storage calls ``shut`` when it closes."""
    me = identity.nid
    numeric_cluster_id = int(identity.cluster, 16)
    catalog, snapshots, wal, boot = _load_directory(config, identity, disk)
    storage = Storage(wal, snapshots, shut)

    try:
        # A node that has just joined has no epoch in its log, but its identity has one.
        newest_epoch = boot.newest_epoch or identity.epoch
        _compare_options(config, me, newest_epoch)

        # The log on the disk belongs to the epoch that the node has started, if there is one.
        own_epoch = boot.epoch or newest_epoch
        lineage = numeric_cluster_id if own_epoch is None else own_epoch.lineage
        # Report the lineage to clients as the cluster id. After a disaster recovery, clients then
        # see a new id and discard their cached revisions.
        node = new_node(f"{lineage:016x}", catalog)
        _update_identity(disk, identity, boot, node.keys.fingerprint)

        hello = own_hello(config, node, identity.cluster, me, has_disk=True)
        external_logs = EtcdLogs(Participant(me, node, hello), config.etcd, config.settings)
        engine = create_engine(
            config,
            boot,
            me=me,
            lineage=lineage,
            storage=storage,
            node=node,
            external_logs=external_logs,
            on_fatal=on_fatal,
        )
    except BaseException:
        storage.close()
        raise

    peers = Cluster(
        hello,
        node,
        engine,
        snapshots,
        identity.addresses,
        external_logs=external_logs,
        on_claim=None if guard is None else guard.watch(node, on_fatal),
    )
    return _NodeParts(
        node,
        engine,
        peers,
        external_logs,
        is_log_without_epoch=boot.newest_epoch is None,
        had_disaster_recovery=lineage != numeric_cluster_id,
    )


def _start_node(
    config: NodeConfig, identity: DirectoryIdentity, disk: Disk, parts: _NodeParts
) -> None:
    """Start the engine, then the node, and finally the tasks that contact the other members."""
    node = parts.node
    engine = parts.engine

    if parts.is_log_without_epoch and identity.epoch is not None:
        engine.begin_epoch(identity.epoch)  # The epoch in which the node created or joined.
    engine.start()
    if isinstance(disk, WatchedDisk):
        disk.watch(engine.log_file_lost)
    parts.external_logs.attach(engine)  # A log in etcd delivers entries only to a running engine.

    node.start(
        engine,
        parts.peers,
        # ``bootstraps_secured`` means that the registry was created to be secured from the start.
        waits_until_secured=config.must_be_secured or identity.bootstraps_secured,
        bootstraps_secured=identity.bootstraps_secured,
    )

    # Propose the first entries that a new cluster or a restored one needs.
    InitialVersion(node, identity.initial_version).start()
    if identity.is_restored or parts.had_disaster_recovery:
        node.restore.begin(node.cluster)

    expected_names = config.initial_cluster.keys()
    node.problems.add(
        lambda: missing_members(expected_names, engine.member_status.epoch, identity.nid)
    )

    # Look for unreachable members, and ask to become a member unless this node is to be a learner.
    parts.peers.search((*config.initial_cluster.values(), *config.seeds))
    if config.names_cluster and not config.follows_only:
        parts.peers.join()


def _load_directory(
    config: NodeConfig, identity: DirectoryIdentity, disk: Disk
) -> tuple[Catalog, SnapshotStore, Wal, Boot]:
    """Load the newest intact snapshot and open the log. ``Boot`` is the state in that log."""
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

    for note in wal.warnings:
        log.warning("recovery: %s", note)
    return catalog, snapshots, wal, boot


async def _establish_identity(
    config: NodeConfig, disk: Disk, port: NativePort | None
) -> DirectoryIdentity:
    """Return the directory's identity, after creating it or finding the cluster if necessary."""
    identity = read_identity(disk, config.data_dir)
    if identity is None:
        identity = _new_identity(config)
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


def _new_identity(config: NodeConfig) -> DirectoryIdentity:
    """Build the identity of a node that has yet to find its cluster, or that forms its own."""
    nid = generate_nid()
    if config.names_cluster:
        return DirectoryIdentity(cluster="", node=config.name, nid=nid, has_peers=True)

    cluster = secrets.token_hex(8)
    return DirectoryIdentity(
        cluster=cluster,
        node=config.name,
        nid=nid,
        epoch=single_node_epoch(int(cluster, 16), nid, config.name),
        bootstraps_secured=config.must_be_secured,
        initial_version=NEWEST,
    )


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


def _update_identity(disk: Disk, identity: DirectoryIdentity, boot: Boot, fingerprint: str) -> None:
    """Record in the identity file whether the node has peers, and which secret it uses.

    The next startup needs both to detect and repair damage. A full disk postpones the update.
    """
    epoch = boot.newest_epoch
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


async def wait_for_peers(node: Node, clock: Callable[[], int]) -> None:
    """Wait until the node has caught up, or has data and cannot catch up soon."""
    started_ns = clock()
    warned_ns = started_ns
    while node.is_blank or _may_still_catch_up(node, waited_ns=clock() - started_ns):
        if clock() - warned_ns > WARN_EVERY_NS:
            warned_ns = clock()
            _server_log.warning("Waiting for the other nodes: %s", node.unready_reason)
        await asyncio.sleep(CHECK_EVERY_S)


def _may_still_catch_up(node: Node, waited_ns: int) -> bool:
    """Return True if the node's data has an unknown age, and the wait is not over yet."""
    if node.age_ms != AGE_UNKNOWN_MS:
        return False
    return waited_ns < (CATCH_UP_NS if node.engine.status.leader else LEADER_WAIT_NS)
