"""What a client is told when it is made, from ``waypost.connect`` down to its connection."""

from pathlib import Path
from typing import Final

import msgspec

from waypost._protocol.addresses import Address
from waypost._protocol.connection_string import ConnectionString
from waypost.model import Instance

TIMEOUT_S: Final = 5.0
CONNECT_TIMEOUT_S: Final = 1.0


class ConnectOptions(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Where the registry is, and how long it may take."""

    addresses: tuple[Address, ...]
    registry: ConnectionString | None = None
    """Where they are from, with the token if there is one."""
    timeout_s: float = TIMEOUT_S
    """For how long a request may go on, retries included."""
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    """For how long one address may take to answer."""
    cache_dir: Path | None = None
    """Where the last known instances of each service are kept; None keeps them in memory only."""
    static: tuple[Instance, ...] | None = None
    """All instances that there are, for a client without a registry."""
