"""Establish at startup who a node is and which cluster it belongs to.

A data directory belongs to one node. Its *identity* file has the cluster id, the node id (``nid``)
and the node name, and a node with a different name cannot use the directory. If the identity has no
cluster yet, the node first joins or bootstraps a cluster (see ``bootstrap``).

An *epoch* is a section of the log with fixed members and a fixed engine.
"""

import logging
import secrets

import msgspec

from waypost._consensus.core.contract import Boot
from waypost._consensus.core.epoch import Epoch
from waypost._consensus.storage.disk import NO_ROOM, Disk
from waypost._protocol.versions import NEWEST
from waypost._server.cluster.bootstrap import BootstrapResult, NewNode, find_cluster
from waypost._server.cluster.directory_identity import (
    DirectoryIdentity,
    generate_nid,
    read_identity,
    write_identity,
)
from waypost._server.cluster.engine_factory import ALONE, single_node_epoch
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.cluster.second_registry import claimed_error
from waypost._server.transport.port import NativePort
from waypost.errors import Invalid

log = logging.getLogger("waypost.cluster")


async def establish_identity(
    config: NodeConfig, disk: Disk, port: NativePort | None
) -> DirectoryIdentity:
    """Return the data directory's identity.

    If necessary, first create the identity file, and join or bootstrap a cluster.
    """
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


def compare_options(config: NodeConfig, me: int, epoch: Epoch | None) -> None:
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


def update_identity(disk: Disk, identity: DirectoryIdentity, boot: Boot, fingerprint: str) -> None:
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
