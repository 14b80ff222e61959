"""Tests for splits over HTTP and the native protocol, with their grants and their history."""

import asyncio

import pytest

from tests.support.access import act_for
from tests.support.native_peer import refusal
from tests.support.nodes import LocalServer, connect_peer
from tests.support.routing import canary_rule, write_rule
from tests.support.waiting import wait_until
from tests.unit.server.api.tokens import enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native import wire
from waypost._base.protocol.native.commands import SetRouting
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.features.rollouts import routing
from waypost.errors import Invalid

SPLIT = "/api/v1/splits/orders"
ROLLOUT = "/api/v1/rollouts/orders"
SHARES = {"1": 95.0, "2": 5.0}
GRANTS = {
    "provider": Grants(register=("orders",)),
    "ops": Grants(operate=("orders",)),
}


def bearer(name: str) -> dict[str, str]:
    return {"authorization": f"Bearer {token_for(name)}"}


@pytest.mark.grants("operate")
async def test_split_is_set_read_listed_and_removed(server: LocalServer) -> None:
    body = {"shares": SHARES}
    done = (await server.request(SPLIT, method="PUT", json=body)).json()

    split = {
        "service": "orders",
        **body,
        "rollout": None,
        "rejected": [],
        "revision": done["revision"],
    }
    assert (await server.request(SPLIT)).json() == split
    assert (await server.request("/api/v1/splits")).json() == {"splits": [split], "has_more": False}
    await server.request(SPLIT, method="DELETE")
    assert (await server.request(SPLIT)).json()["shares"] == {}


