"""Tests for token permissions and revocation on native connections."""

from typing import Any

import pytest

from tests.support.native_peer import Peer, number
from tests.unit.server.api.native.world import World, until
from tests.unit.server.catalog.test_permissions import ANYTHING, REQUESTS
from waypost._protocol import wire
from waypost._protocol.commands import Deregister, Register, SetHealth
from waypost._protocol.identities import ANYONE, Grants, sha256_of, token_of
from waypost.errors import Denied, Rejected, Unauthenticated
from waypost.model import Instance

ORDERS = Instance("orders", "o-1", "10.0.0.1", 8080)
ALONE = Grants(resolve=("pay",), register=("pay",))


def token(name: str) -> str:
    return token_of(name.encode().ljust(32, b"."))


class Holder:
    """An admin, and those whom he lets in."""

    def __init__(self, world: World, peer: Peer) -> None:
        self.world = world
        self.peer = peer

    async def request(
        self, operation: wire.AccessOperation, name: str = "", **more: Any
    ) -> wire.AccessState:
        frame_id = self.peer.request(wire.ACCESS, wire.AccessRequest(operation, name, **more))
        return wire.decode_access_state(await self.peer.receive(wire.ALLOWED, frame_id))

    async def allow(self, name: str, grants: Grants | None = None, **more: Any) -> Peer:
        """Let somebody in, and connect as him."""
        grants = grants or Grants(register=(name,), resolve=("*",))
        await self.request("allow", name, grants=grants, sha256=sha256_of(token(name)), **more)
        return await self.connect(name)

    async def connect(self, name: str, client: str = "") -> Peer:
        peer = await self.world.connect(hello=False)
        await peer.hello(client, token=token(name))
        return peer


async def administer(world: World, *, enforces: bool = True) -> Holder:
    first = Holder(world, await world.connect())
    admin = Holder(world, await first.allow("ann", Grants(admin=True)))
    if enforces:
        await admin.request("enforce")
        assert wire.decode_fault(await first.peer.receive(wire.FAULT, 0)).code == "unauthenticated"
    return admin


BODIES: dict[int, object] = {
    wire.RESOLVE: wire.Resolve("orders"),
    wire.WATCH: wire.Watch("orders"),
    wire.CHECKS: "orders",
    wire.EXPIRED: "orders",
    wire.DRAIN: wire.Drain("orders", "o-1"),
    wire.VERIFY: wire.Verify("orders", "o-1"),
    wire.LOAD: ("orders", "o-1"),
    wire.TRAFFIC: ("pay", 5_000, {"orders": [("o-1", "", (1, 1))]}),
    wire.CLUSTER: wire.ClusterRequest("status"),
    wire.BACKUP: "default",
    wire.ACCESS: wire.AccessRequest("list"),
    wire.AUDIT: 1_000,
    wire.SIGHTINGS: 1_000,
    wire.AGENT_REPORT: wire.AgentReport("orders", "127.1.0.1"),
    wire.AGENT_DNS: wire.AgentQuery("orders", b"", False),
}
# A tunnel is opened instead of HELLO, so it cannot be requested on an established connection.
RESTRICTED = [k for k in REQUESTS if ANYTHING not in REQUESTS[k] and k != wire.AGENT_TUNNEL]


@pytest.mark.parametrize("kind", RESTRICTED)
async def test_the_token_of_one_service_is_refused_for_another(world: World, kind: int) -> None:
    admin = await administer(world)
    orders = await admin.allow("orders")
    await orders.register("orders", "o-1")
    pay = await admin.allow("pay", ALONE)

    fault = await pay.fault(pay.request(kind, BODIES[kind]))

    assert fault.code == "denied"
    assert world.record("orders", "o-1").health == "passing"


async def test_the_token_of_one_service_changes_no_other(world: World) -> None:
    admin = await administer(world)
    orders = await admin.allow("orders")
    await orders.register("orders", "o-1")
    pay = await admin.allow("pay")

    for command in (
        Register(ORDERS),
        Register(Instance("ORDERS", "o-2", "10.6.6.6", 1)),
        Deregister("orders", "o-1"),
        SetHealth("orders", "o-1", "draining"),
    ):
        with pytest.raises(Denied):
            await pay.write(command)
    await pay.register("pay", "p-1")

    assert [each.instance for each in (await pay.resolve("orders")).records] == [
        world.record("orders", "o-1").instance
    ]


async def test_service_list_is_filtered_by_grants(world: World) -> None:
    admin = await administer(world)
    await admin.peer.register("orders", "o-1")
    pay = await admin.allow("pay", ALONE)
    await pay.register("pay", "p-1")

    listed = wire.decode_services(await pay.receive(wire.SERVICES, pay.request(wire.LIST)))

    assert [each.service for each in listed.services] == ["pay"]


async def test_an_enforced_registry_welcomes_nobody_without_a_token(world: World) -> None:
    await administer(world)

    for wrong in ("", token("nobody"), "x"):
        unauthenticated = await world.connect(hello=False)
        with pytest.raises(Unauthenticated):
            await unauthenticated.hello(token=wrong)


async def test_client_without_a_token_has_the_anonymous_grants(world: World) -> None:
    admin = await administer(world)
    await admin.peer.register("orders", "o-1")
    await admin.request("allow", ANYONE, grants=Grants(resolve=("orders",)))
    unauthenticated = await world.connect()

    assert len((await unauthenticated.resolve("orders")).records) == 1
    with pytest.raises(Denied, match="requires a token"):
        await unauthenticated.resolve("pay")
    with pytest.raises(Denied):
        await unauthenticated.register("orders", "o-2")
    with pytest.raises(Denied):
        await unauthenticated.attach("s")


