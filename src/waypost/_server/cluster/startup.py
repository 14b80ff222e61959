"""Open a node by loading its data directory and starting its engine.

A node keeps its data in a data directory, in memory, or in etcd (see ``diskless_startup``). The
*identity* of a data directory says which node and cluster it belongs to (see ``startup_identity``).

An *epoch* is a section of the log with fixed members and a fixed engine. The *lineage* is an id for
the log's history. It equals the cluster id until a disaster recovery assigns a new lineage.
"""

import contextlib
import logging
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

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
from waypost._server.cluster.peer_nodes import Cluster, own_hello
from waypost._server.cluster.second_registry import ClaimGuard, is_implicit
from waypost._server.cluster.startup_identity import (
    compare_options,
    establish_identity,
    update_identity,
)
from waypost._server.cluster.watched_disk import WatchedDisk
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.engine.state_snapshots import Storage
from waypost._server.registry.cluster_version import InitialVersion
from waypost._server.registry.no_peers import NoPeers
from waypost._server.registry.node import Node
from waypost._server.registry.settings import NodeSettings
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid

log = logging.getLogger("waypost.cluster")


class _NodeParts(NamedTuple):
    """The components of a node with a data directory, before they are started."""

    node: Node
    engine: MemberEngine
    peers: Cluster
    external_logs: EtcdOnDemand
    is_log_without_epoch: bool
    """True if the log on the disk mentions no epoch yet, as on the node's first start."""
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
        # A registry in memory is always new. If it must be secured, this node has to enable
        # authentication itself, and clients wait until it has.
        secured = config.must_be_secured
        engine = engine_in_memory(node, on_fatal)
        node.start(engine, NoPeers(), waits_until_secured=secured, bootstraps_secured=secured)
        return node

    try:
        is_new = IDENTITY not in disk.names()
        identity = await establish_identity(config, disk, port)
        guard = await _guard_against_second_registry(config, identity, disk, port, is_new=is_new)
        parts = _build_node(
            config,
            identity,
            disk,
            shut=cleanup.close,
            clock=clock,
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
    clock: Callable[[], int],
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
        compare_options(config, me, newest_epoch)

        # The log on the disk belongs to the epoch that the node has started, if there is one.
        own_epoch = boot.epoch or newest_epoch
        lineage = numeric_cluster_id if own_epoch is None else own_epoch.lineage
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

    peers = Cluster(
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

    # ``bootstraps_secured`` means that the registry was created to be secured from the start.
    node.start(
        engine,
        parts.peers,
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
