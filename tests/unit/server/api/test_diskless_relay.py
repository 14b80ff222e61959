"""Test how nodes without peer links relay traffic reports. The contract tests cover the success."""

import msgspec
import pytest

from tests.support.ports import free_ports
from tests.system.contract.clusters import until
from tests.unit.server.api.mounted import Mounted
from waypost._protocol.traffic import Counts, InstanceCounts, TrafficReport
from waypost._server.cluster import traffic_relay
from waypost._server.cluster.traffic_relay import TrafficRelay
from waypost.errors import Invalid


def relayed(counts: Counts, received_s: float) -> bytes:
    report = TrafficReport("shop", 5_000, {"orders": [InstanceCounts("o-1", "1", counts)]})
    return msgspec.msgpack.encode((100.0, [("shop", received_s, report)]))


@pytest.mark.parametrize(
    "body", [b"x", relayed(Counts(1, 2), 100), relayed(Counts(1, 1), float("nan"))]
)
async def test_invalid_reports_are_rejected(server: Mounted, body: bytes) -> None:
    with pytest.raises(Invalid):
        await server.server.node.traffic.take_from_client(body)


async def test_unreachable_node_is_a_problem_until_it_has_left(
    server: Mounted, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(traffic_relay, "FAILING_NS", 0)
    node, other = server.server.node, f"127.0.0.1:{free_ports(1)[0]}"
    relay = TrafficRelay(node, "")
    node.native_addresses = (other,)

    def is_reported() -> bool:
        return other in [each.subject for each in server.registry.status().problems]

    assert node.traffic.relay is not None
    node.traffic.relay(b"")
    await until(is_reported)
    with monkeypatch.context() as patch:  # Without further reports, the failure proves nothing.
        patch.setattr(traffic_relay, "FORGOTTEN_NS", 0)
        await until(lambda: not is_reported())
    await until(is_reported)
    node.native_addresses = ()
    await until(lambda: not is_reported())
    await relay.close()
