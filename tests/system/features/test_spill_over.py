"""Tests for the results that the client library gets from a node that watches other sites."""

import asyncio
import random
import sys

import pytest

from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.unit.server.api.mounted import mounted
from tests.unit.server.registry.sites.test_apis import dig
from tests.unit.server.registry.sites.world import World, ids, until
from waypost._protocol.commands import Register
from waypost._protocol.identities import Grants, sha256_of
from waypost._server.cluster.startup import NodeConfig
from waypost.errors import Denied, UnknownInstance
from waypost.model import Instance


async def test_a_triangle_follows_the_rule_through_random_changes_and_cuts(world: World) -> None:
    links = {name: await world.relay() for name in "abc"}
    sites = {
        name: await world.site(name, **{n: links[n].address for n in links if n != name})
        for name in links
    }
    views = {}
    for name, site in sites.items():
        links[name].lead_to(site)
        client = await world.client(site)
        views |= {(name, at): client.service(f"orders.{at}".rstrip(".")) for at in ("", *links)}
    rng, model = random.Random(1), dict[tuple[str, int], str]()

    def expected(here: str, at: str) -> list[tuple[str, int]]:
        healthy = sorted(key for key, health in model.items() if health == "passing")
        return [key for key in healthy if key[0] == (at or here)] or ([] if at else healthy)

    for step in range(300):
        name, port = rng.choice("abc"), rng.choice((1, 2))
        if step % 100 == 50:
            links[name].lead_to(sites[name])
        if rng.random() < 0.5 and model.pop((name, port), None):
            await sites[name].registry.deregister("orders", f"i{port}")
        else:
            health = model[name, port] = rng.choice(("passing", "critical"))
            await sites[name].register("orders", f"i{port}", host=name, port=port, health=health)
        await until(
            lambda: {k: sorted((i.host, i.port) for i in v.instances) for k, v in views.items()},
            {key: expected(*key) for key in views},
        )


async def test_other_instances_come_before_the_last_one_here_goes(world: World) -> None:
    a, b, _ = await world.pair()
    watch = (await world.client(a)).watch("orders")
    await anext(watch)
    revision = b.registry.unfiltered.revision

    await a.registry.deregister("orders", "near")

    reported = [await anext(watch), await anext(watch)]
    assert [(each.kind, each.record.site) for each in reported] == [("up", "b"), ("down", "")]
    assert b.registry.unfiltered.revision == revision


async def test_a_service_that_is_really_called_so_wins(world: World) -> None:
    a, b, _ = await world.pair()
    await b.register("team/pay", "p")
    client = await world.client(a)
    view = client.service("orders.b")
    await until(lambda: ids(view.records), ["far"])
    await a.register("b/orders", "real")
    await until(lambda: ids(view.records), ["real"])
    await a.registry.deregister("b/orders", "real")
    await until(lambda: ids(view.records), ["far"])

    for name in ("pay.team.b", "team/pay.b", "Pay.Team"):
        assert ids((await client.resolve(name, consistency="linearizable")).records) == ["p"]
    assert [each.service for each in (await client.services()).services] == ["orders"]
    assert len((await client.services("b")).services) == 2


async def test_a_cut_link_keeps_the_last_state_and_says_how_old_it_is(world: World) -> None:
    a, b, link = await world.pair()
    client = await world.client(a)
    view = client.service("orders.b")
    await view.ready()

    link.lead_to(None)
    await b.registry.deregister("orders", "far")

    await until(lambda: view.age > 2.5)
    result = await client.resolve("orders.b")
    assert ids(result.records) == ids(view.records) == ["far"]
    assert result.age > 2 > (await client.resolve("orders")).age
    assert "site b is down" in (await client.status()).warnings[0]
    assert 'waypost_site_up{site="b"} 0' in (await a.request("/metrics")).text
    for path in ("orders?dc=b", "orders.b"):
        assert (
            int((await a.request(f"/v1/health/service/{path}")).headers["x-consul-lastcontact"])
            > 2000
        )
    for query in ("max_stale=1", "consistency=linearizable"):
        await a.request(f"/api/v1/services/orders.b?{query}", 503)
    link.lead_to(b)
    await until(lambda: view.records, ())


async def test_a_site_that_has_lost_its_data_is_given_time_to_fill_again(world: World) -> None:
    a, _, link = await world.pair()
    view, again = (await world.client(a)).service("orders.b"), await world.site("b")
    await again.register("orders", "new")

    link.lead_to(again)

    await until(lambda: ids(view.records), ["far", "new"])
    await until(lambda: ids(view.records), ["new"])


