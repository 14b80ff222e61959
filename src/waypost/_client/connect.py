"""``waypost.connect``: the way in, for asyncio and for blocking code."""

import asyncio
import os
from pathlib import Path
from typing import Final

from waypost._client.blocking import BlockingRegistry
from waypost._client.core import open_core
from waypost._client.options import CONNECT_TIMEOUT_S, TIMEOUT_S, ConnectOptions
from waypost._client.registry import Registry
from waypost._client.service_cache import directory_default
from waypost._protocol.addresses import ADDRESS_DEFAULT
from waypost._protocol.connection_string import parse_connection_string
from waypost._protocol.static_instances import is_static, parse_static
from waypost.errors import Invalid

ADDRESS_VARIABLE: Final = "WAYPOST"


def connect(
    address: str | None = None,
    *,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
) -> "Connector":
    """Connect to a registry: ``async with`` gives a ``Registry``, ``with`` a ``BlockingRegistry``.

    ``address`` is ``host:port`` or ``waypost://host:port,host:port``, with ``TOKEN@`` before it if
    the registry wants one, or ``@/path`` of a file that says so; by default what ``$WAYPOST`` says,
    or else 127.0.0.1:8300.  ``timeout`` is for how many seconds a request may go on, retries
    included, and ``connect_timeout`` for how many one address may take to answer.

    ``static:orders=127.0.0.1:8001`` stands for a registry that has only these instances.

    What was last known of each service is kept in ``cache_dir``, by default ``waypost`` under
    ``$XDG_CACHE_HOME`` or ``~/.cache``; None keeps nothing.

    Returns at once and connects in the background: what needs the registry waits for it, and raises
    ``Unavailable`` if it cannot be reached.  Raises ``Invalid`` for an address that is none.
    """
    return Connector(connect_options(address, timeout, connect_timeout, cache_dir))


def connect_options(
    address: str | None = None,
    timeout: float = TIMEOUT_S,
    connect_timeout: float = CONNECT_TIMEOUT_S,
    cache_dir: str | os.PathLike[str] | None = "auto",
) -> ConnectOptions:
    """Validate the arguments of ``connect``, and fill in the defaults from the environment."""
    if timeout <= 0 or connect_timeout <= 0:
        raise Invalid(
            f"timeout: {timeout:g} s and {connect_timeout:g} s to connect must both be above 0",
            field="timeout",
        )
    address = address or os.environ.get(ADDRESS_VARIABLE) or ADDRESS_DEFAULT
    if is_static(address):
        return ConnectOptions(addresses=(), static=parse_static(address))
    registry = parse_connection_string(address)
    if cache_dir == "auto":
        directory: Path | None = directory_default()
    else:
        directory = Path(cache_dir).expanduser() if cache_dir else None

    return ConnectOptions(
        addresses=registry.addresses,
        registry=registry,
        timeout_s=timeout,
        connect_timeout_s=connect_timeout,
        cache_dir=directory,
    )


class Connector:
    """A connection to be: use it in ``async with`` or in ``with``."""

    def __init__(self, options: ConnectOptions) -> None:
        self._options = options
        self._registry: Registry | None = None
        self._blocking: BlockingRegistry | None = None

    async def __aenter__(self) -> Registry:
        self._registry = Registry(open_core(self._options, asyncio.get_running_loop()))
        return self._registry

    async def __aexit__(self, *_: object) -> None:
        assert self._registry is not None
        await self._registry.close()

    def blocking(self) -> BlockingRegistry:
        """Open it for blocking code without a ``with`` block; whoever does closes it."""
        return BlockingRegistry(self._options)

    def __enter__(self) -> BlockingRegistry:
        self._blocking = self.blocking()
        return self._blocking

    def __exit__(self, *_: object) -> None:
        assert self._blocking is not None
        self._blocking.close()
