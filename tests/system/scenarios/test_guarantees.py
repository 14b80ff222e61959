"""The README's guarantees, on three nodes with a cluster secret, TLS and tokens.

Each must also hold for clients that are far away, and for those on a busy machine.
"""

import asyncio

import dns.asyncquery
import dns.message
import dns.rcode
import httpx2
import pytest

import waypost
from tests.support.waiting import wait_until
from tests.virtual.deployment import ClientCondition, Deployment, advance
from tests.virtual.programs import Provider, PythonConsumer
from waypost._base.protocol.access.identities import Grants

pytestmark = [pytest.mark.virtual_time, pytest.mark.needs("consul")]

LEASE_S = 10
"""The default."""
ORDERS = Grants(register=("orders",), resolve=("orders",))


@pytest.fixture(autouse=True, params=["usual", "distant", "starved"])
async def condition(deployment: Deployment, request: pytest.FixtureRequest) -> ClientCondition:
    await deployment.start_cluster("abc")
    deployment.slow_down_clients(request.param)
    return request.param


async def callees(consumer: PythonConsumer) -> set[str]:
    """Return who gets the calls of the next seconds, none of which may fail."""
    consumer.calls_per_s, began_s = 10, consumer.world.elapsed_s
    await advance(4)
    calls = [call for call in consumer.calls if call.began_s > began_s]
    assert not [str(call) for call in calls if call.error]
    return {call.provider for call in calls}


def gets_calls(provider: Provider, consumer: PythonConsumer) -> bool:
    return provider.address in consumer.shares("orders")


async def test_other_machines_need_tls_and_a_token(deployment: Deployment) -> None:
    await deployment.deploy("orders")
    token, _, rest = (await deployment.identity("reader", ORDERS)).partition("@")
    fingerprint = rest.partition("#")[2]

    async def resolve(address: str) -> int:
        async with waypost.connect(address, cache_dir=None) as registry:
            return len((await registry.resolve("orders")).records)

    for node in deployment.nodes:
        assert await resolve(f"{token}@{node.address}#{fingerprint}") == 1
        with pytest.raises(waypost.Unauthenticated):
            await resolve(f"{node.address}#{fingerprint}")
        with pytest.raises(waypost.WaypostError, match="TLS"):
            await resolve(node.address)

        headers = {"Authorization": f"Bearer {token}"}
        async with httpx2.AsyncClient(base_url=f"http://{node.ip}:8500", verify=False) as http:
            assert (await http.get("/readyz")).status_code == 200
            refused = await http.get("/api/v1/services/orders", headers=headers)
            assert (refused.status_code, "TLS" in refused.text) == (403, True)

        query = dns.message.make_query("orders.service.waypost", "A")
        reply = await dns.asyncquery.udp(query, node.ip, port=8600, timeout=5)
        assert reply.rcode() == dns.rcode.REFUSED


async def test_program_only_registers_itself_and_finds_its_dependencies(
    deployment: Deployment,
) -> None:
    await deployment.deploy("orders")
    await deployment.deploy("vault")
    web = await deployment.identity("web", Grants(register=("web",), calls=("orders",)))

    async with waypost.connect(web, cache_dir=None) as registry:
        await registry.register("web", port=80, wait=5)
        assert (await registry.resolve("orders")).records
        with pytest.raises(waypost.Denied):
            await registry.register("orders", port=80, wait=5)
        with pytest.raises(waypost.Denied):
            await registry.resolve("vault")


async def test_write_is_acknowledged_only_by_a_majority(deployment: Deployment) -> None:
    leader, followers = deployment.leader, deployment.followers
    address = await deployment.identity("writer", ORDERS)

    async with waypost.connect(address, cache_dir=None, timeout=60) as registry:
        with deployment.paused(*followers):
            write = asyncio.ensure_future(registry.register("orders", port=80, id="o1", ttl=0))
            await advance(5)
            assert not write.done()
        await write

    with deployment.powered_off(leader):
        with deployment.powered_off(*followers):
            await advance(1)
        await wait_until(lambda: all(node.is_ready for node in followers))
        async with waypost.connect(address, cache_dir=None, timeout=60) as registry:
            found = await registry.resolve("orders", consistency="linearizable")
        assert [record.instance.id for record in found.records] == ["o1"]


async def test_consumer_uses_its_cache_while_the_registry_is_down(deployment: Deployment) -> None:
    providers = await deployment.deploy("orders", replicas=2)
    consumer = await deployment.start_python_consumer("orders")

    with deployment.powered_off(*deployment.nodes):
        await advance(3 * LEASE_S)
        assert await callees(consumer) == {each.name for each in providers}


async def test_crashed_provider_loses_its_calls_at_once(deployment: Deployment) -> None:
    crashed, other = await deployment.deploy("orders", replicas=2)
    consumer = await deployment.start_python_consumer("orders")
    assert gets_calls(crashed, consumer)

    with deployment.killed(crashed):
        await wait_until(lambda: not gets_calls(crashed, consumer), timeout_s=1)
        assert await callees(consumer) == {other.name}


@pytest.mark.parametrize("fault", ["paused", "cut_off"])
async def test_silent_provider_loses_its_calls_with_its_lease(
    deployment: Deployment, fault: str
) -> None:
    silent, other = await deployment.deploy("orders", replicas=2)
    consumer = await deployment.start_python_consumer("orders")
    assert gets_calls(silent, consumer)

    with getattr(deployment, fault)(silent):
        await wait_until(lambda: not gets_calls(silent, consumer), timeout_s=LEASE_S + 1)
        assert await callees(consumer) == {other.name}


async def test_silent_provider_keeps_its_calls_without_a_replacement(
    deployment: Deployment,
) -> None:
    (only,) = await deployment.deploy("orders")
    consumer = await deployment.start_python_consumer("orders")

    with deployment.cut_off(only):
        await advance(3 * LEASE_S)
        assert not deployment.leader.instances("orders")
        assert await callees(consumer) == {only.name}


async def test_watch_delivers_each_change_once_across_a_restart(deployment: Deployment) -> None:
    address = await deployment.identity("writer", ORDERS)

    async with (
        waypost.connect(address, cache_dir=None, timeout=60) as registry,
        registry.watch("orders") as watch,
    ):
        await watch.ready()
        for name in "ab":
            await registry.register("orders", port=ord(name), id=name, ttl=0)
        with deployment.killed(*deployment.nodes):
            await advance(1)
        await registry.deregister("orders", "a")
        await registry.register("orders", port=80, id="c", ttl=0)

        changes = [await anext(watch) for _ in range(4)]

    seen = [(change.kind, change.record.instance.id) for change in changes]
    assert seen == [("up", "a"), ("up", "b"), ("down", "a"), ("up", "c")]
