"""The settings that ``waypost.connect`` passes to the components of a client."""

from pathlib import Path
from typing import Final

import msgspec

from waypost._client.namespace import NamespaceSource
from waypost._protocol.addresses import Address
from waypost._protocol.connection_string import ConnectionString
from waypost.model import Instance

REGISTER_VARIABLE: Final = "WAYPOST_REGISTER"
NOT_REGISTERED: Final = f"is not registered, because ${REGISTER_VARIABLE} is off."
TIMEOUT_S: Final = 5.0
"""The default request timeout, which leaves time for a failover or a leader election."""
CONNECT_TIMEOUT_S: Final = 1.0
"""The default timeout for connecting to one address.

The timeout is short so that a request has time to try several nodes.
"""


class ConnectOptions(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The addresses, timeouts and cache settings of a client."""

    addresses: tuple[Address, ...]
    registry: ConnectionString | None = None
    """The parsed connection string, including the token if there is one."""
    timeout_s: float = TIMEOUT_S
    """The time limit for a request, including retries."""
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    """The time limit for connecting to one address."""
    cache_dir: Path | None = None
    """The directory for cached instances, or None to cache them in memory only."""
    static: tuple[Instance, ...] | None = None
    """A fixed list of instances, for a client that runs without a registry."""
    overrides: str = ""
    """A static list whose services the client does not look up."""
    registers: bool = True
    """Whether the client sends its own instances to the registry."""
    reports_traffic: bool = True
    """Whether the client reports the counts and latencies of its calls."""
    namespace: str | None = ""
    """The default namespace, "" for none, or None to use the namespace of the identity."""
    namespace_source: NamespaceSource = "argument"

    @property
    def needs_registration(self) -> bool:
        """Whether a server hook registers its instance."""
        return self.registers and self.static is None