async def test_a_consumer_that_was_away_hears_what_went_at_another_site(world: World) -> None:
    a, b, _ = await world.pair()
    await b.register("pay", "p")
    way = await world.relay(a)
    view = (await world.client(way.address)).service("pay")
    await until(lambda: ids(view.records), ["p"])

    way.lead_to(None)
    await b.registry.deregister("pay", "p")
    await until(lambda: a.registry.status().sites[0].services, 1)
    way.lead_to(a)

    await until(lambda: view.records, ())


async def test_an_address_that_leads_to_a_known_site_adds_no_duplicates(world: World) -> None:
    b, back = await world.site("b"), await world.relay()
    await b.register("orders", "far")
    address = b.server.native_address
    a = await world.site("a", b=address, c=address, d=back.address)
    back.lead_to(a)

    await until(lambda: str(a.registry.status().warnings).count("Correct the --site option"), 2)
    assert ids((await (await world.client(a)).resolve("orders")).records) == ["far"]


async def test_a_drain_waits_until_consumers_at_other_sites_were_told(world: World) -> None:
    a, b, _ = await world.pair()
    drained = await b.registry.drain("orders", "far", 60_000)

    assert (drained.watchers, drained.unseen) == (1, 0)
    assert (await a.request("/api/v1/services/orders.b")).json()["instances"] == []


async def test_the_last_instance_here_can_be_undrained_during_a_cut(world: World) -> None:
    a, _, link = await world.pair()
    await a.registry.drain("orders", "near", 1_000)
    link.lead_to(None)
    await until(lambda: a.registry.status().sites[0].up, False)
    client = await world.client(a)

    with pytest.raises(UnknownInstance):
        await client.undrain("orders", "far")
    await client.undrain("orders", "near")

    assert ids((await client.resolve("orders")).records) == ["near"]


async def test_a_command_for_an_instance_elsewhere_names_its_site(world: World) -> None:
    a, _, _ = await world.pair()
    command = f"-m waypost drain orders.b far --server {a.server.native_address}"
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command.split(), stderr=asyncio.subprocess.PIPE
    )
    assert b"registered at site b" in (await process.communicate())[1]


async def test_a_site_shows_another_only_what_its_token_may_resolve(world: World) -> None:
    b = await world.site("b", secured=True)
    admin = await world.client(
        connection_string_for(b.server, await allow(b.server, "p", register=("*",)))
    )
    for name in ("orders", "secret"):
        await admin.register(name, port=1)
    token = await allow(b.server, "site-a", register=(), resolve=("orders",))
    (world.folder / "line").write_text(f"WAYPOST={connection_string_for(b.server, token)}\n")
    a = await world.site("a", b=f"@{world.folder}/line")
    names = a.registry.unfiltered.at_site("b").catalog.service_names
    await until(names, ["orders"])

    grants = Grants(resolve=("secret",))
    await administer(b.server, "allow", "site-a", grants, sha256_of(token), replaces=True)
    await until(names, ["secret"])
    await administer(b.server, "revoke", "site-a")
    await until(lambda: "revoked" in a.registry.status().sites[0].unready_reason)
    assert token not in (await a.request("/api/v1/status")).text

    (world.folder / "line").write_text(
        connection_string_for(b.server, await allow(b.server, "again"))
    )
    await until(names, ["orders", "secret"])


