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

    # The directory for the log and snapshots. If empty, all data is kept in memory.
    data_dir: str = ""

    # True if `data_dir` is in the user's state folder, because no option has named one. Such a node
    # is often stopped for days, and is never the replacement of a lost member.
    is_default_dir: bool = False

    # Whether to start from a damaged log by discarding its unreadable entries.
    accept_data_loss: bool = False

    # The path of a file that contains the cluster secret. The node copies the secret into its data
    # directory.
    secret_file: str = ""

    # Whether to serve clients only if the registry requires authentication. If the node creates a
    # new registry, the first log entry enables authentication.
    must_be_secured: bool = False

    # The address that peers use to connect to this node, or empty for a node without peers.
    address: str = ""

    # The address of each node in the initial cluster, by name (`--cluster`).
    initial_cluster: dict[str, str] = {}

    seeds: tuple[str, ...] = ()  # The addresses of existing nodes to join (`--join`).

    # An invite, which the node exchanges for the cluster secret when it joins a cluster.
    invite: ConnectionString | None = None

    # Whether to remain a non-voting learner until `waypost cluster promote` is run.
    follows_only: bool = False

    engine: str = "raft"  # The engine to use when bootstrapping a new cluster.
    settings: Settings = LAN

    # The etcd connection settings. If endpoints are set, the node stores all data in etcd. For a
    # node with a data directory, the endpoints are empty. If the cluster later switches to etcd,
    # the leader sends the endpoints to the node.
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
