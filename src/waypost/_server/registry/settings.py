"""Settings of a node that are fixed when it starts."""

from typing import Final

import msgspec

from waypost._base.protocol.calls.service_hosts import DEFAULT_SITE
from waypost._server.catalog.eviction import HOLD_MS

# The default size limit of the key-value store. A limit is needed because every node holds the
# whole store in memory and writes it to each snapshot.
KEYS_BYTES_MAX: Final = 256 << 20


class NodeSettings(msgspec.Struct, frozen=True, kw_only=True):
    # The data directory, or empty for an in-memory node. `open_node` sets this field.
    data_dir: str = ""

    address: str = ""  # The `host:port` at which other machines reach this node, or "" if unknown.
    # The host of the providers on this machine, or "" if the node listens only on loopback.
    public_host: str = ""
    site: str = DEFAULT_SITE  # The lowercase name of the local site.
    keys_bytes_max: int = KEYS_BYTES_MAX
    # The longest time for which a suspect instance is kept. The leader's value applies.
    silent_hold_ms: int = HOLD_MS
    # The identities, addresses and commands whose writes are refused.
    shut_out: tuple[str, ...] = ()
    apis: tuple[str, ...] = ()  # The APIs that `--with` has enabled.

    # Whether local programs may register checks that run scripts on this machine.
    runs_scripts: bool = False

    # Whether the TLS listeners use an operator-provided certificate instead of the built-in one.
    has_users_certificate: bool = False
