"""Providers that stop renewing their leases."""

import pytest

from tests.support.nodes import LocalServer
from tests.support.waiting import wait_until
from waypost._base.protocol.native.commands import Sweep
from waypost.errors import UnknownService
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time


async def test_new_address_is_tested_with_the_rights_of_its_sender(server: LocalServer) -> None:
    for host in ("127.0.0.2", "127.0.0.3"):
        await server.registry.register(Instance("web", "i", host, 80), ttl_ms=1_000, sender=host)

    assert [held.origin for held in server.node.sessions] == ["127.0.0.3"]


async def test_renewal_that_follows_an_eviction_fails(server: LocalServer) -> None:
    await server.registry.register(Instance("web", "i", "web.invalid", 80), ttl_ms=1_000)
    await wait_until(lambda: server.node.catalog.services.suspects, "the instance is silent")
    (record,) = server.node.catalog.records("web")

    eviction = server.registry.submit([Sweep((("web", "i", record.revision, ""),))])

    with pytest.raises(UnknownService):
        await server.registry.renew("web", "i")
    await eviction
