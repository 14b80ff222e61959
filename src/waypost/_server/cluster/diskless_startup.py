"""Start a diskless node, which stores its data in etcd."""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from waypost._base.protocol.versions import V1
from waypost._consensus.core.contract import Boot
from waypost._consensus.core.epoch import Epoch
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.data_directory import generate_nid
from waypost._server.cluster.engine_factory import create_engine
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.peer_nodes import Cluster, own_hello
from waypost._server.engine.etcd.epoch_connection import EtcdLogs
from waypost._server.engine.etcd.layout import keys_of
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.etcd.preflight import require_private, require_secret
from waypost._server.engine.etcd.recovery import accept_restore, discard_failed_entry
from waypost._server.engine.etcd.registry_setup import find_epoch, read_initial_version
from waypost._server.engine.etcd.restores import read_registry_id
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.etcd_client.client import EtcdClient
from waypost._server.registry.cluster_version import InitialVersion
from waypost._server.registry.node import Node
from waypost.errors import Invalid


class _Registry(NamedTuple):
    # The cluster id that the nodes use among themselves, and that names their keys in etcd.
    peer_cluster_id: str

    epoch: Epoch  # The newest epoch.

    # The id that the registry got when a restore of etcd was accepted, if that has happened.
    restored_id: str | None

    # The cluster version of a new registry. It is lower if an older build has created it.
    initial_version: int

    @property
    def client_cluster_id(self) -> str:
        """The cluster id that clients see. Until a restore, it is the log's random ``lineage``."""
        return self.restored_id or f"{self.epoch.lineage:016x}"


async def open_diskless_node(
    config: NodeConfig,
    on_fatal: Callable[[BaseException], None],
    new_node: Callable[[str, Catalog], Node],
    shut_out: tuple[str, ...],
) -> Node:
    """Start the node.

    ``new_node`` creates it from the cluster id that clients see and a catalog. ``shut_out`` has the
    identities, addresses and commands whose writes the node refuses.
    """
    registry = await _find_registry(config, shut_out)
    epoch = registry.epoch
    # The catalog starts at the first version. Replaying the log raises it to the current one.
    node = new_node(registry.client_cluster_id, Catalog(version=V1))

    # The node has two ids. Its peers know it by a random one, which distinguishes it from an
    # earlier process with this name. Its engine borrows the id of a member of the epoch, because
    # an epoch does not list diskless nodes.
    borrowed_nid = min(epoch.members)
    hello = own_hello(config, node, registry.peer_cluster_id, generate_nid(), has_disk=False)
    external_logs = EtcdLogs(Participant(borrowed_nid, node, hello), config.etcd, config.settings)
    engine = create_engine(
        config,
        Boot(epoch=epoch),
        me=borrowed_nid,
        lineage=epoch.lineage,
        storage=None,
        node=node,
        external_logs=external_logs,
        on_fatal=on_fatal,
    )

    is_new = await _replay_log(node, engine, external_logs)

    peers = Cluster(
        hello,
        node,
        engine,
        snapshots=None,
        addresses={},
        external_logs=external_logs,
        on_claim=None,
    )

    node.on_new_access.append(partial(_stop_without_secret, node, engine))
    engine.start()
    external_logs.attach(engine)  # A log in etcd delivers entries only to a running engine.

    # Every instance, session and identity takes a serial number. A node secures the registry by
    # itself only if the registry has never had any of them.
    is_unused = node.catalog.serial == 0
    node.start(
        engine,
        peers,
        waits_until_secured=config.must_be_secured,
        bootstraps_secured=config.must_be_secured and is_unused,
    )

    if is_new:  # Otherwise, an older node may be running.
        InitialVersion(node, registry.initial_version).start()
    if registry.restored_id:
        # Record the restore in the log, unless that has been done. The record marks the restored
        # instances as unconfirmed.
        node.restore.begin(node.cluster)
        await node.restore.recorded()
    return node


async def _replay_log(node: Node, engine: MemberEngine, external_logs: EtcdLogs) -> bool:
    """Apply the log in etcd to the node's catalog, or stop the engine if that fails.

    Returns:
        True if the registry is new, which means that its log is empty and no node is running.
    """
    try:
        # ``present`` is the connection to the current epoch. It was created with the engine.
        assert external_logs.present is not None
        await external_logs.present.enter(engine)
        is_new = not node.revision and not await external_logs.present.node_leases.read_alive()
        require_secret(node)  # Another node may have secured the registry in the meantime.
    except BaseException:
        await engine.stop()
        raise
    return is_new


async def _find_registry(config: NodeConfig, shut_out: tuple[str, ...]) -> _Registry:
    """Read from etcd which registry the configured prefix contains.

    Only a node without a secret creates a missing registry. An empty replacement for a secured
    registry would look healthy, but would lack all tokens and permanent instances.
    """
    etcd = config.etcd
    if config.must_be_secured:
        await require_private(etcd, "start this node with --insecure")

    with contextlib.closing(EtcdClient(etcd)) as client:
        may_create = not (config.must_be_secured or config.secret_file)
        find = partial(find_epoch, client, etcd.prefix, may_create=may_create)
        if config.accept_data_loss:
            # Each of these steps may start a new epoch.
            cluster, epoch = await find()
            await discard_failed_entry(client, etcd.prefix, cluster, epoch, config.name, shut_out)
            await accept_restore(client, etcd.prefix, config.name)
        cluster, epoch = await find()
        restored_id = await read_registry_id(client, keys_of(etcd.prefix, cluster, epoch))
        initial_version = await read_initial_version(client, etcd.prefix)
    return _Registry(cluster, epoch, restored_id, initial_version)


def _stop_without_secret(node: Node, engine: MemberEngine) -> None:
    """Stop a diskless node if the registry requires a secret that the node does not have."""
    try:
        require_secret(node)
    except Invalid as error:
        engine.runner.fail(error)
