"""Tests for the DNS API of a secured registry, where queries cannot carry a token."""

from dnslib import RCODE

from tests.unit.server.api.dns.serving import World, serving
from waypost._protocol.identities import DNS, Grants, sha256_of, token_of
from waypost._protocol.wire import AccessRequest
from waypost._server.registry.auth.principals import PRINCIPAL, principal_of

TOKEN = sha256_of(token_of(bytes(32)))


async def code(world: World, name: str) -> str:
    return str(RCODE[(await world.query(name)).header.rcode])


async def test_dns_tells_all_services_until_it_may_tell_only_some() -> None:
    async with serving() as world:
        await world.register("orders", "o-1", "10.0.0.1")
        await world.register("pay", "p-1", "10.0.0.2")
        handle = world.features.identities.handle
        await handle(AccessRequest("allow", "ann", Grants(admin=True), TOKEN))
        PRINCIPAL.set(principal_of(world.registry.node, token_of(bytes(32))))
        await handle(AccessRequest("enforce"))
        assert await code(world, "orders.service.consul") == "NOERROR"
        assert await code(world, "pay.service.consul") == "NOERROR"
        assert await code(world, "1.0.0.10.in-addr.arpa") == "NOERROR"
        assert await code(world, "gone.service.consul") == "NXDOMAIN"

        await handle(AccessRequest("allow", DNS, Grants(resolve=("pay",)), replaces=True))
        assert await code(world, "orders.service.consul") == "REFUSED"
        assert await code(world, "pay.service.consul") == "NOERROR"
        assert await code(world, "gone.service.consul") == "REFUSED"
        assert "orders" not in str(await world.query("1.0.0.10.in-addr.arpa", "PTR"))
        assert "pay" in str(await world.query("2.0.0.10.in-addr.arpa", "PTR"))

        state = await handle(AccessRequest("revoke", DNS))
        assert state.outcome == 0
        assert state.identities[0].grants == Grants()
        assert await code(world, "pay.service.consul") == "REFUSED"

        await handle(AccessRequest("open"))
        assert await code(world, "orders.service.consul") == "NOERROR"
