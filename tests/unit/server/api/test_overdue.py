"""A node shares the overdue instances of a service among the consumers of one tenant."""

import msgspec

from tests.support.native_peer import Peer
from tests.support.nodes import running_server
from tests.unit.server.api.tokens import enforce, token_for
from waypost._protocol import wire
from waypost._protocol.identities import Grants
from waypost._server.features.traffic.overdue import (
    INSTANCES_PER_TENANT_MAX,
    PERIOD_S,
    OverdueInstances,
)


async def test_reports_are_shared_only_within_a_tenant() -> None:
    async with running_server() as server:
        await enforce(server, dict.fromkeys(("shop", "hostile"), Grants(resolve=("orders",))))
        seen = []
        for identity, instance_id in (("shop", "a"), ("hostile", "b"), ("shop", "c")):
            peer = await Peer.connect(server.host_and_port("native"))
            await peer.hello(token=token_for(identity))
            request = peer.request(wire.OVERDUE, ("Orders", instance_id))
            seen.append(set(msgspec.msgpack.decode(await peer.receive(wire.PIECE, request))))
            peer.abort()

    assert seen == [{"a"}, {"b"}, {"a", "c"}]


async def test_counts_are_bounded_per_tenant_and_expire() -> None:
    now_s = 0.0
    async with running_server() as server:
        overdue = OverdueInstances(lambda: int(now_s * 1e9), server.node.peers)
        for n in range(INSTANCES_PER_TENANT_MAX):
            overdue.report("hostile", "orders", str(n))

        assert overdue.report("hostile", "billing", "a") == {}
        assert overdue.report("shop", "orders", "a") == {"a": 1}
        now_s += PERIOD_S
        overdue.tick()
        assert overdue.report("shop", "orders", "b") == {"a": 0.5, "b": 1}
        now_s += 3 * PERIOD_S
        overdue.tick()
        assert not overdue._tenants
        overdue.close()
