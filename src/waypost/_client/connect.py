"""``waypost.connect``, the entry point for both asyncio and blocking clients."""

import asyncio
import os
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary, WeakSet

from waypost._base.os.client_thread import ForkSafeClient
from waypost._base.os.concealed import conceal
from waypost._client.blocking import BlockingRegistry
from waypost._client.core import open_core
from waypost._client.registry import Registry
from waypost._client.settings.defaults import FromEnvironment
from waypost._client.settings.options import (
    CONNECT_TIMEOUT_S,
    TIMEOUT_S,
    ConnectOptions,
    connect_options,
)

# The clients without an explicit address, which the fixture ``waypost_registry`` looks for.
default_blocking_clients: Final = WeakSet[ForkSafeClient[Registry]]()
default_async_clients: Final = WeakKeyDictionary[Registry, asyncio.AbstractEventLoop]()


def connect(
    address: str | None = None,
    *,
    namespace: str | None = None,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
    report_traffic: bool | None = None,
) -> Connector:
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
        connect_timeout: How long a node may stay silent in each step of connecting, in seconds.
            The client allows more with TLS, and if it has no other address left to try.
        cache_dir: The directory that stores the last known instances of each service, for use while
            the registry is unreachable. "auto" uses ``waypost`` under ``$XDG_CACHE_HOME``,
            ``$CACHE_DIRECTORY`` or ``~/.cache``, or else a private temporary directory. For the
            address "@FILE", it prefers a directory ``FILE.cache`` that the user owns.
            None disables the disk cache.
        report_traffic: Whether to report the counts, errors and latencies of calls to the registry.
            Defaults to True, unless ``$WAYPOST_REPORT_TRAFFIC`` is "0", "false", "no" or "off".

    Returns:
        A context manager that opens the client on entry and closes it on exit.

    Raises:
        Invalid: The address or the namespace is malformed, the address's file is unreadable, or a
            timeout is not positive.
    """
    address = conceal(address)  # Keep the token out of tracebacks that show local variables.
    read = partial(
        connect_options, address, timeout, connect_timeout, cache_dir, report_traffic, namespace
    )
    return Connector(read() if address else FromEnvironment(read))


class Connector:
    """The result of ``waypost.connect``, which opens a client.

    ``async with`` yields a ``Registry``, and ``with`` yields a ``BlockingRegistry``. The client is
    closed at the end of the block.
    """

    def __init__(self, options: ConnectOptions | FromEnvironment[ConnectOptions]) -> None:
        self._options = options
        self._registry: Registry | None = None
        self._blocking: BlockingRegistry | None = None

    def _open(self, program: asyncio.AbstractEventLoop | None = None) -> Registry:
        options = self._options
        if isinstance(options, FromEnvironment):
            options = options()
        return Registry(open_core(options, program))

    async def __aenter__(self) -> Registry:
        loop = asyncio.get_running_loop()
        self._registry = self._open(loop)
        if isinstance(self._options, FromEnvironment):
            default_async_clients[self._registry] = loop
        return self._registry

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        assert self._registry is not None
        await self._registry.__aexit__(kind, error, trace)

    def blocking(self) -> BlockingRegistry:
        """Create a blocking client without a ``with`` block.

        Returns:
            The client. Call its ``close`` method when done.
        """
        client = ForkSafeClient(self._open)
        if isinstance(self._options, FromEnvironment):
            default_blocking_clients.add(client)
        return BlockingRegistry(client)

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
