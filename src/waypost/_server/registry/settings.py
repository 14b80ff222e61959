"""Settings of a node that are fixed when it starts."""

from typing import Final

import msgspec

from waypost._base.protocol.calls.service_hosts import DEFAULT_SITE
from waypost._server.catalog.eviction import HOLD_MS

KEYS_BYTES_MAX: Final = 256 << 20
"""The default size limit of the key-value store.

A limit is needed because every node holds the whole store in memory and writes it to each snapshot.
"""


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    data_dir: str = ""
    """The data directory, or empty for an in-memory node. ``open_node`` sets this field."""
    address: str = ""
    """The ``host:port`` that other machines use to connect to this node, or empty if unknown."""
    public_host: str = ""
    """The host of the providers on this machine, or empty if the node listens only on loopback."""
    site: str = DEFAULT_SITE
    """The lowercase name of the local site."""
    keys_bytes_max: int = KEYS_BYTES_MAX
    silent_hold_ms: int = HOLD_MS
    """The longest time for which a silent instance is kept. The leader's value applies."""
    shut_out: tuple[str, ...] = ()
    """The identities, addresses and commands whose writes the node refuses."""
    apis: tuple[str, ...] = ()
    """The APIs that ``--with`` has enabled."""
    runs_scripts: bool = False
    """Whether local programs may register checks that run scripts on this machine."""
    has_users_certificate: bool = False
    """Whether the TLS listeners use an operator-provided certificate instead of the built-in one.
    """
