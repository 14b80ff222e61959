"""Contract tests for the HTTP API and the blocking client."""

import time

import waypost
from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster

BODY = {"host": "127.0.0.1", "port": 9, "ttl": 0}


async def test_http_write_at_one_node_is_visible_at_another(cluster: Cluster, service: str) -> None:
    first_node, second_node = cluster.names[0], cluster.after(cluster.names[0])
    instance = f"/services/{service}/instances/o1"
    fresh = {"consistency": "linearizable"}
    async with cluster.http(first_node) as http, cluster.http(second_node) as other:
        created = await http.put(instance, json={**BODY, "zone": "z1", "tags": ["blue"]})
        assert created.status_code == 201
        assert created.json()["incarnation"] > 0
        found = (await other.get(f"/services/{service}", params=fresh)).json()
        assert [each["id"] for each in found["instances"]] == ["o1"]
        assert found["revision"] >= created.json()["revision"]
        again = await other.put(instance, json={**BODY, "zone": "z2"})
        assert again.status_code == 200
        found = (await http.get(f"/services/{service}", params={**fresh, "zone": "z2"})).json()
        assert found["instances"][0]["incarnation"] == again.json()["incarnation"]

        critical = {"health": "critical", "why": "tired"}
        assert (await http.post(f"{instance}/health", json=critical)).status_code == 200
        found = (await other.get(f"/services/{service}", params=fresh)).json()
        assert found["instances"] == []
        found = (await other.get(f"/services/{service}", params={"health": "any"})).json()
        assert found["instances"][0]["why"] == "tired"

        drained = await other.post(f"{instance}/drain", json={"deadline": 5})
        assert drained.json()["unseen"] == 0
        assert (await other.post(f"{instance}/renew")).status_code == 200
        assert (await other.delete(instance)).status_code == 200
        assert (await http.get(f"/services/{service}", params=fresh)).status_code == 404
        assert (await http.delete(instance)).status_code == 404


async def test_http_batch_has_a_result_for_each_item(cluster: Cluster, service: str) -> None:
    items = [
        {"op": "register", "service": service, "id": "o1", **BODY},
        {"op": "register", "service": service, "id": "o2", **BODY},
        {"op": "deregister", "service": service, "id": "never-there"},
    ]
    async with cluster.http(cluster.names[-1]) as http:
        report = (await http.post("/batch", json={"items": items})).json()

    assert [result["status"] for result in report["results"]] == [200, 200, 404]
    assert set(await cluster.versions(cluster.names[0], service)) == {"o1", "o2"}


def test_blocking_client_registers_watches_picks_and_drains(cluster: Cluster, service: str) -> None:
    with cluster.client() as provider, cluster.client() as consumer:
        watch = iter(consumer.watch(service))
        with provider.register(service, port=8080, host="127.1.0.1", id="o1") as registered:
            up = next(watch)
            registered.update(version="2")
            changed = next(watch)
            found = consumer.resolve(service, consistency="linearizable").records
            view = consumer.service(service)
            view.ready()
            picked = view.pick()
            assert registered.drain(deadline=60).unseen == 0
        gone = next(change for change in watch if change.kind == "down")

    assert (up.kind, up.record.instance.version) == ("up", "")
    assert (changed.kind, changed.record.instance.version) == ("changed", "2")
    assert [each.instance.id for each in found] == ["o1"]
    assert picked.id == gone.record.instance.id == "o1"


def test_service_registry_class_registers_and_resolves(cluster: Cluster, service: str) -> None:
    registry = waypost.ServiceRegistry(cluster.address)
    registry.register(service, "http://127.1.0.1:8080")
    try:
        assert registry.get_service(service) == "http://127.1.0.1:8080"
    finally:
        registry.close()


async def test_nodes_have_the_same_history_and_snapshot(cluster: Cluster, service: str) -> None:
    for name in cluster.names:
        async with cluster.peer(name) as peer, cluster.http(name) as http:
            await peer.register(service, name)
            await http.delete(f"/services/{service}/instances/{name}")
    nodes = [each.node for each in cluster.up.values()]
    await wait_until(lambda: len({node.revision for node in nodes}) == 1)

    entries = [each for each in nodes[0].catalog.history.entries() if service in each.services()]
    reported = [
        (kind, by.protocol) for e in entries for name, kind, by, _ in e.changes if name == service
    ]
    assert reported == [("up", "native"), ("down", "http")] * len(cluster.names)
    assert all(abs(each.wall_ms / 1000 - time.time()) < 600 for each in entries)
    assert len({b"".join(node.dump()[1]) for node in nodes}) == 1
