"""In-process sites, connected by links that a test can cut."""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import waypost
from tests.unit.server.api.mounted import Mounted, mounted
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.cluster.startup import NodeConfig
from waypost.model import Record


class Relay:
    """A fixed address that leads to a node, or nowhere."""

    def __init__(self) -> None:
        self.address = self._target = ""
        self._writers: list[asyncio.StreamWriter] = []

    def lead_to(self, site: Mounted | None) -> None:
        self._target = site.server.native_address if site else ""
        while self._writers:
            self._writers.pop().close()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._writers.append(writer)
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            if self._target:
                back, onward = await asyncio.open_connection(*self._target.split(":"))
                await asyncio.gather(_copy(reader, onward), _copy(back, writer))


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer):
        while (data := await reader.read(65_536)) and not writer.is_closing():
            writer.write(data)


class World(contextlib.AsyncExitStack):
    folder: Path

    async def relay(self, site: Mounted | None = None) -> Relay:
        relay = Relay()
        server = await asyncio.start_server(relay.serve, "127.0.0.1", 0)
        relay.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        relay.lead_to(site)
        self.callback(server.close)
        self.callback(relay.lead_to, None)
        return relay

    async def site(
        self, name: str, *, secured: bool = False, xds: bool = False, **sites: str
    ) -> Mounted:
        config = NodeConfig(data_dir=str(self.folder / name), must_be_secured=True)
        return await self.enter_async_context(
            mounted(
                config if secured else None,
                datacenter=name,
                sites=sites,
                dns_port=0,
                dns=DnsSettings(datacenter=name),
                xds_port=0 if xds else None,
            )
        )

    async def pair(self, **options: Any) -> tuple[Mounted, Mounted, Relay]:
        """Site a watches site b.  Each has one instance of orders."""
        b = await self.site("b")
        await b.register("orders", "far", host="127.0.0.2")
        link = await self.relay(b)
        a = await self.site("a", b=link.address, **options)
        if not options.get("secured"):
            await a.register("orders", "near", host="127.0.0.1")
        return a, b, link

    async def client(self, site: Mounted | str) -> waypost.Registry:
        address = site if isinstance(site, str) else site.server.native_address
        return await self.enter_async_context(waypost.connect(address, cache_dir=None))


async def until(look: Callable[[], Any], wanted: object = True) -> None:
    for _ in range(4_000):
        found = look()
        found = await found if inspect.isawaitable(found) else found
        if found == wanted:
            return
        await asyncio.sleep(0.005)
    assert found == wanted, found


def ids(records: Iterable[Record]) -> list[str]:
    return sorted(record.instance.id for record in records)
