"""The settings of a client, from the arguments of ``waypost.connect`` and the environment."""

import os
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import Final

import msgspec

from waypost._base.connection_files import ADDRESS_VARIABLE
from waypost._base.net.host_port import join_host_port
from waypost._base.os.cache_files import directory_default
from waypost._base.os.concealed import clearing_locals, conceal, reveal
from waypost._base.os.safe_logging import SafeLogger
from waypost._base.protocol.access.addresses import ADDRESS_DEFAULT, Address
from waypost._base.protocol.access.connection_string import (
    ConnectionString,
    is_static,
    naming_variable,
    parse_connection_string,
    parse_static,
)
from waypost._client.settings.namespace import NamespaceSource, chosen_namespace
from waypost._client.settings.variables import (
    OVERRIDE_VARIABLE,
    REGISTER_VARIABLE,
    TRAFFIC_VARIABLE,
    is_on,
)
from waypost.errors import Invalid
from waypost.model import Instance, qualified

log = SafeLogger("waypost.client")

# The default request timeout, which leaves time for a failover or a leader election.
TIMEOUT_S: Final = 5.0

# The default timeout for connecting to one address. The timeout is short so that a request has time
# to try several nodes.
CONNECT_TIMEOUT_S: Final = 1.0


class ConnectOptions(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    addresses: tuple[Address, ...]

    # The parsed connection string, including the token if there is one.
    registry: ConnectionString | None = None

    timeout_s: float = TIMEOUT_S  # The time limit for a request, including retries.
    connect_timeout_s: float = CONNECT_TIMEOUT_S  # The limit for each step of connecting.

    # The directory for cached instances, or None to cache them in memory only.
    cache_dir: Path | None = None

    # A fixed list of instances, for a client that runs without a registry.
    static: tuple[Instance, ...] | None = None

    overrides: str = ""  # A static list whose services the client does not look up.
    registers: bool = True  # Whether the client sends its own instances to the registry.

    # Whether the client reports the counts and latencies of its calls.
    reports_traffic: bool = True

    # The default namespace, "" for none, or None to use the namespace of the identity.
    namespace: str | None = ""

    namespace_source: NamespaceSource = "argument"

    @property
    def needs_registration(self) -> bool:
        """Whether a server hook registers its instance."""
        return self.registers and self.static is None


def connect_options(
    address: str | None = None,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
    report_traffic: bool | None = None,
    namespace: str | None = None,
) -> ConnectOptions:
    """Validate the arguments of ``connect``, and fill in the defaults from the environment."""
    # The address may contain a token, and error trackers show the local variables of a traceback.
    # ``conceal``, ``reveal`` and ``clearing_locals`` keep the token out of those variables.
    address = conceal(address or os.environ.get(ADDRESS_VARIABLE) or ADDRESS_DEFAULT)
    if timeout <= 0 or connect_timeout <= 0:
        raise Invalid(
            f"Both timeouts must be greater than 0, but timeout is {timeout:g} s and "
            f"connect_timeout is {connect_timeout:g} s.",
            field="timeout",
        )

    namespace, source = chosen_namespace(namespace)
    qualify = partial(qualified, namespace=namespace or "")
    if overrides := os.environ.get(OVERRIDE_VARIABLE, "").strip():
        _check_overrides(overrides)
    registers = is_on(REGISTER_VARIABLE)

    if is_static(reveal(address)):
        with naming_variable(address), clearing_locals():
            static = parse_static(reveal(address), qualify)
        return ConnectOptions(
            addresses=(),
            static=static,
            overrides=overrides,
            registers=registers,
            reports_traffic=False,
            namespace=namespace,
            namespace_source=source,
        )

    registry = parse_connection_string(address)
    if namespace is None and registry.namespace:
        namespace = registry.namespace
        source = "connection string"
    _import_early(has_tls=bool(registry.fingerprint))

    if cache_dir == "auto":
        directory = directory_default(registry.file)
    else:
        directory = Path(cache_dir).expanduser() if cache_dir else None
    if report_traffic is None:
        report_traffic = is_on(TRAFFIC_VARIABLE)

    return ConnectOptions(
        addresses=registry.addresses,
        registry=registry,
        timeout_s=timeout,
        connect_timeout_s=connect_timeout,
        cache_dir=directory,
        overrides=overrides,
        registers=registers,
        reports_traffic=report_traffic,
        namespace=namespace,
        namespace_source=source,
    )


@lru_cache(maxsize=1)  # A process with several clients logs the list once.
def _check_overrides(text: str) -> None:
    """Validate the overrides, and log a warning, because a user can easily forget to unset them."""
    try:
        instances = parse_static(text, partial(qualified, namespace=""))
    except Invalid as error:
        raise Invalid(f"${OVERRIDE_VARIABLE} is invalid. {error}", field="address") from None

    pairs = (
        f"{instance.service}={join_host_port(instance.host, instance.port)}"
        for instance in instances
    )
    log.warning("$%s replaces the registry's instances: %s.", OVERRIDE_VARIABLE, ", ".join(pairs))


def _import_early(*, has_tls: bool) -> None:
    """Import the modules that the client's threads would otherwise import while they connect.

    A process that forks during such an import, as a gunicorn master does, leaves its child with a
    half-initialized module. That child could never connect.
    """
    "".encode("idna")  # A lookup of a host name needs this codec.
    if has_tls:
        with suppress(ImportError):  # Connecting reports a broken installation.
            # Cryptography imports its backend when it first verifies a signature.
            import cryptography.hazmat.backends.openssl.backend  # noqa: F401  # pyright: ignore[reportUnusedImport]

            import waypost._base.protocol.access.verify_node  # noqa: F401  # pyright: ignore[reportUnusedImport]
