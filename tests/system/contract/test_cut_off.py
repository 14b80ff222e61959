"""A node without quorum confirms no renewals, expires no sessions, and reports its state."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import httpx2
import pytest

from tests.support.waiting import wait_until
from tests.system.contract.clusters import Cluster, ThreadedCluster
from tests.system.contract.engines import REPLICATED, on
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.admin_wire import ClusterRequest
from waypost._cli.main import commands
from waypost.errors import CutOff

LEASE_S = 4
AHEAD = 1_000


@asynccontextmanager
async def http_client(cluster: Cluster, name: str) -> AsyncIterator[httpx2.AsyncClient]:
    """Return a client for all of a node's HTTP-based APIs."""
    async with cluster.http(name) as api:
        api.base_url = httpx2.URL(f"http://{cluster.up[name].http_address}")
        api.timeout = httpx2.Timeout(None)  # Blocking queries wait for up to a minute.
        yield api


async def register_on_every_api(http: httpx2.AsyncClient, service: str) -> dict[str, str]:
    """Create a lease through each API, and return the renewal request for each API."""
    done = await http.put(
        f"/api/v1/services/{service}/instances/i1",
        json={"host": "127.1.0.1", "port": 1, "ttl": LEASE_S},
    )
    assert done.status_code == 201, done.text
    opened = await http.put("/v1/session/create", json={"TTL": "10s"})
    assert opened.status_code == 200, opened.text
    checked = await http.put(
        "/v1/agent/service/register",
        json={
            "Name": f"{service}-ttl",
            "Check": {"CheckID": f"alive-{service}", "TTL": f"{LEASE_S}s", "Status": "passing"},
        },
    )
    assert checked.status_code == 200, checked.text
    app = f"{service}-eureka".upper()
    instance: dict[str, Any] = {
        "instanceId": "e1",
        "hostName": "e1",
        "app": app,
        "ipAddr": "127.1.0.1",
        "status": "UP",
        "port": {"$": 8080, "@enabled": "true"},
        "dataCenterInfo": {"name": "MyOwn"},
        "leaseInfo": {"renewalIntervalInSecs": 1, "durationInSecs": LEASE_S // 2},
    }
    put = await http.post(f"/eureka/apps/{app}", json={"instance": instance})
    assert put.status_code == 204, put.text
    return {
        "HTTP": f"POST /api/v1/services/{service}/instances/i1/renew",
        "Consul's session": f"PUT /v1/session/renew/{opened.json()['ID']}",
        "Consul's TTL check": f"PUT /v1/agent/check/pass/alive-{service}",
        "Eureka": f"PUT /eureka/apps/{app}/e1",
    }


async def incarnations(cluster: Cluster, name: str, service: str) -> dict[str, tuple[int, str]]:
    """Return the incarnation and health of the instance of each of the test's services."""
    return {
        key[0]: (record.instance.incarnation, record.health)
        for key, record in (await cluster.state(name)).items()
        if key[0].startswith(service)
    }


async def renew_all(http: httpx2.AsyncClient, renewals: dict[str, str]) -> dict[str, int]:
    """Send each renewal request, and return the status code for each API."""

    async def renew(api: str) -> tuple[str, int]:
        method, path = renewals[api].split()
        return api, (await http.request(method, path)).status_code

    return dict(await asyncio.gather(*map(renew, renewals)))


@on(REPLICATED)
@pytest.mark.needs("consul", "eureka")
async def test_cut_off_node_rejects_renewals_and_expires_nothing(
    faulty: Cluster, service: str
) -> None:
    name = faulty.names[0]
    node = faulty.up[name].node
    async with (
        http_client(faulty, name) as http,
        faulty.peer(name) as peer,
        faulty.client(name) as client,
    ):
        await client.register(f"{service}-native", port=80, id="n1", ttl=LEASE_S, grace=0)
        renewals = await register_on_every_api(http, service)
        before = await incarnations(faulty, name, service)
        assert set((await renew_all(http, renewals)).values()) == {200}
        await faulty.cut_off(name)

        await wait_until(lambda: node.is_cut_off)
        assert set((await renew_all(http, renewals)).values()) == {503}
        peer.responds_to_pings = False  # Otherwise, the peer skips the GOING frame.
        while (await peer.frame())[0] != wire.GOING:
            pass
        await wait_until(lambda: node.age_ms > 1_500 * LEASE_S)
        assert set((await renew_all(http, renewals)).values()) == {503}

        healing = asyncio.ensure_future(faulty.heal())
        received: set[int] = set()
        while not healing.done() or 200 not in received:
            received |= set((await renew_all(http, renewals)).values())
            await asyncio.sleep(0.01)
        await healing
        assert received <= {200, 503}
        assert await incarnations(faulty, name, service) == before


@on(REPLICATED)
@pytest.mark.needs("consul")
@pytest.mark.open_registry("A secured node hides the details of its health.")
async def test_node_without_quorum_reports_it_on_every_api(faulty: Cluster, service: str) -> None:
    name = faulty.leader_or_any()
    node = faulty.up[name].node
    assert node.unready_reason == ""
    await faulty.cut_off(name)
    await wait_until(lambda: node.is_cut_off)

    async with http_client(faulty, name) as http:
        status = (await http.get("/api/v1/status")).json()
        ready = await http.get("/readyz")
        metrics = (await http.get("/metrics")).text.splitlines()
        leader = (await http.get("/v1/status/leader")).json()
        read = (await http.get("/v1/catalog/services")).headers
        listed = (await http.get("/api/v1/services")).json()

    message = f"Node {name} lost quorum "
    assert (status["writable"], status["leader"]) == (False, "")
    assert status["unready_reason"].startswith(message)
    assert status["age_ms"] > 2_000
    assert ready.status_code == 503
    assert message in ready.json()["detail"]
    assert "waypost_writable 0.0" in metrics
    assert "waypost_hears_majority 0.0" in metrics
    assert leader == ""
    assert listed["age_ms"] > 2_000
    assert int(read["x-consul-lastcontact"]) > 2_000
    assert read["x-consul-effective-consistency"] == "stale"
    assert read["x-consul-knownleader"] == "false"
    state = await faulty.up[name].registry.admin.cluster(ClusterRequest("status"))
    assert state.unready_reason.startswith(message)
    with pytest.raises(CutOff, match="try another node"):
        await node.freshness.require_majority()


@on(REPLICATED)
@pytest.mark.needs("consul")
async def test_cut_off_node_fails_queries_for_a_later_index(faulty: Cluster, service: str) -> None:
    name = faulty.leader_or_any()
    async with http_client(faulty, name) as http:
        assert (await http.put(f"/v1/kv/{service}", content=b"old")).json() is True
        await faulty.cut_off(name)
        ahead = faulty.up[name].node.revision + AHEAD
        reads = [f"/v1/kv/{service}?index={ahead}&wait={wait}" for wait in ("200ms", "1s", "60s")]
        reads += [f"/v1/{path}index={ahead}&wait=1s" for path in (
            "catalog/services?", f"catalog/service/{service}?", "catalog/nodes?", "session/list?",
            f"health/service/{service}?", "health/state/any?", "event/list?",
            f"kv/{service}?recurse&", f"kv/{service}?stale&", f"kv/{service}?consistent&",
        )]  # fmt: skip
        responses = await asyncio.gather(*map(http.get, reads))
        stream = await http.get(f"/api/v1/watch?since={ahead}")

    assert [response.url.raw_path for response in responses if response.status_code != 500] == []
    assert all(str(ahead) in each.text for each in responses if b"consistent" not in each.url.query)
    assert stream.status_code == 503


@pytest.mark.needs("consul")
async def test_index_from_an_earlier_registry_gets_current_index(
    cluster: Cluster, service: str
) -> None:
    name = cluster.names[0]
    async with http_client(cluster, name) as http:
        await http.put(f"/v1/kv/{service}", content=b"now")
        ahead = cluster.up[name].node.revision + 1_000_000
        response = await http.get(f"/v1/kv/{service}?index={ahead}&wait=100ms")
    assert response.status_code == 200
    assert json.loads(response.text)[0]["Key"] == service
    assert 0 < int(response.headers["x-consul-index"]) < ahead


@on(REPLICATED)
def test_status_commands_exit_with_5_without_quorum(
    fresh: ThreadedCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    name = fresh.names[0]
    node = fresh.up[name].node
    command_lines = [["status"], ["cluster", "status"]]

    def run(request: list[str]) -> tuple[int, str]:
        arguments = [*request, "--server", fresh.addresses[name]]
        code = commands.main(arguments, "waypost", standalone_mode=False)
        return code, json.loads(capsys.readouterr().out)["unready_reason"]

    # The members' health reports can still describe their start.
    fresh.run(wait_until(lambda: all(each.severity != "error" for each in node.problems.current())))
    assert [run(request) for request in command_lines] == [(0, "")] * len(command_lines)
    fresh.run(fresh.cut_off(name))
    fresh.run(wait_until(lambda: node.is_cut_off))
    for request in command_lines:
        code, unready_reason = run(request)
        assert code == 5
        assert unready_reason.startswith(f"Node {name} lost quorum ")
