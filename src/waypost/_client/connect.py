"""``waypost.connect``, the entry point for both asyncio and blocking clients."""

import asyncio
import logging
import os
from contextlib import suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from waypost._client.blocking import BlockingRegistry
from waypost._client.core import open_core
from waypost._client.namespace import chosen_namespace
from waypost._client.options import CONNECT_TIMEOUT_S, REGISTER_VARIABLE, TIMEOUT_S, ConnectOptions
from waypost._client.registry import Registry
from waypost._client.service_cache import directory_default
from waypost._protocol.addresses import ADDRESS_DEFAULT
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.host_port import join_host_port
from waypost._protocol.static_instances import is_static, parse_static
from waypost.errors import Invalid
from waypost.model import qualified

log = logging.getLogger("waypost.client")

ADDRESS_VARIABLE: Final = "WAYPOST"
TRAFFIC_VARIABLE: Final = "WAYPOST_REPORT_TRAFFIC"
OVERRIDE_VARIABLE: Final = "WAYPOST_OVERRIDE"


def connect(
    address: str | None = None,
    *,
    namespace: str | None = None,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
    report_traffic: bool | None = None,
) -> "Connector":
    """Create a client for a registry.

    Use the result in ``async with`` to get a ``Registry``, or in ``with`` to get a
    ``BlockingRegistry``. The client connects in the background. Methods that need the registry wait
    for the connection, and raise ``Unavailable`` if it cannot be established.

    ``$WAYPOST_OVERRIDE``, such as "orders=localhost:9000", replaces the instances of single
    services. With ``$WAYPOST_REGISTER`` set to "0", the client registers no instance.

    Args:
        address: The address or connection string of the registry, such as "host:port",
            "waypost://host:port,host:port" or "TOKEN@host:port". "@/path" reads the connection
            string from a file, and "static:orders=127.0.0.1:8001" uses fixed instances without a
            registry. Defaults to ``$WAYPOST``, or to 127.0.0.1:8300 if that variable is not set.
        namespace: The default namespace. With "staging", the name "orders" means "staging/orders",
            while "prod/orders" and "/orders" name a service in another or in no namespace. ""
            selects no namespace. Defaults to ``$WAYPOST_NAMESPACE``, then to the namespace in the
            connection string, and then to that of the token's identity.
        timeout: The time limit for a request, including retries, in seconds.
        connect_timeout: The time limit for connecting to one address, in seconds.
        cache_dir: The directory that stores the last known instances of each service, for use while
            the registry is unreachable. "auto" uses ``waypost`` under ``$XDG_CACHE_HOME`` or
            ``~/.cache``. None disables the disk cache.
        report_traffic: Whether to report the counts, errors and latencies of calls to the registry.
            Defaults to True, unless ``$WAYPOST_REPORT_TRAFFIC`` is "0", "false", "no" or "off".

    Returns:
        A context manager that opens the client on entry and closes it on exit.

    Raises:
        Invalid: The address or the namespace is malformed, the address's file is unreadable, or a
            timeout is not positive.
    """
    return Connector(
        connect_options(address, timeout, connect_timeout, cache_dir, report_traffic, namespace)
    )


def connect_options(
    address: str | None = None,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
    report_traffic: bool | None = None,
    namespace: str | None = None,
) -> ConnectOptions:
    """Validate the arguments of ``connect``, and fill in the defaults from the environment."""
    if timeout <= 0 or connect_timeout <= 0:
        raise Invalid(
            f"Both timeouts must be greater than 0, but timeout is {timeout:g} s and "
            f"connect_timeout is {connect_timeout:g} s.",
            field="timeout",
        )
    address = address or os.environ.get(ADDRESS_VARIABLE) or ADDRESS_DEFAULT
    namespace, source = chosen_namespace(namespace)
    qualify = partial(qualified, namespace=namespace or "")
    if overrides := os.environ.get(OVERRIDE_VARIABLE, "").strip():
        _check_overrides(overrides)
    registers = is_on(REGISTER_VARIABLE)
    if is_static(address):
        return ConnectOptions(
            addresses=(),
            static=parse_static(address, qualify),
            overrides=overrides,
            registers=registers,
            reports_traffic=False,
            namespace=namespace,
            namespace_source=source,
        )
    registry = parse_connection_string(address)
    if namespace is None and registry.namespace:
        namespace, source = registry.namespace, "connection string"
    _import_early(has_tls=bool(registry.fingerprint))
    if cache_dir == "auto":
        directory = directory_default()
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


def is_on(variable: str) -> bool:
    """Return True unless an environment variable switches its feature off."""
    return os.environ.get(variable, "").strip().lower() not in ("0", "false", "no", "off")


@lru_cache(maxsize=1)  # A process with several clients logs the list once.
def _check_overrides(text: str) -> None:
    """Raise ``Invalid`` for a malformed list, or else warn, because the list is easy to forget."""
    try:
        instances = parse_static(text, partial(qualified, namespace=""))
    except Invalid as error:
        raise Invalid(f"${OVERRIDE_VARIABLE} is invalid. {error}", field="address") from None
    pairs = (f"{each.service}={join_host_port(each.host, each.port)}" for each in instances)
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

            import waypost._protocol.verify_node  # noqa: F401  # pyright: ignore[reportUnusedImport]


class Connector:
    """The result of ``waypost.connect``, which opens a client.

    ``async with`` yields a ``Registry``, and ``with`` yields a ``BlockingRegistry``. The client is
    closed at the end of the block.
    """

    def __init__(self, options: ConnectOptions) -> None:
        self._options = options
        self._registry: Registry | None = None
        self._blocking: BlockingRegistry | None = None

    async def __aenter__(self) -> Registry:
        self._registry = Registry(open_core(self._options, asyncio.get_running_loop()))
        return self._registry

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        assert self._registry is not None
        await self._registry.__aexit__(kind, error, trace)

    def blocking(self) -> BlockingRegistry:
        """Create a blocking client without a ``with`` block.

        Returns:
            The client. Call its ``close`` method when done.
        """
        return BlockingRegistry(self._options)

    def __enter__(self) -> BlockingRegistry:
        self._blocking = self.blocking()
        return self._blocking

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        assert self._blocking is not None
        self._blocking.__exit__(kind, error, trace)

    if not TYPE_CHECKING:  # Type checkers would otherwise accept any attribute.

        def __getattr__(self, name: str) -> object:
            if name.startswith("_") or not hasattr(Registry, name):
                raise AttributeError(f"'Connector' object has no attribute {name!r}")
            raise AttributeError(
                f"waypost.connect() returns a context manager, which has no {name}() method. Use "
                "'with waypost.connect() as registry', 'async with', or "
                "'waypost.connect().blocking()' to get a client."
            )
