"""Open a node by recovering its data directory and starting its engine.

A node keeps its data in a data directory, in memory, or in etcd (see ``diskless_startup``). The
*identity* of a data directory says which node and cluster it belongs to (see ``startup_identity``).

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

import msgspec

from waypost._consensus.core.contract import Boot
from waypost._consensus.storage.disk import Disk
from waypost._consensus.storage.snapshots import SnapshotStore
from waypost._consensus.storage.wal import Wal
from waypost._net.host_port import split_host_port
from waypost._net.ip import is_loopback
from waypost._os.rng import random
from waypost._protocol.versions import V1
from waypost._server.catalog.snapshot_format import load
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.directory_identity import (
    IDENTITY,
    DirectoryIdentity,
    unreadable_identity,
)
from waypost._server.cluster.diskless_startup import open_diskless_node
from waypost._server.cluster.engine_factory import (
    create_engine,
    engine_in_memory,
)
from waypost._server.cluster.node_config import NodeConfig, validate_config
from waypost._server.cluster.peer_health import missing_members
from waypost._server.cluster.peer_nodes import Cluster
from waypost._server.cluster.second_registry import ClaimGuard, is_implicit
from waypost._server.cluster.startup_identity import (
    compare_options,
    establish_identity,
    own_hello,
    update_identity,
)
from waypost._server.cluster.watched_disk import WatchedDisk
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.state_snapshots import Storage
from waypost._server.registry.cluster_version import InitialVersion
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.node import Node
from waypost._server.registry.settings import NodeSettings
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid

log = logging.getLogger("waypost.cluster")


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
    validate_config(config)

    keys = None if port is None else port.keys
    data_dir = "" if config.etcd.endpoints else config.data_dir
    settings = msgspec.structs.replace(node_settings or NodeSettings(), data_dir=data_dir)
    new_node = partial(Node, config.name, settings=settings, clock=clock, keys=keys)

    if config.etcd.endpoints:
        return await open_diskless_node(config, clock, on_fatal, new_node, settings.shut_out)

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
        identity = await establish_identity(config, disk, port)
        guard = await _guard_against_second_registry(config, identity, disk, port, is_new=is_new)
        node = _open_data_directory(
            config,
            identity,
            disk,
            shut=cleanup.close,
            clock=clock,
            on_fatal=on_fatal,
            new_node=new_node,
            guard=guard,
        )
    except BaseException:
        cleanup.close()
        raise

    if len(node.engine.status.members) == 1:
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
    """Return a guard if the node may be a member of another cluster that has lost its data.

    That is possible if the node created its own registry and has a fixed port. The guard receives
    the notice of a cluster that expects a member at this address. A new node that other machines
    can reach waits briefly for such a notice, and raises ``Invalid`` if one arrives.
    """
    if port is None or not port.is_fixed or not is_implicit(identity):
        return None

    guard = ClaimGuard(identity, disk, config.data_dir, is_new=is_new)
    if is_new and config.address:
        host, _ = split_host_port(config.address)
        if not is_loopback(host):
            await guard.listen(port)
    return guard


def _open_data_directory(
    config: NodeConfig,
    identity: DirectoryIdentity,
    disk: Disk,
    *,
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
        recovered_epoch = boot.epoch or boot.left
        # A node that has just joined has no epoch in its log, but its identity has one.
        known_epoch = recovered_epoch or identity.epoch
        compare_options(config, me, boot.left or known_epoch)

        # The lineage is an id for the log's history. It equals the cluster id until a disaster
        # recovery assigns a new lineage, so read the lineage from the epoch.
        lineage = cluster_id if known_epoch is None else known_epoch.lineage
        # Report the lineage to clients as the cluster id. After a disaster recovery, clients then
        # see a new id and discard their cached revisions.
        node = new_node(f"{lineage:016x}", catalog)
        update_identity(disk, identity, boot, node.keys.fingerprint)

        applied = boot.snap.index
        hello = own_hello(config, node, identity.cluster, me, has_disk=True)
        external_logs = EtcdOnDemand(Participant(me, node, hello), config.etcd, config.settings)
        engine = create_engine(
            config,
            boot,
            me=me,
            lineage=lineage,
            applied=applied,
            storage=storage,
            node=node,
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

    if recovered_epoch is None and identity.epoch is not None:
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
