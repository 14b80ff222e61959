"""All three nodes serve the same DNS zone, and keep serving it when the leader is killed."""

import asyncio

from tests.interop.dns.programs import code, dig
from tests.interop.rest_client import Api
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import NodeProcess
from tests.support.waiting import poll_until

NAME = "orders.service.waypost"


def answers(node: NodeProcess) -> list[str]:
    return sorted(dig(node.dns.rpartition(":")[2], NAME))


def test_nodes_keep_answering_after_the_leader_is_killed(
    cluster: ClusterProcesses, api: Api
) -> None:
    api.register("orders", "o-1", host="127.1.0.1")
    api.register("orders", "o-2", host="127.1.0.2")
    for node in cluster.nodes.values():
        poll_until(lambda node=node: answers(node) == ["127.1.0.1", "127.1.0.2"])

    leader = asyncio.run(cluster.leader())
    leader.kill()
    left = [node for node in cluster.nodes.values() if node is not leader]

    for node in left:
        assert answers(node) == ["127.1.0.1", "127.1.0.2"], "DNS must not need a leader."

    api.set_health("orders", "o-1", "critical")
    api.register("orders", "o-3", host="127.1.0.3")
    for node in left:
        poll_until(lambda node=node: answers(node) == ["127.1.0.2", "127.1.0.3"])


# A node reports stale data only after ten seconds without a leader.
def test_isolated_node_sends_servfail_instead_of_nxdomain(
    cluster: ClusterProcesses, api: Api
) -> None:
    alone = cluster.nodes["c"]
    port = alone.dns.rpartition(":")[2]
    api.register("orders", "o-1", host="127.1.0.1")
    poll_until(lambda: answers(alone) == ["127.1.0.1"])
    assert code(port, "unknown.service.waypost") == "NXDOMAIN"

    cluster.nodes["a"].kill()
    cluster.nodes["b"].kill()

    poll_until(lambda: code(port, "unknown.service.waypost") == "SERVFAIL")
    assert answers(alone) == ["127.1.0.1"]
    assert code(port, NAME, "AAAA") == "NOERROR"

    cluster.nodes["a"].begin()
    cluster.nodes["a"].wait_ready()
    poll_until(lambda: code(port, "unknown.service.waypost") == "NXDOMAIN")