async def test_long_list_is_marked_as_incomplete(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(routing, "LISTED_BYTES_MAX", 120)
    for name in "ba":
        await server.features.routing.set_split(name, SHARES)

    listed = await server.features.routing.listed()

    assert ([each.service for each in listed.splits], listed.has_more) == (["a"], True)


@pytest.mark.parametrize(
    "rule",
    [
        RoutingRule({}),
        RoutingRule({"1": 99.9}),
        RoutingRule({"1": float("inf"), "2": float("-inf")}),
        RoutingRule({"1" * 254: 100}),
        RoutingRule({"1\n": 100}),
        RoutingRule({str(n): 2.5 for n in range(40)}),
        RoutingRule({"1": "100"}),  # type: ignore[dict-item]
        canary_rule("2", step=3),
        canary_rule("2", why="x" * 513),
        canary_rule("2", since_ms=2**63),
        canary_rule("2", plan=RolloutPlan(witnesses=("ann",) * 33)),
        canary_rule("2", plan=RolloutPlan(steps=(float("nan"),))),
        canary_rule("2\n"),
    ],
)
def test_malformed_rule_is_invalid(rule: RoutingRule) -> None:
    with pytest.raises(Invalid):
        routing.validate_rule(rule)


def test_thirds_are_valid_and_become_floats() -> None:
    routing.validate_rule(RoutingRule(dict.fromkeys("abc", 33.33)))
    assert type(routing.validate_rule(RoutingRule({"1": 100})).shares["1"]) is float


async def test_history_attributes_splits_to_operator_and_node(
    server: LocalServer,
) -> None:
    await enforce(server, GRANTS)
    act_for(None)  # The test's own write acts as the node.
    body = {"shares": {"1": 100}}
    await server.request(SPLIT, 403, method="PUT", json=body, headers=bearer("provider"))
    await server.request(SPLIT, method="PUT", json=body, headers=bearer("ops"))
    await write_rule(server, "orders", canary_rule("2", state="rolled_back", why="20% errors"))

    history = await server.request("/api/v1/history", headers=bearer("ops"))
    node, ops = history.json()["splits"]
    hidden = (await server.request("/api/v1/history", headers=bearer("provider"))).json()["splits"]

    assert (ops["by"], ops["protocol"], ops["split"]["shares"]) == ("ops", "http", {"1": 100})
    assert (node["by"], node["protocol"]) == ("", "")
    assert node["why"] == "version 2: rolled back. 20% errors"
    assert {(each["by"], each["address"]) for each in hidden} == {("", "")}


@pytest.mark.parametrize("limit", [1, 2, 3, 20])
async def test_history_pages_contain_every_change_once(server: LocalServer, limit: int) -> None:
    kinds = "ssiisisssiiis"
    for number, kind in enumerate(kinds):
        await server.features.routing.set_split("other", {str(number): 100})
        if kind == "s":
            await server.features.routing.set_split("orders", {str(number): 100})
        else:
            await server.register("orders", f"o-{number}")

    seen, query = "", {"service": "orders", "limit": limit, "before": 0}
    while True:
        page = (await server.request("/api/v1/history", params=query)).json()
        items = sorted(page["changes"] + page["splits"], key=lambda item: item["revision"])
        assert len(items) <= limit
        seen = "".join("s" if "split" in item else "i" for item in items) + seen
        if not page["before"]:
            break
        query["before"] = page["before"]

    assert seen == kinds
    of_one = await server.request("/api/v1/history?service=orders&id=o-2")
    assert of_one.json()["splits"] == []


async def test_rules_are_sent_only_to_watchers_that_opt_in(server: LocalServer) -> None:
    await server.features.routing.set_split("orders", SHARES)
    old, new = await connect_peer(server), await connect_peer(server)
    old.request(wire.WATCH, wire.Watch("orders"))
    new.request(wire.WATCH, wire.Watch("orders", rule=True))
    kinds = [[frame[0] for frame in await peer.fence()] for peer in (old, new)]
    assert kinds == [[wire.SNAPSHOT], [wire.RULE, wire.SNAPSHOT]]

    await server.register("orders", "o-1")
    assert [(await peer.frame())[0] for peer in (old, new)] == [wire.CHANGES] * 2
    await server.features.routing.clear("orders")

    assert (await old.frame())[0] == wire.BOOKMARK
    kind, _, body = await new.frame()
    assert (kind, wire.decode_rule(body), (await new.frame())[0]) == (
        wire.RULE,
        None,
        wire.BOOKMARK,
    )
    old.close()
    new.close()


@pytest.mark.grants("operate")
async def test_client_cannot_write_or_displace_a_rollout(server: LocalServer) -> None:
    revision = await write_rule(server, "orders", canary_rule("2", state="paused"))
    peer = await connect_peer(server)

    for command in (
        SetRouting("pay", canary_rule("2")),
        SetRouting("pay", RoutingRule(SHARES, rejected=("1",))),
        SetRouting("orders", None, revision),
    ):
        assert (await peer.fault(peer.request(wire.WRITE, [command]))).field == "rule"
    assert "abort" in refusal(await peer.write(SetRouting("Orders", None))).message
    await server.request(SPLIT, 409, method="PUT", json={"shares": SHARES})
    peer.close()


@pytest.mark.needs("consul")
@pytest.mark.grants("operate")
async def test_rule_change_ends_a_blocking_query(server: LocalServer) -> None:
    await server.register("orders", "o-1")
    path, watches = "/v1/health/service/orders", server.node.observers.watches
    index = (await server.request(path)).headers["x-consul-index"]
    before = len(watches)
    blocked = asyncio.create_task(server.request(f"{path}?index={index}"))
    await wait_until(lambda: len(watches) > before, "the query is blocked")

    revision = await server.features.routing.set_split("orders", SHARES)

    assert (await blocked).headers["x-consul-index"] == str(revision)


@pytest.mark.grants("operate")
async def test_rule_without_instances_is_not_a_missing_service(
    server: LocalServer,
) -> None:
    await server.features.routing.set_split("orders", SHARES)

    assert (await server.request("/api/v1/overview")).json()["matching"] == 0


@pytest.mark.parametrize("service", ["trouble", "unready_reason"])
@pytest.mark.grants("operate")
async def test_overview_keeps_a_name_that_resembles_a_field(
    server: LocalServer, service: str
) -> None:
    await server.register(service, "i-1")
    await server.features.routing.set_split(service, SHARES)

    assert list((await server.request("/api/v1/overview")).json()["splits"]) == [service]


async def test_only_operators_see_the_deciding_consumer(server: LocalServer) -> None:
    await write_rule(server, "orders", canary_rule("2", state="paused", decided_by=("mallory",)))
    await enforce(server, GRANTS)

    async def shows(name: str, path: str) -> bool:
        response = await server.request(path, headers=bearer(name))
        return "mallory" in response.raise_for_status().text

    assert await shows("ops", ROLLOUT)
    for path in ROLLOUT, SPLIT, "/api/v1/history?service=orders":
        assert not await shows("provider", path)
