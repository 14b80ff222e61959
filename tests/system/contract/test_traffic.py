"""Every node learns the traffic of every client, on every engine."""

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster
from tests.system.contract.engines import REPLICATED, on
from waypost._base.protocol.reports.traffic import CallCounts, Counts, InstanceCounts, TrafficReport
from waypost.model import Instance


async def test_every_node_counts_each_call_once(cluster: Cluster, service: str) -> None:
    instance = Instance(service, "one", "127.1.0.1", 8000, version="1")
    await cluster.up[cluster.names[0]].registry.register(instance, ttl_ms=0)
    seen = {name: Counts() for name in cluster.names}
    for name, total in seen.items():

        def note(
            _: str, called: str, rows: list[InstanceCounts], *_rest: object, total: Counts = total
        ) -> None:
            if called == service:
                [row] = rows
                assert row.version == "1"
                total.add(row.counts)

        await cluster.up[name].node.barrier()
        cluster.up[name].features.traffic.on_counts.append(note)

    for name in cluster.names:
        async with cluster.client(name) as consumer, consumer.service(service).call():
            pass

    await wait_until(lambda: all(total.requests >= len(seen) for total in seen.values()))
    assert {total.requests for total in seen.values()} == {len(seen)}


@on(REPLICATED)
async def test_failing_calls_are_reported_by_every_node_and_without_a_quorum(
    faulty: Cluster, service: str
) -> None:
    first = faulty.up[faulty.names[0]]
    await first.registry.register(Instance(service, "one", "127.1.0.1", 8000), ttl_ms=0)

    def is_failing(name: str) -> bool:
        problems = faulty.status(name).problems
        return any(each.kind == "CallsFailing" and service in each.message for each in problems)

    def report(counts: CallCounts) -> None:
        first.features.traffic.report("shop", TrafficReport("shop", 1, {}, {service: counts}))

    report(CallCounts(0, 9))
    await wait_until(lambda: all(map(is_failing, faulty.names)))
    report(CallCounts(100, 0))
    await wait_until(lambda: not any(map(is_failing, faulty.names)))

    await faulty.cut_off(faulty.names[0])
    report(CallCounts(0, 1_000))
    await wait_until(lambda: is_failing(faulty.names[0]))
    report(CallCounts(10**6, 0))  # The next test shares these nodes.
