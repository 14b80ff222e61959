"""Start a diskless node, which has no data directory and keeps its data in etcd.

An *epoch* is a section of the log with fixed members and a fixed engine. The etcd modules are
imported inside the functions, so that only a node that uses etcd loads them.
"""

import contextlib
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from waypost._consensus.core.contract import Boot
from waypost._consensus.core.epoch import Epoch
from waypost._os.rng import random
from waypost._protocol.versions import NEWEST, V1
from waypost._server.catalog.state import Catalog
from waypost._server.cluster.directory_identity import (
    generate_nid,
)
from waypost._server.cluster.engine_factory import (
    create_engine,
)
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.peer_nodes import Cluster
from waypost._server.cluster.startup_identity import (
    own_hello,
)
from waypost._server.engine.etcd.on_demand import EtcdOnDemand
from waypost._server.engine.etcd.participant import Participant
from waypost._server.engine.member_engine import MemberEngine
from waypost._server.registry.cluster_version import InitialVersion
from waypost._server.registry.node import Node
from waypost.errors import Invalid


class _Registry(NamedTuple):
    """A registry that is stored in etcd."""

    cluster: str
    epoch: Epoch
    """The newest epoch."""
    registry_id: str | None
    """If a restore of etcd was accepted, the cluster id that clients see since then."""


async def open_diskless_node(
    config: NodeConfig,
    clock: Callable[[], int],
    on_fatal: Callable[[BaseException], None],
    new_node: Callable[[str, Catalog], Node],
    shut_out: tuple[str, ...],
) -> Node:
    """Start a diskless node that stores its data in etcd.

    ``new_node`` creates the node from the cluster id that clients see and a catalog. ``shut_out``
    has the identities, addresses and commands whose writes the node refuses.
    """
    from waypost._server.engine.etcd.admission import require_secret

    cluster, epoch, registry_id = await _find_registry(config, shut_out)
    node = new_node(registry_id or f"{epoch.lineage:016x}", Catalog(version=V1))
    # A new id for every process lets the peers distinguish it from an earlier one with this name.
    hello = own_hello(config, node, cluster, generate_nid(), has_disk=False)
    # The epoch does not list diskless nodes, so the engine runs under the id of a listed member.
    me = Participant(min(epoch.members), node, hello)
    external_logs = EtcdOnDemand(me, config.etcd, config.settings)

    boot = Boot(epoch=epoch)
    engine = create_engine(
        config,
        boot,
        me=me.nid,
        lineage=epoch.lineage,
        applied=0,
        storage=None,
        node=node,
        external_logs=external_logs,
        on_fatal=on_fatal,
    )

    try:
        assert external_logs.present is not None
        await external_logs.present.enter(engine)
        # The registry is new if nothing was written to it and no node is running.
        is_new = not node.revision and not await external_logs.present.node_leases.read_alive()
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


async def _find_registry(config: NodeConfig, shut_out: tuple[str, ...]) -> _Registry:
    """Read from etcd which registry the configured prefix contains.

    Only a node without a secret creates a missing registry. An empty replacement for a secured
    registry would look healthy, but would lack all tokens and permanent instances.
    """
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
            cluster, epoch = await find()
            await discard_failed_entry(client, etcd.prefix, cluster, epoch, config.name, shut_out)
        cluster, epoch = await find(accept_restored=config.accept_data_loss)
        registry_id = await read_registry_id(client, keys_of(etcd.prefix, cluster, epoch))
    return _Registry(cluster, epoch, registry_id)


def _stop_without_secret(node: Node, engine: MemberEngine) -> None:
    """Stop a diskless node if the registry requires a secret that the node does not have."""
    from waypost._server.engine.etcd.admission import require_secret

    try:
        require_secret(node)
    except Invalid as error:
        engine.fail(error)