async def test_no_name_of_a_site_leads_around_the_grants_here(world: World) -> None:
    a, _, _ = await world.pair(secured=True)
    may = await allow(a.server, "web", resolve=("orders",))
    may_not = await allow(a.server, "other", register=("b/*",), resolve=("b/*",))
    for path in (
        *(f"/api/v1/services/{n}" for n in ("orders", "orders.b", "orders?site=b")),
        *(f"/v1/health/service/{n}" for n in ("orders", "orders.b", "orders?dc=b")),
        *(f"/eureka/{p}" for p in ("apps", "apps/delta", "apps?regions=b", "apps/ORDERS.B")),
        *("/eureka/instances/far", "/eureka/vips/orders", "/prometheus/sd?site=b"),
        *("/v1/catalog/nodes?dc=b", "/v1/health/state/any?dc=b"),
    ):
        assert "127.0.0.2" in (await a.request(path, headers=bearer(may))).text, path
        refused = await a.client.get(path, headers=bearer(may_not))
        assert refused.status_code < 500
        assert "127.0.0.2" not in refused.text, path
    there = "/v1/health/service/orders?dc=b"
    index = (await a.request(there, headers=bearer(may))).headers["x-consul-index"]
    await a.request(f"{there}&index={index}&wait=10ms", headers=bearer(may))
    for name, token in (("web", may), ("other", may_not)):
        login = await a.request(
            "/nacos/v1/auth/login", method="POST", data={"username": name, "password": token}
        )
        params = {"serviceName": "orders.b", "accessToken": login.json()["accessToken"]}
        hosts = (await a.request("/nacos/v1/ns/instance/list", params=params)).json()["hosts"]
        assert len(hosts) == (token == may)
    for service, wanted in (("orders", True), ("b/*", False)):
        await administer(a.server, "allow", "dns", Grants(resolve=(service,)), replaces=True)
        for name in ("orders.service.b.waypost", "orders.b.service.waypost"):
            assert bool((await dig(a, name)).answer) == wanted
    other = await world.client(connection_string_for(a.server, may_not))
    assert (await other.services("b")).services == ()
    for task in (other.resolve("orders.b"), other.service("orders.b").ready()):
        with pytest.raises(Denied):
            await task

    watch = (await world.client(connection_string_for(a.server, may))).watch("orders.b")
    await anext(watch)
    await other.register("b/orders", port=1, id="real")
    await other.register("b/orders", port=2, id="real-2")
    await other.close()
    reported = [await anext(watch), await anext(watch)]
    assert ids(each.record for each in reported) == ["far", "far"]


async def test_an_id_stays_with_its_site_when_the_link_to_another_one_fails(world: World) -> None:
    b, c = await world.site("b"), await world.site("c")
    for site in (b, c):
        await site.register("orders", "one")
    link = await world.relay(b)
    a = await world.site("a", b=link.address, c=c.server.native_address)
    view = (await world.client(a)).service("orders")
    await until(lambda: ids(view.records), ["one", "one@c"])

    link.lead_to(None)
    await until(lambda: ids(view.records), ["one@c"])
    await c.registry.deregister("orders", "one")
    await until(lambda: ids(view.records), ["one"])


async def test_a_consumer_keeps_what_a_restarted_node_cannot_know_yet(world: World) -> None:
    b, way = await world.site("b"), await world.relay()
    await b.register("orders", "far")
    link, client = await world.relay(b), await world.client(way.address)
    config, view = NodeConfig(data_dir=str(world.folder)), client.service("orders")

    linked = {"b": link.address}

    for sites, wanted in ((linked, ["far"]), (linked, ["far"]), ({}, [])):
        async with mounted(config, sites=sites) as a:
            way.lead_to(a)
            await until(lambda: view.source == "follower" or view._live.live_view.awaits_site)
            await client.status()
            assert ids(view.records) == wanted
            way.lead_to(None)
            await until(lambda: view.source == "cache" and not view._live.live_view.awaits_site)
        link.lead_to(None)


async def test_copying_a_large_site_does_not_stall_the_node(world: World) -> None:
    b, link = await world.site("b"), await world.relay()
    for service in range(60):
        instances = (Instance(f"s{service}", f"i{n}", "127.0.0.1", 1) for n in range(1_000))
        await b.registry.write([Register(each, "", "passing", "") for each in instances])
    copy = (await world.site("a", b=link.address)).registry.unfiltered.at_site("b").catalog.services
    counts = {0}

    link.lead_to(b)
    while 60_000 not in counts:
        counts.add(copy.instance_count)
        await asyncio.sleep(0)

    assert len(counts) > 10


async def test_local_split_applies_unless_the_name_selects_another_site(world: World) -> None:
    a, b, _ = await world.pair()
    await b.features.routing.set_split("orders", {"far": 100})
    client = await world.client(a)
    watches = [client.watch(name) for name in ("orders", "orders.a", "orders.b")]
    for watch in watches:
        await anext(watch)

    def shares() -> list[list[str]]:
        rules = (watch._queue.live_view.rule for watch in watches)
        return [[] if rule is None else list(rule.shares) for rule in rules]

    await a.features.routing.set_split("orders", {"1": 100})
    await until(shares, [["1"], ["1"], []])
    await a.registry.deregister("orders", "near")
    await a.features.routing.set_split("orders", {"2": 100})
    await until(shares, [["2"], [], []])
