"""Tests for token permissions and revocation on native connections."""

from typing import Any

import pytest

from tests.support.native_harness import NativeHarness
from tests.support.native_peer import Peer, number
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import token_for
from tests.unit.server.catalog.request_grants import ANYTHING, REQUESTS
from waypost._base.protocol.access.credentials import ANYONE
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import admin_wire, agent_wire, provider_wire, wire
from waypost._base.protocol.native.commands import Deregister, Register, SetHealth
from waypost.errors import Denied, Rejected, Unauthenticated
from waypost.model import Instance

pytestmark = pytest.mark.open_registry("These tests secure the registry by themselves.")

ORDERS = Instance("orders", "o-1", "10.0.0.1", 8080)
PAY_ONLY = Grants(resolve=("pay",), register=("pay",))


class AccessClient:
    """A connection that manages identities."""

    def __init__(self, native: NativeHarness, peer: Peer) -> None:
        self.native = native
        self.peer = peer

    async def request(
        self, operation: admin_wire.AccessOperation, name: str = "", **more: Any
    ) -> admin_wire.AccessState:
        frame_id = self.peer.request(wire.ACCESS, admin_wire.AccessRequest(operation, name, **more))
        return admin_wire.decode_access_state(await self.peer.receive(wire.ALLOWED, frame_id))

    async def allow(self, name: str, grants: Grants | None = None, **more: Any) -> Peer:
        """Create an identity, and connect with its token."""
        grants = grants or Grants(register=(name,), resolve=("*",))
        await self.request("allow", name, grants=grants, sha256=sha256_of(token_for(name)), **more)
        return await self.connect(name)

    async def connect(self, name: str, client: str = "") -> Peer:
        peer = await self.native.connect(hello=False)
        await peer.hello(client, token=token_for(name))
        return peer


async def administer(native: NativeHarness, *, enforces: bool = True) -> AccessClient:
    first = AccessClient(native, await native.connect())
    admin = AccessClient(native, await first.allow("ann", Grants(admin=True)))
    if enforces:
        await admin.request("enforce", anyway=True)
        assert wire.decode_fault(await first.peer.receive(wire.FAULT, 0)).code == "unauthenticated"
    return admin


BODIES: dict[int, object] = {
    wire.RESOLVE: wire.Resolve("orders"),
    wire.WATCH: wire.Watch("orders"),
    wire.CHECKS: "orders",
    wire.DRAIN: provider_wire.Drain("orders", "o-1"),
    wire.VERIFY: provider_wire.Verify("orders", "o-1"),
    wire.LOAD: ("orders", "o-1"),
    wire.TRAFFIC: ("pay", 5_000, {"orders": [("o-1", "", (1, 1))]}),
    wire.ATTEMPTS: {"attempts": [{"service": "orders", "status": 503}]},
    wire.READY: ("orders", "1"),
    wire.ADMISSION: ("orders", b""),
    wire.CLUSTER: admin_wire.ClusterRequest("status"),
    wire.BACKUP: "default",
    wire.ACCESS: admin_wire.AccessRequest("list"),
    wire.APPLICATION: "shop",
    wire.AUDIT: 1_000,
    wire.ACCESS_LOG: 1_000,
    wire.AGENT_REPORT: agent_wire.AgentReport("orders", "127.1.0.1"),
    wire.AGENT_RESULTS: agent_wire.AgentResults(agent_wire.AgentReport("orders", "127.1.0.1"), []),
    wire.AGENT_ENTRIES: "orders",
    wire.AGENT_ACCOUNT: agent_wire.AgentAccount("orders", bytes(32)),
    wire.AGENT_DNS: agent_wire.AgentQuery("orders", b"", False),
}
# A tunnel is opened instead of HELLO, so it cannot be requested on an established connection.
RESTRICTED = [k for k in REQUESTS if ANYTHING not in REQUESTS[k] and k != wire.AGENT_TUNNEL]


