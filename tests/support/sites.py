"""In-process sites, connected by links that a test can cut, and the calls between them."""

import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Iterable
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.tcp import Relay, relay_to
from waypost._server.api.dns.settings import DnsSettings
from waypost.model import Record

SPILLING = ("/v1/health/service/orders?passing", "orders.service.waypost")
"""A path and a DNS name whose responses can contain another site's instances."""


class SiteNetwork(contextlib.AsyncExitStack):
    """Starts sites, relays and clients, and stops them on exit."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self.folder = folder

    async def relay(self, site: LocalServer | None = None) -> Relay:
        return await self.enter_async_context(relay_to(site.native_address if site else ""))

    async def site(self, name: str, *, secured: bool = False, **sites: str) -> LocalServer:
        return await self.enter_async_context(
            running_server(
                secured_config(self.folder / name) if secured else None,
                datacenter=name,
                sites=sites,
                dns_port=0,
                dns=DnsSettings(datacenter=name),
            )
        )

    async def pair(self, **options: Any) -> tuple[LocalServer, LocalServer, Relay]:
        """Return site a, site b and the link from a to b. Each site has one instance of orders."""
        b = await self.site("b")
        await b.register("orders", "far", host="127.0.0.2")
        link = await self.relay(b)
        a = await self.site("a", b=link.address, **options)
        if not options.get("secured"):
            await a.register("orders", "near", host="127.0.0.1")
        return a, b, link

    async def client(self, site: LocalServer | str) -> waypost.Registry:
        address = site if isinstance(site, str) else site.native_address
        return await self.enter_async_context(waypost.connect(address, cache_dir=None))


@pytest.fixture
async def network(tmp_path: Path) -> AsyncIterator[SiteNetwork]:
    """Provide a factory for sites and clients, and stop them after the test."""
    async with SiteNetwork(tmp_path) as network:
        yield network


def ids(records: Iterable[Record]) -> list[str]:
    return sorted(record.instance.id for record in records)


async def add(site: LocalServer, **versions: int) -> None:
    """Register one instance for each version, whose id and host end with the given number."""
    for version, number in versions.items():
        await site.register("orders", str(number), host=f"127.0.0.{number}", version=version)


async def split(site: LocalServer, **shares: float) -> None:
    await site.features.routing.set_split("orders", shares)


async def catch_up(site: LocalServer) -> None:
    for name in site.registry.unfiltered.site_names[1:]:
        await site.registry.unfiltered.at_site(name).barrier()


async def watched(client: waypost.Registry, name: str) -> waypost.Service:
    service = client.service(name, "weighted")
    await service.ready()
    return service


def picks(service: waypost.Service, count: int = 200) -> Counter[str]:
    return Counter(service.pick().id for _ in range(count))
