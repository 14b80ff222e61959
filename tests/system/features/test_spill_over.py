"""Tests for the results that the client library gets from a node that watches other sites."""

import asyncio
import random
import sys

import pytest

from tests.support.dig import dig
from tests.support.nodes import running_server
from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.support.sites import SiteNetwork, ids
from tests.support.waiting import wait_until
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native.commands import Register
from waypost._server.cluster.node_config import NodeConfig
from waypost.errors import Denied, UnknownInstance
from waypost.model import Instance


@pytest.mark.virtual_time
async def test_three_sites_match_a_model_under_random_changes(network: SiteNetwork) -> None:
    links = {name: await network.relay() for name in "abc"}
    sites = {
        name: await network.site(name, **{n: links[n].address for n in links if n != name})
        for name in links
    }
    views = {}
    for name, site in sites.items():
        links[name].switch(site.native_address)
        client = await network.client(site)
        views |= {(name, at): client.service(f"orders.{at}".rstrip(".")) for at in ("", *links)}
    rng, model = random.Random(1), dict[tuple[str, int], str]()

    def expected(here: str, at: str) -> list[tuple[str, int]]:
        healthy = sorted(key for key, health in model.items() if health == "passing")
        return [key for key in healthy if key[0] == (at or here)] or ([] if at else healthy)

    for step in range(300):
        name, port = rng.choice("abc"), rng.choice((1, 2))
        if step % 100 == 50:
            links[name].switch(sites[name].native_address)
        if rng.random() < 0.5 and model.pop((name, port), None):
            await sites[name].registry.deregister("orders", f"i{port}")
        else:
            health = model[name, port] = rng.choice(("passing", "critical"))
            await sites[name].register("orders", f"i{port}", host=name, port=port, health=health)
        await wait_until(
            lambda: (
                {k: sorted((i.host, i.port) for i in v.instances) for k, v in views.items()}
                == {key: expected(*key) for key in views}
            ),
            "every view matches the model",
        )