async def test_a_revoked_identity_is_gone_at_once_with_all_that_it_registered(
    world: World,
) -> None:
    admin = await administer(world)
    orders = await admin.allow("orders")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")
    idle = await admin.connect("orders")

    state = await admin.request("revoke", "orders")

    assert state.outcome == 1
    assert world.find("orders", "o-1") is None
    for peer in (orders, idle):
        peer.is_polite = True
        with pytest.raises(Unauthenticated):
            while True:
                kind, _, body = await peer.frame()
                if kind == wire.FAULT:
                    raise Unauthenticated(wire.decode_fault(body).message)
    with pytest.raises(Unauthenticated):
        await admin.connect("orders")


async def test_a_write_that_is_under_way_when_its_identity_is_revoked_is_refused(
    world: World,
) -> None:
    admin = await administer(world)
    orders = await admin.allow("orders")
    world.gate.hold()
    revoking = admin.peer.request(wire.ACCESS, wire.AccessRequest("revoke", "orders"))
    await until(lambda: world.node.replica.waiting_commands > 0)
    orders.request(wire.WRITE, [Register(ORDERS)])
    await until(lambda: world.node.replica.waiting_commands > 2)

    world.gate.release()

    await admin.peer.receive(wire.ALLOWED, revoking)
    assert world.find("orders", "o-1") is None


async def test_a_write_that_is_under_way_when_its_identity_gets_another_token_succeeds_once(
    world: World,
) -> None:
    admin = await administer(world)
    await admin.allow("orders")
    orders = await admin.connect("orders", "a client")
    world.gate.hold()
    more = wire.AccessRequest("rotate", "orders", sha256=sha256_of(token("new")), ms=60_000)
    rotating = admin.peer.request(wire.ACCESS, more)
    await until(lambda: world.node.replica.waiting_commands > 0)
    frame_id = orders.request(wire.WRITE, [Register(ORDERS)])
    await until(lambda: world.node.replica.waiting_commands > 2)

    world.gate.release()

    await admin.peer.receive(wire.ALLOWED, rotating)
    first = wire.decode_outcomes(await orders.receive(wire.OUTCOMES, frame_id))
    orders.send_frame(wire.WRITE, frame_id, [Register(ORDERS)])
    assert wire.decode_outcomes(await orders.receive(wire.OUTCOMES, frame_id)) == first
    assert number(first.outcomes[0]) == world.record("orders", "o-1").instance.incarnation


async def test_to_know_the_id_of_a_session_or_of_a_client_is_of_no_use(world: World) -> None:
    admin = await administer(world)
    await admin.allow("orders")
    orders = await admin.connect("orders", "a client")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")
    thief = await admin.allow("pay")
    shown = (await thief.resolve("orders")).records[0].session

    await thief.attach("s")
    await thief.receive(wire.OUTCOMES, thief.request(wire.DETACH, "s"))
    await thief.fault(thief.request(wire.ATTACH, wire.AttachSession(shown, 1_000, 0)))

    assert world.record("orders", "o-1").session == shown
    assert not world.record("orders", "o-1").suspect


async def test_a_token_ends_when_its_time_is_over_and_a_newer_one_goes_on(world: World) -> None:
    admin = await administer(world)
    orders = await admin.allow("orders")
    new = sha256_of(token("new"))

    state = await admin.request("rotate", "orders", sha256=new, ms=5_000)

    assert state.identities[0].tokens == 2
    await world.advance(4)
    await orders.register("orders", "o-1")
    await world.advance(2)
    assert (await orders.fault(0)).code == "unauthenticated"
    newer = await world.connect(hello=False)
    await newer.hello(token=token("new"))
    await newer.register("orders", "o-2")


async def test_the_first_admin_is_made_by_anybody_and_all_others_by_admins(world: World) -> None:
    nobody = Holder(world, await world.connect())
    with pytest.raises(Rejected, match="Create an admin"):
        await nobody.request("enforce")
    await nobody.allow("ann", Grants(admin=True))

    for operation in ("allow", "list", "revoke", "enforce"):
        with pytest.raises(Denied, match="Only an admin"):
            await nobody.request(operation, "eve", grants=Grants(admin=True))  # type: ignore[arg-type]

    await nobody.peer.register("orders", "o-1")


async def test_the_last_admin_of_an_enforced_registry_stays(world: World) -> None:
    admin = await administer(world)

    with pytest.raises(Rejected, match="only admin"):
        await admin.request("revoke", "ann")
    with pytest.raises(Rejected, match="only admin"):
        await admin.request("allow", "ann", grants=Grants(resolve=("*",)), replaces=True)

    await admin.request("open")
    with pytest.raises(Unauthenticated):  # his own connection ends with him
        await admin.request("revoke", "ann")
    assert not world.node.catalog.identities.by_name


async def test_clients_with_tokens_stay_connected_when_grants_are_enforced(world: World) -> None:
    admin = await administer(world, enforces=False)
    orders = await admin.allow("orders")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")

    await admin.request("enforce")

    await orders.register("orders", "o-2", "s")
    assert not world.record("orders", "o-1").suspect


async def test_watch_ends_when_its_grant_is_removed(world: World) -> None:
    admin = await administer(world)
    pay = await admin.allow("pay")
    watch = pay.request(wire.WATCH, wire.Watch("orders"))
    await pay.receive(wire.SNAPSHOT, watch)

    await admin.request("allow", "pay", grants=ALONE, replaces=True)

    assert (await pay.fault(0)).code == "denied"