@pytest.mark.parametrize("kind", RESTRICTED)
async def test_request_for_another_service_is_denied(native: NativeHarness, kind: int) -> None:
    admin = await administer(native)
    orders = await admin.allow("orders")
    await orders.register("orders", "o-1")
    pay = await admin.allow("pay", PAY_ONLY)

    fault = await pay.fault(pay.request(kind, BODIES[kind]))

    assert fault.code == "denied"
    assert native.record("orders", "o-1").health == "passing"


async def test_write_to_another_service_is_denied(native: NativeHarness) -> None:
    admin = await administer(native)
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
        native.record("orders", "o-1").instance
    ]


async def test_service_list_is_filtered_by_grants(native: NativeHarness) -> None:
    admin = await administer(native)
    await admin.peer.register("orders", "o-1")
    pay = await admin.allow("pay", PAY_ONLY)
    await pay.register("pay", "p-1")

    listed = wire.decode_services(await pay.receive(wire.SERVICES, pay.request(wire.LIST)))

    assert [each.service for each in listed.services] == ["pay"]


async def test_enforced_registry_rejects_hello_without_valid_token(native: NativeHarness) -> None:
    await administer(native)

    for wrong in ("", token_for("unknown"), "x"):
        unauthenticated = await native.connect(hello=False)
        with pytest.raises(Unauthenticated):
            await unauthenticated.hello(token=wrong)


async def test_client_without_a_token_has_the_anonymous_grants(native: NativeHarness) -> None:
    admin = await administer(native)
    await admin.peer.register("orders", "o-1")
    await admin.request("allow", ANYONE, grants=Grants(resolve=("orders",)))
    unauthenticated = await native.connect()

    assert len((await unauthenticated.resolve("orders")).records) == 1
    with pytest.raises(Denied, match="requires a token"):
        await unauthenticated.resolve("pay")
    with pytest.raises(Denied):
        await unauthenticated.register("orders", "o-2")
    with pytest.raises(Denied):
        await unauthenticated.attach("s")


async def test_revocation_removes_instances_and_closes_connections(
    native: NativeHarness,
) -> None:
    admin = await administer(native)
    orders = await admin.allow("orders")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")
    idle = await admin.connect("orders")

    state = await admin.request("revoke", "orders")

    assert state.outcome == 1
    assert native.find("orders", "o-1") is None
    for peer in (orders, idle):
        peer.responds_to_pings = True
        with pytest.raises(Unauthenticated):
            while True:
                kind, _, body = await peer.frame()
                if kind == wire.FAULT:
                    raise Unauthenticated(wire.decode_fault(body).message)
    with pytest.raises(Unauthenticated):
        await admin.connect("orders")


async def test_write_in_flight_during_revocation_is_refused(
    native: NativeHarness,
) -> None:
    admin = await administer(native)
    orders = await admin.allow("orders")
    native.gate.hold()
    revoking = admin.peer.request(wire.ACCESS, admin_wire.AccessRequest("revoke", "orders"))
    await wait_until(lambda: native.node.replica.waiting_commands > 0, "the revocation is queued")
    orders.request(wire.WRITE, [Register(ORDERS)])
    await wait_until(lambda: native.node.replica.waiting_commands > 2, "the write is queued")

    native.gate.release()

    await admin.peer.receive(wire.ALLOWED, revoking)
    assert native.find("orders", "o-1") is None