@pytest.mark.virtual_time
async def test_remote_instances_appear_before_the_last_local_one_goes(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    watch = (await network.client(a)).watch("orders")
    await anext(watch)
    revision = b.registry.unfiltered.revision

    await a.registry.deregister("orders", "near")

    reported = [await anext(watch), await anext(watch)]
    assert [(each.kind, each.record.site) for each in reported] == [("up", "b"), ("down", "")]
    assert b.registry.unfiltered.revision == revision


@pytest.mark.virtual_time
async def test_real_service_name_takes_precedence_over_a_site_suffix(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    await b.register("team/pay", "p")
    client = await network.client(a)
    view = client.service("orders.b")
    await wait_until(lambda: ids(view.records) == ["far"], "the name resolves to site b")
    await a.register("orders.b", "real")
    await wait_until(lambda: ids(view.records) == ["real"], "the local service takes precedence")
    await a.registry.deregister("orders.b", "real")
    await wait_until(lambda: ids(view.records) == ["far"], "the name resolves to site b")

    for name in ("pay.service.team.ns.b", "team/pay.b", "Pay.service.Team.ns"):
        assert ids((await client.resolve(name, consistency="linearizable")).records) == ["p"]
    assert [each.service for each in (await client.services()).services] == ["orders"]
    assert len((await client.services("b")).services) == 2


@pytest.mark.virtual_time
@pytest.mark.needs("consul")
async def test_cut_link_keeps_the_copy_and_reports_its_age(network: SiteNetwork) -> None:
    a, b, link = await network.pair()
    client = await network.client(a)
    view = client.service("orders.b")
    await view.ready()

    link.cut()
    await b.registry.deregister("orders", "far")

    await wait_until(lambda: view.age > 2.5, "the copy has aged")
    result = await client.resolve("orders.b")
    assert ids(result.records) == ids(view.records) == ["far"]
    assert result.age > 2 > (await client.resolve("orders")).age
    assert "site b is down" in (await client.status()).problems[0].message
    assert 'waypost_site_up{site="b"} 0' in (await a.request("/metrics")).text
    for path in ("orders?dc=b", "orders.b"):
        assert (
            int((await a.request(f"/v1/health/service/{path}")).headers["x-consul-lastcontact"])
            > 2000
        )
    for query in ("max_stale=1", "consistency=linearizable"):
        await a.request(f"/api/v1/services/orders.b?{query}", 503)
    link.switch(b.native_address)
    await wait_until(lambda: view.records == (), "the removal is copied")


@pytest.mark.virtual_time
async def test_instances_are_retained_briefly_after_remote_data_loss(network: SiteNetwork) -> None:
    a, _, link = await network.pair()
    view, empty = (await network.client(a)).service("orders.b"), await network.site("b")
    await empty.register("orders", "new")

    link.switch(empty.native_address)

    await wait_until(
        lambda: ids(view.records) == ["far", "new"], "the old and new instances are merged"
    )
    await wait_until(lambda: ids(view.records) == ["new"], "the old instance is dropped")


@pytest.mark.virtual_time
async def test_reconnected_consumer_learns_of_remote_removals(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    await b.register("pay", "p")
    relay = await network.relay(a)
    view = (await network.client(relay.address)).service("pay")
    await wait_until(lambda: ids(view.records) == ["p"], "the view has the instance")

    relay.cut()
    await b.registry.deregister("pay", "p")
    await wait_until(lambda: a.registry.status().sites[0].services == 1, "the removal is copied")
    relay.switch(a.native_address)

    await wait_until(lambda: view.records == (), "the view has the removal")


@pytest.mark.virtual_time
async def test_second_address_of_a_site_adds_no_duplicates(network: SiteNetwork) -> None:
    b, back = await network.site("b"), await network.relay()
    await b.register("orders", "far")
    address = b.native_address
    a = await network.site("a", b=address, c=address, d=back.address)
    back.switch(a.native_address)

    await wait_until(
        lambda: str(a.registry.status().problems).count("Correct the --site option") == 2,
        "both mistakes are reported",
    )
    assert ids((await (await network.client(a)).resolve("orders")).records) == ["far"]


@pytest.mark.virtual_time
async def test_instance_is_not_the_last_if_its_calls_can_spill_over(network: SiteNetwork) -> None:
    a, _, _ = await network.pair()
    for service, is_last in {"orders": False, "local": True}.items():
        await a.register(service, "near", host="127.0.0.2")

        assert (await a.registry.drain(service, "near", 0, is_stopping=True)).is_last == is_last


@pytest.mark.virtual_time
async def test_drain_waits_for_the_links_of_other_sites(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    drained = await b.registry.drain("orders", "far", 60_000)

    assert (drained.watchers, drained.unseen) == (1, 0)
    assert (await a.request("/api/v1/services/orders.b")).json()["instances"] == []


@pytest.mark.virtual_time
async def test_last_local_instance_can_be_undrained_during_a_cut(network: SiteNetwork) -> None:
    a, _, link = await network.pair()
    await a.request("/api/v1/services/orders/instances/near/drain", method="PUT")
    link.cut()
    await wait_until(lambda: not a.registry.status().sites[0].up, "the link is down")
    client = await network.client(a)

    with pytest.raises(UnknownInstance):
        await client.undrain("orders", "far")
    await client.undrain("orders", "near")

    assert ids((await client.resolve("orders")).records) == ["near"]


async def test_drain_of_a_remote_instance_names_its_site(network: SiteNetwork) -> None:
    a, _, _ = await network.pair()
    command = f"-m waypost drain orders.b far --server {a.native_address}"
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command.split(), stderr=asyncio.subprocess.PIPE
    )
    assert b"registered at site b" in (await process.communicate())[1]


@pytest.mark.virtual_time
async def test_site_link_copies_only_what_its_token_may_resolve(network: SiteNetwork) -> None:
    b = await network.site("b", secured=True)
    admin = await network.client(connection_string_for(b, await allow(b, "p", register=("*",))))
    for name in ("orders", "secret"):
        await admin.register(name, port=1)
    token = await allow(b, "site-a", register=(), resolve=("orders",))
    (network.folder / "line").write_text(f"WAYPOST={connection_string_for(b, token)}\n")
    a = await network.site("a", b=f"@{network.folder}/line")
    names = a.registry.unfiltered.at_site("b").catalog.service_names
    await wait_until(lambda: names() == ["orders"], "the granted service is copied")

    grants = Grants(resolve=("secret",))
    await administer(b, "allow", "site-a", grants, sha256_of(token), replaces=True, anyway=True)
    await wait_until(lambda: names() == ["secret"], "the new grant applies")
    await administer(b, "revoke", "site-a")
    await wait_until(
        lambda: "revoked" in a.registry.status().sites[0].unready_reason,
        "the revocation is reported",
    )
    assert token not in (await a.request("/api/v1/status")).text

    (network.folder / "line").write_text(connection_string_for(b, await allow(b, "again")))
    await wait_until(lambda: names() == ["orders", "secret"], "the new token is used")


@pytest.mark.virtual_time
@pytest.mark.needs("consul", "eureka", "nacos")
async def test_site_names_do_not_bypass_local_grants(network: SiteNetwork) -> None:
    a, _, _ = await network.pair(secured=True)
    allowed = await allow(a, "web", resolve=("orders",))
    denied = await allow(a, "other", register=("orders.b",), resolve=("orders.b",))
    for path in (
        *(f"/api/v1/services/{n}" for n in ("orders", "orders.b", "orders?site=b")),
        *(f"/v1/health/service/{n}" for n in ("orders", "orders.b", "orders?dc=b")),
        *(f"/eureka/{p}" for p in ("apps", "apps/delta", "apps?regions=b", "apps/ORDERS.B")),
        *("/eureka/instances/far", "/eureka/vips/orders", "/prometheus/sd?site=b"),
        *("/v1/catalog/nodes?dc=b", "/v1/health/state/any?dc=b"),
    ):
        assert "127.0.0.2" in (await a.request(path, headers=bearer(allowed))).text, path
        refused = await a.client.get(path, headers=bearer(denied))
        assert refused.status_code < 500
        assert "127.0.0.2" not in refused.text, path
    remote_path = "/v1/health/service/orders?dc=b"
    index = (await a.request(remote_path, headers=bearer(allowed))).headers["x-consul-index"]
    await a.request(f"{remote_path}&index={index}&wait=10ms", headers=bearer(allowed))
    for name, token in (("web", allowed), ("other", denied)):
        login = await a.request(
            "/nacos/v1/auth/login", method="POST", data={"username": name, "password": token}
        )
        params = {"serviceName": "orders.b", "accessToken": login.json()["accessToken"]}
        hosts = (await a.request("/nacos/v1/ns/instance/list", params=params)).json()["hosts"]
        assert len(hosts) == (token == allowed)
    for service, is_visible in (("orders", True), ("orders.b", False)):
        await administer(a, "allow", "dns", Grants(resolve=(service,)), replaces=True, anyway=True)
        for name in ("orders.service.b.waypost", "orders.b.service.waypost"):
            assert bool((await dig(a, name)).answer) == is_visible
    other = await network.client(connection_string_for(a, denied))
    assert (await other.services("b")).services == ()
    for task in (other.resolve("orders.b"), other.service("orders.b").ready()):
        with pytest.raises(Denied):
            await task

    watch = (await network.client(connection_string_for(a, allowed))).watch("orders.b")
    await anext(watch)
    await other.register("orders.b", port=1, id="real")
    await other.register("orders.b", port=2, id="real-2")
    await other.close()
    reported = [await anext(watch), await anext(watch)]
    assert ids(each.record for each in reported) == ["far", "far"]


@pytest.mark.virtual_time
async def test_instance_id_is_stable_when_another_link_fails(network: SiteNetwork) -> None:
    b, c = await network.site("b"), await network.site("c")
    for site in (b, c):
        await site.register("orders", "one")
    link = await network.relay(b)
    a = await network.site("a", b=link.address, c=c.native_address)
    view = (await network.client(a)).service("orders")
    await wait_until(lambda: ids(view.records) == ["one", "one@c"], "the view has both instances")

    link.cut()
    await wait_until(lambda: ids(view.records) == ["one@c"], "only the reachable site is used")
    await c.registry.deregister("orders", "one")
    await wait_until(lambda: ids(view.records) == ["one"], "the unreachable site is used")


@pytest.mark.virtual_time
async def test_consumer_keeps_remote_instances_across_a_node_restart(network: SiteNetwork) -> None:
    b, relay = await network.site("b"), await network.relay()
    await b.register("orders", "far")
    link, client = await network.relay(b), await network.client(relay.address)
    config, view = NodeConfig(data_dir=str(network.folder)), client.service("orders")

    linked = {"b": link.address}

    for sites, expected_ids in ((linked, ["far"]), (linked, ["far"]), ({}, [])):
        async with running_server(config, sites=sites) as a:
            relay.switch(a.native_address)
            await wait_until(
                lambda: view.source == "follower" or view._live.live_view.awaits_site,
                "the client has connected",
            )
            await client.status()
            assert ids(view.records) == expected_ids
            relay.cut()
            await wait_until(
                lambda: view.source == "cache" and not view._live.live_view.awaits_site,
                "the client is disconnected",
            )
        link.cut()


async def test_copying_a_large_site_does_not_stall_the_node(network: SiteNetwork) -> None:
    b, link = await network.site("b"), await network.relay()
    for service in range(60):
        instances = (Instance(f"s{service}", f"i{n}", "127.0.0.1", 1) for n in range(1_000))
        await b.registry.write([Register(each, "", "passing", "") for each in instances])
    copy = (
        (await network.site("a", b=link.address)).registry.unfiltered.at_site("b").catalog.services
    )
    counts = {0}

    link.switch(b.native_address)
    while 60_000 not in counts:
        counts.add(copy.instance_count)
        await asyncio.sleep(0)

    assert len(counts) > 10


@pytest.mark.virtual_time
async def test_each_name_has_the_split_of_the_site_that_serves_it(network: SiteNetwork) -> None:
    a, b, _ = await network.pair()
    await b.features.routing.set_split("orders", {"far": 100})
    client = await network.client(a)
    watches = [client.watch(name) for name in ("orders", "orders.a", "orders.b")]
    for watch in watches:
        await anext(watch)

    def shares() -> list[list[str]]:
        rules = (watch._queue.live_view.rule for watch in watches)
        return [[] if rule is None else list(rule.shares) for rule in rules]

    await a.features.routing.set_split("orders", {"1": 100})
    await wait_until(lambda: shares() == [["1"], ["1"], ["far"]], "each site's split applies")
    await a.registry.deregister("orders", "near")
    await a.features.routing.set_split("orders", {"2": 100})
    await wait_until(
        lambda: shares() == [["far"], [], ["far"]], "the spill-over follows the remote split"
    )


@pytest.mark.virtual_time
async def test_drain_does_not_warn_if_the_calls_can_spill_over(network: SiteNetwork) -> None:
    a, _, _ = await network.pair()
    for service, warns in {"orders": False, "local": True}.items():
        await a.register(service, "near", host="127.0.0.2")

        drained = await a.features.overrides.drain((service, "near"), "", 0)

        assert bool(drained.warning) == warns
