"""The configuration of a server."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from waypost._base.net.ip import is_loopback
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.catalog.eviction import HOLD_MS
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.settings import KEYS_BYTES_MAX

# The three default ports match Consul's, so existing firewall rules keep working.
NATIVE_PORT: Final = 8300
HTTP_PORT: Final = 8500
HTTPS_PORT: Final = 8501

# The APIs of the core that `ServerConfig.without` can disable.
OPTIONAL_APIS: Final[tuple[str, ...]] = ("dns", "prometheus")


class ServerConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a server. A port of 0 picks a free port, and None disables the listener."""

    node: NodeConfig = msgspec.field(default_factory=NodeConfig)

    host: str = "127.0.0.1"  # All listeners bind to this address.
    native_port: int = NATIVE_PORT
    http_port: int | None = HTTP_PORT
    dns_port: int | None = None
    apis: tuple[str, ...] = ()  # The extensions to serve, from `waypost._base.extensions.apis`.

    # The values of the extensions' own options, by the names of their parameters.
    api_options: Mapping[str, Any] = {}

    without: Collection[str] = ()  # The APIs to disable, from `OPTIONAL_APIS`.

    # The HTTPS port. If None, `effective_https_port` chooses the default.
    https_port: int | None = None

    # The paths of a TLS certificate and its private key. If None, a secured registry generates a
    # certificate.
    tls_files: tuple[str, str] | None = None

    # Additional host names to accept in HTTP requests and to list in the certificate.
    public_names: Collection[str] = ()
    proxy_from: Collection[str] | None = None  # The networks of trusted reverse proxies.

    datacenter: str = "dc1"  # The name of this server's site.
    sites: Mapping[str, str] = {}  # The connection string of each remote site, by name.
    dns: DnsSettings = msgspec.field(default_factory=DnsSettings)
    # How long a suspect instance is kept if its service cannot do without it.
    silent_hold_ms: int = HOLD_MS
    keys_bytes_max: int = KEYS_BYTES_MAX  # The maximum total size of the key-value store.
    limits: Limits = msgspec.field(default_factory=Limits)
    # The networks that health checks may connect to, or None for the default.
    check_allow: Collection[str] | None = None
    check_scripts: bool = False  # Whether health checks may run scripts on this node.
    # The identities, addresses and commands whose writes are refused.
    shut_out: tuple[str, ...] = ()
    backup_dir: Path | None = None  # The directory for scheduled backups, or None to save none.
    backup_every_s: float = 3600.0
    notify_url_file: Path | None = None  # The file with the URL that receives the problems.

    @property
    def effective_https_port(self) -> int | None:
        """The HTTPS port to open once the server has a certificate."""
        return self.tls_port(self.https_port, HTTPS_PORT, self.http_port)

    def tls_port(self, port: int | None, default: int, plaintext_port: int | None) -> int | None:
        """Return the TLS port to open, or None if no TLS port should be opened.

        If no TLS port is configured, the default port is opened only when the plaintext port is
        reachable from other machines.
        """
        if port is not None or plaintext_port is None or is_loopback(self.host):
            return port
        # If the plaintext port is 0, which picks a free port, pick a free TLS port too.
        return default if plaintext_port else 0
