"""The options that say where a node stores its data and how it finds its cluster."""

from typing import Final

import msgspec

from waypost._base.protocol.access.connection_string import ConnectionString
from waypost._base.protocol.member_names import validate_member_name
from waypost._consensus.core.settings import LAN, Settings
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.errors import Invalid

DEFAULT_NAME: Final = "local"


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True):
    name: str = DEFAULT_NAME
    data_dir: str = ""  # For the log and snapshots. If empty, all data is kept in memory.

    # True if `data_dir` is in the user's state folder, because no option has named one. Such a node
    # is often stopped for days, and is never the replacement of a lost member.
    is_default_dir: bool = False

    accept_data_loss: bool = False  # Start from a damaged log by discarding its unreadable entries.
    secret_file: str = ""  # Has the cluster secret, which the node copies into its data directory.

    # Whether to serve clients only if the registry requires authentication. If the node creates a
    # new registry, the first log entry enables authentication.
    must_be_secured: bool = False

    address: str = ""  # Where peers connect to this node, or empty for a node without peers.
    initial_cluster: dict[str, str] = {}  # Each node's address by name (`--cluster`).
    seeds: tuple[str, ...] = ()  # The addresses of existing nodes to join (`--join`).
    invite: ConnectionString | None = None  # The node exchanges it for the secret when it joins.
    follows_only: bool = False  # Remain a non-voting learner until `waypost cluster promote`.
    engine: str = "raft"  # Used when bootstrapping a new cluster.
    settings: Settings = LAN

    # If endpoints are set, the node stores all data in etcd. For a node with a data directory, they
    # are empty. If the cluster later switches to etcd, the leader sends the endpoints to the node.
    etcd: EtcdSettings = EtcdSettings(endpoints=())

    @property
    def names_cluster(self) -> bool:
        """True if the node was started with ``--cluster`` or ``--join``."""
        return bool(self.initial_cluster or self.seeds)


def validate_config(config: NodeConfig) -> None:
    """Raise ``Invalid`` if a name is malformed or the options contradict each other."""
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