async def test_write_in_flight_during_rotation_is_applied_once(
    native: NativeHarness,
) -> None:
    admin = await administer(native)
    await admin.allow("orders")
    orders = await admin.connect("orders", "a client")
    native.gate.hold()
    more = admin_wire.AccessRequest(
        "rotate", "orders", sha256=sha256_of(token_for("new")), ms=60_000
    )
    rotating = admin.peer.request(wire.ACCESS, more)
    await wait_until(lambda: native.node.replica.waiting_commands > 0, "the rotation is queued")
    frame_id = orders.request(wire.WRITE, [Register(ORDERS)])
    await wait_until(lambda: native.node.replica.waiting_commands > 2, "the write is queued")

    native.gate.release()

    await admin.peer.receive(wire.ALLOWED, rotating)
    first = provider_wire.decode_outcomes(await orders.receive(wire.OUTCOMES, frame_id))
    orders.send_frame(wire.WRITE, frame_id, [Register(ORDERS)])
    assert provider_wire.decode_outcomes(await orders.receive(wire.OUTCOMES, frame_id)) == first
    assert number(first.outcomes[0]) == native.record("orders", "o-1").instance.incarnation


async def test_session_id_is_useless_to_another_identity(native: NativeHarness) -> None:
    admin = await administer(native)
    await admin.allow("orders")
    orders = await admin.connect("orders", "a client")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")
    attacker = await admin.allow("pay")
    shown = (await attacker.resolve("orders")).records[0].session

    await attacker.attach("s")
    await attacker.receive(wire.OUTCOMES, attacker.request(wire.DETACH, "s"))
    await attacker.fault(
        attacker.request(wire.ATTACH, provider_wire.AttachSession(shown, 1_000, 0))
    )

    assert native.record("orders", "o-1").session == shown
    assert not native.record("orders", "o-1").suspect


async def test_old_token_expires_after_rotation(native: NativeHarness) -> None:
    admin = await administer(native)
    orders = await admin.allow("orders")
    new = sha256_of(token_for("new"))

    state = await admin.request("rotate", "orders", sha256=new, ms=5_000)

    assert state.identities[0].tokens == 2
    await native.advance(4)
    await orders.register("orders", "o-1")
    await native.advance(2)
    assert (await orders.fault(0)).code == "token-expired"
    newer = await native.connect(hello=False)
    await newer.hello(token=token_for("new"))
    await newer.register("orders", "o-2")


async def test_only_the_first_admin_is_created_without_a_token(native: NativeHarness) -> None:
    anonymous = AccessClient(native, await native.connect())
    with pytest.raises(Rejected, match="Create an admin"):
        await anonymous.request("enforce")
    await anonymous.allow("ann", Grants(admin=True))

    for operation in ("allow", "list", "revoke", "enforce"):
        with pytest.raises(Denied, match="requires a token"):
            await anonymous.request(operation, "eve", grants=Grants(admin=True))  # type: ignore[arg-type]

    await anonymous.peer.register("orders", "o-1")


async def test_last_admin_of_an_enforced_registry_cannot_be_removed(native: NativeHarness) -> None:
    admin = await administer(native)

    with pytest.raises(Rejected, match="only admin"):
        await admin.request("revoke", "ann")
    with pytest.raises(Rejected, match="only admin"):
        await admin.request(
            "allow", "ann", grants=Grants(resolve=("*",)), replaces=True, anyway=True
        )

    await admin.request("open")
    with pytest.raises(Unauthenticated):  # The revocation closes the admin's own connection.
        await admin.request("revoke", "ann")
    assert not native.node.catalog.identities.by_name


async def test_clients_with_tokens_survive_enforcement(native: NativeHarness) -> None:
    admin = await administer(native, enforces=False)
    orders = await admin.allow("orders")
    await orders.attach("s")
    await orders.register("orders", "o-1", "s")

    await admin.request("enforce", anyway=True)

    await orders.register("orders", "o-2", "s")
    assert not native.record("orders", "o-1").suspect


async def test_watch_ends_when_its_grant_is_removed(native: NativeHarness) -> None:
    admin = await administer(native)
    pay = await admin.allow("pay")
    watch = pay.request(wire.WATCH, wire.Watch("orders"))
    await pay.receive(wire.SNAPSHOT, watch)

    await admin.request("allow", "pay", grants=PAY_ONLY, replaces=True, anyway=True)

    assert (await pay.fault(0)).code == "denied"
