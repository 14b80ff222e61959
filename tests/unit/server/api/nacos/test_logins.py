"""Tests for the Nacos API of a secured registry."""

import ssl
from unittest.mock import patch

import pytest

from tests.support.nacos_peer import Peer
from tests.support.secured import administer, allow, bearer
from tests.unit.server.api.nacos.world import World
from waypost._protocol.identities import Grants, sha256_of
from waypost._server.api.nacos import logins
from waypost._server.interop.nacos.names import read_name
from waypost._server.listeners import HttpListener

LIST = "GET /v1/ns/instance/list"
SHOP = {"serviceName": "shop", "ip": "127.0.0.1", "port": 1}


async def logged_in(world: World, name: str, **grants) -> Peer:
    password = await allow(world.server.server, name, **grants)
    response = await world.http("POST /v1/auth/users/login", username=name, password=password)
    peer = await world.connect()
    peer.token = response["accessToken"]
    return peer


@pytest.mark.parametrize("is_secured", [True])
async def test_a_client_does_what_its_grants_allow_and_no_more(world: World):
    await (await logged_in(world, "vault")).register("vault", 1)
    peer = await logged_in(world, "shop", resolve=(), keys=("nacos/public/mapping/*",))

    await peer.register("shop", 1)
    await peer.request("ConfigPublishRequest", group="mapping", dataId="a", content="x")

    assert (await peer.request("ServiceListRequest"))["serviceNames"] == ["shop"]
    await peer.register("vault", 1, 403)
    foreign = {"serviceName": "vault", "dataId": "a", "content": "x", "type": "deregisterInstance"}
    foreign |= {"instance": SHOP, "instances": [SHOP], "configListenContexts": [{"dataId": "a"}]}
    for kind in ("Instance", "BatchInstance", "ServiceQuery", "SubscribeService"):
        await peer.request(f"{kind}Request", 403, **foreign)
    for kind in ("Query", "Publish", "Remove", "BatchListen"):
        await peer.request(f"Config{kind}Request", 403, **foreign)
    api = world.server.server.listener(HttpListener).server.dispatcher._mounted["nacos"]
    params = SHOP | {"serviceName": "vault", "metadata": "a=1", "accessToken": peer.token}
    for path, routes in api.router.resources.items():
        for method in routes.methods if "/instance" in path else ():
            await world.http(f"{method} {path}", 403, **params)


@pytest.mark.parametrize("is_secured", [True])
async def test_without_a_login_a_client_sees_what_anyone_may(world: World):
    await (await logged_in(world, "shop")).register("shop", 1)
    peer = await world.connect()
    await peer.request("ServiceQueryRequest", 403, serviceName="shop")
    await world.http(LIST, 403, **SHOP)

    await administer(world.server.server, "allow", "anyone", Grants(resolve=("shop",)))

    assert await peer.find("shop") == [1]
    assert (await world.http(LIST, **SHOP))["hosts"]
    await peer.register("shop", 2, 403)
    assert (
        "Log in" in (await peer.request("ServiceQueryRequest", 403, serviceName="pay"))["message"]
    )


@pytest.mark.parametrize("is_secured", [True])
async def test_a_login_token_works_only_here_only_as_it_is_and_not_for_long(world: World):
    node, peer = world.server.server.node, await logged_in(world, "shop")
    password = await allow(world.server.server, "ann")
    form = SHOP | {"accessToken": peer.token}  # that is where Go's client puts it
    await world.server.request("/nacos/v1/ns/instance", method="POST", data=form)
    assert await peer.find("shop") == [1]

    await world.server.request("/v1/catalog/services", 403, headers=bearer(peer.token))
    for wrong in (password, peer.token.replace("shop", "ann"), peer.token.replace(".", ".9", 1)):
        await world.http(LIST, 403, **SHOP, accessToken=wrong)
    for wrong in (password, peer.token, ""):
        await world.http("POST /v3/auth/user/login", 403, username="shop", password=wrong)
    later_ms = node.wall_ms() + 661_000
    node.wall_ms = lambda: later_ms
    await world.http(LIST, 403, **form)
    await peer.request("ServiceQueryRequest", 403, serviceName="shop")


@pytest.mark.parametrize("is_secured", [True])
async def test_a_revocation_ends_the_connection_the_instances_and_the_login(world: World):
    peer, other = await logged_in(world, "shop"), await logged_in(world, "other")
    await peer.register("shop", 1)
    await other.subscribe("shop")

    await administer(world.server.server, "revoke", "shop")

    await peer.closed.wait()
    assert await other.find("shop") == []
    await world.http(LIST, 403, **SHOP, accessToken=peer.token)
    await administer(world.server.server, "revoke", "other")
    await other.closed.wait()


@pytest.mark.parametrize("is_secured", [True])
async def test_a_grant_for_the_hashed_name_is_not_enough_to_answer_for_a_service(world: World):
    peer = await logged_in(world, "shop")
    token = await allow(world.server.server, "mallory", register=("shop-*",))
    path = f"/api/v1/services/{read_name('', '', 'shop').hashed}/instances/x"
    for more, status in (({}, 201), ({"nacos.alias": "shop"}, 403)):
        body = {"host": "127.0.0.1", "port": 666, "meta": {"nacos.service": "shop", **more}}
        await world.server.request(path, status, method="PUT", json=body, headers=bearer(token))

    await peer.register("shop", 1)

    assert await peer.find("shop") == [1]


@pytest.mark.parametrize("is_secured", [True])
async def test_other_machines_are_served_by_tls_alone(world: World):
    node, plain = world.server.server.node, await logged_in(world, "shop")
    for client_info in node.connection_tracker.present:
        client_info.is_exposed = True
    context = ssl.create_default_context(cadata=node.certificate.decode())
    https_port = world.server.registry.port_of("https")
    by_tls = await world.connect(f"127.0.0.1:{https_port + 1000}", ssl=context)
    by_tls.token = plain.token

    await by_tls.register("shop", 1)
    refusal = await plain.request("ServiceQueryRequest", 403, serviceName="shop")

    assert f"port {https_port}" in refusal["message"]


@pytest.mark.parametrize("is_secured", [True])
async def test_a_login_token_may_stand_in_a_header(world: World):
    token = (await logged_in(world, "shop")).token
    for sent, status in ((token, 200), (token.replace(".", ".9", 1), 403)):
        for headers in (bearer(sent), {"accessToken": sent}):
            await world.server.request(
                "/nacos/v1/ns/instance/list", status, params=SHOP, headers=headers
            )


async def test_a_hash_from_a_backup_makes_no_login_token_even_without_a_secret(world: World):
    node, token_hash = (
        world.server.server.node,
        sha256_of(await allow(world.server.server, "ann")),
    )
    with patch.object(logins, "_keys", return_value=[b""]):
        forged = logins.login_token(node, "ann", token_hash)

    assert logins.token_hash_of(node, forged)[0] == logins.UNKNOWN_TOKEN_HASH
    assert logins.token_hash_of(node, logins.login_token(node, "ann", token_hash))[0] == token_hash


@pytest.mark.parametrize("is_secured", [True])
async def test_a_grant_stays_within_its_namespace_even_if_that_is_no_dns_label(world: World):
    peer = await logged_in(world, "shop", register=("shop*", "prod-1-*"))
    for namespace, status in (("prod_1", 200), ("prod_2", 403)):
        params = SHOP | {"namespaceId": namespace, "accessToken": peer.token}
        await world.http("POST /v1/ns/instance", status, **params)


@pytest.mark.parametrize("is_secured", [True])
async def test_a_grant_to_resolve_a_name_covers_its_second_spelling(world: World):
    provider = await logged_in(world, "vault", register=("vault*",))
    await provider.register("Vault", 1)
    await provider.register("vault", 2)
    reader = await logged_in(world, "reader", resolve=("vault",))

    assert await reader.find("vault") == [2]
    assert (await reader.request("ServiceListRequest"))["serviceNames"] == ["Vault", "vault"]
