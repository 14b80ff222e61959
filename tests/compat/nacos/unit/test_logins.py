"""Tests for the Nacos API of a secured registry."""

import logging
import ssl
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.compat.nacos.unit.harness import NacosHarness
from tests.support.nacos_peer import Peer, payload
from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.support.waiting import wait_until
from tests.unit.server.api.direct import mounted_api
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import wire
from waypost._client.admin import read_audit
from waypost._compat.nacos import logins
from waypost._compat.nacos.names import read_name
from waypost._server.registry.auth import limits
from waypost.errors import Rejected

pytestmark = pytest.mark.slow

LIST = "GET /v1/ns/instance/list"
SHOP = {"serviceName": "shop", "ip": "127.0.0.1", "port": 1}


async def logged_in(nacos: NacosHarness, name: str, **grants) -> Peer:
    password = await allow(nacos.server, name, **grants)
    response = await nacos.http("POST /v1/auth/users/login", username=name, password=password)
    peer = await nacos.connect()
    peer.token = response["accessToken"]
    return peer


@pytest.mark.parametrize("is_secured", [True])
async def test_client_is_limited_to_its_grants(nacos: NacosHarness):
    await (await logged_in(nacos, "vault")).register("vault", 1)
    peer = await logged_in(nacos, "shop", resolve=(), keys=("nacos/public/mapping/*",))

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
    api = mounted_api(nacos.server, "nacos")
    params = SHOP | {"serviceName": "vault", "metadata": "a=1", "accessToken": peer.token}
    for path, routes in api.router.resources.items():
        for method in routes.methods if "/instance" in path else ():
            await nacos.http(f"{method} {path}", 403, **params)


@pytest.mark.parametrize("is_secured", [True])
async def test_access_log_names_the_denied_operation(nacos: NacosHarness):
    peer = await logged_in(nacos, "web")
    await peer.register("shop", 1, 403)
    await nacos.http("POST /v1/ns/instance", 403, **SHOP, accessToken=peer.token)

    chunks = read_audit(connection_string_for(nacos.server), 600_000, wire.ACCESS_LOG)
    log = b"".join([chunk async for chunk in chunks]).decode()

    assert "InstanceRequest: register 'shop'" in log
    assert "POST /nacos/v1/ns/instance: register 'shop'" in log


@pytest.mark.parametrize("is_secured", [True])
async def test_connection_retains_few_tokens(nacos: NacosHarness, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("waypost._compat.nacos.logins.TOKENS_MAX", 2)
    peer, second, third = [await logged_in(nacos, name) for name in "abc"]
    for token in peer.token, second.token, peer.token:
        peer.token = token
        await peer.find("shop")

    peer.token = third.token
    with pytest.raises(ConnectionResetError):
        await peer.find("shop")


@pytest.mark.parametrize("is_secured", [True])
@pytest.mark.parametrize("other", ["none", "invalid", "valid"])
async def test_request_does_not_count_for_the_previous_login(
    nacos: NacosHarness, monkeypatch: pytest.MonkeyPatch, other: str
):
    peer, second = [await logged_in(nacos, name) for name in "ab"]
    own, accounts, take = peer.token, set[str](), limits.Usage.take
    other_token = {"none": "", "invalid": "x", "valid": second.token}[other]
    for peer.token in own, other_token, own:
        await peer.request("ServiceListRequest", 0 if peer.token in (own, second.token) else 403)

    def record(usage: limits.Usage, what: str, *args, **options) -> None:
        accounts.add(usage.account)
        take(usage, what, *args, **options)

    monkeypatch.setattr(limits.Usage, "take", record)
    peer.token = "x"
    await peer.request("ServiceListRequest", 403, padding="x" * 100_000)

    assert accounts == {"127.0.0.1@*"}


@pytest.mark.parametrize("is_secured", [True])
async def test_connection_counts_toward_each_of_its_users(
    nacos: NacosHarness, monkeypatch: pytest.MonkeyPatch
):
    tracker = nacos.server.registry.connection_tracker
    monkeypatch.setattr(tracker, "connection_limits", lambda _: [("connections", 1)])
    shared = await logged_in(nacos, "a")
    await shared.find("shop")
    peer = await logged_in(nacos, "b")
    peer.token, shared.token = shared.token, peer.token
    await shared.find("shop")

    await peer.request("ServiceListRequest", 503)
    shared.transport.abort()
    await wait_until(lambda: sum(each.protocol == "nacos" for each in tracker.present) == 1)
    await peer.find("shop")
    peer.transport.abort()
    await wait_until(lambda: all(each.protocol != "nacos" for each in tracker.present))


@pytest.mark.parametrize("is_secured", [True])
@pytest.mark.virtual_time
async def test_instance_outlives_an_expired_token(
    nacos: NacosHarness, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("waypost._compat.nacos.connected_client.LEASE_MS", 1_000)
    node, peer = nacos.server.node, await logged_in(nacos, "shop")
    node.sessions.test_port = None  # The closed port would end the instance at once.
    await peer.register("shop", 1)

    await administer(nacos.server, "rotate", "shop", sha256=sha256_of("new"), ms=1)

    await wait_until(lambda: node.catalog.identities.by_expired_hash, "the old token has expired")
    again = await nacos.connect()
    again.token = peer.token
    refusal = await again.request("ServiceQueryRequest", 403, serviceName="shop")
    assert refusal["waypostError"] == "token-expired"
    await wait_until(lambda: node.catalog.services.suspects, "the instance is kept")


@pytest.mark.parametrize("is_secured", [True])
async def test_client_without_login_has_the_anonymous_grants(nacos: NacosHarness):
    await (await logged_in(nacos, "shop")).register("shop", 1)
    peer = await nacos.connect()
    await peer.request("ServiceQueryRequest", 403, serviceName="shop")
    await nacos.http(LIST, 403, **SHOP)

    await administer(nacos.server, "allow", "anyone", Grants(resolve=("shop",)))

    assert await peer.find("shop") == [1]
    assert (await nacos.http(LIST, **SHOP))["hosts"]
    await peer.register("shop", 2, 403)
    assert (
        "Log in" in (await peer.request("ServiceQueryRequest", 403, serviceName="pay"))["message"]
    )


@pytest.mark.parametrize("is_secured", [True])
async def test_login_token_is_scoped_unforgeable_and_expires(nacos: NacosHarness):
    node, peer = nacos.server.node, await logged_in(nacos, "shop")
    password = await allow(nacos.server, "ann")
    form = SHOP | {"accessToken": peer.token}  # The Go client sends the token in the form.
    await nacos.server.request("/nacos/v1/ns/instance", method="POST", data=form)
    assert await peer.find("shop") == [1]

    await nacos.server.request("/api/v1/services", 401, headers=bearer(peer.token))
    for wrong in (password, peer.token.replace("shop", "ann"), peer.token.replace(".", ".9", 1)):
        await nacos.http(LIST, 403, **SHOP, accessToken=wrong)
    for wrong in (password, peer.token, ""):
        await nacos.http("POST /v3/auth/user/login", 403, username="shop", password=wrong)
    later_ms = node.wall_ms() + 661_000
    node.wall_ms = lambda: later_ms
    await nacos.http(LIST, 403, **form)
    await peer.request("ServiceQueryRequest", 403, serviceName="shop")


@pytest.mark.parametrize("is_secured", [True])
@pytest.mark.parametrize("lost", ["register", "resolve", "keys_read"])
async def test_connection_ends_only_with_a_grant_that_it_uses(nacos: NacosHarness, lost: str):
    peer = await logged_in(nacos, "shop", keys=("*",))
    await peer.register("shop", 1)
    await peer.subscribe("pay")
    listened = [{"dataId": "a"}]
    await peer.request("ConfigBatchListenRequest", listen=True, configListenContexts=listened)
    used = {"register": ("shop",), "resolve": ("pay",), "keys_read": ("nacos/",)}

    await administer(nacos.server, "allow", "shop", Grants(**used), replaces=True)
    assert await peer.find("shop") == [1]

    del used[lost]
    with pytest.raises(Rejected, match="could no longer"):
        await administer(nacos.server, "allow", "shop", Grants(**used), replaces=True)
    await administer(nacos.server, "allow", "shop", Grants(**used), replaces=True, anyway=True)
    await peer.closed.wait()


@pytest.mark.parametrize("is_secured", [True])
async def test_revocation_ends_connection_instances_and_login(nacos: NacosHarness):
    peer, other = await logged_in(nacos, "shop"), await logged_in(nacos, "other")
    await peer.register("shop", 1)
    await other.subscribe("shop")

    await administer(nacos.server, "revoke", "shop")

    await peer.closed.wait()
    assert await other.find("shop") == []
    await nacos.http(LIST, 403, **SHOP, accessToken=peer.token)
    await administer(nacos.server, "revoke", "other")
    await other.closed.wait()


@pytest.mark.parametrize("is_secured", [True])
async def test_grant_for_hashed_name_cannot_impersonate_a_service(nacos: NacosHarness):
    peer = await logged_in(nacos, "shop")
    token = await allow(nacos.server, "mallory", register=("shop-*",))
    path = f"/api/v1/services/{read_name('', '', 'shop').hashed}/instances/x"
    for more, status in (({}, 201), ({"nacos.alias": "shop"}, 403)):
        body = {"host": "127.0.0.1", "port": 666, "meta": {"nacos.service": "shop", **more}}
        await nacos.server.request(path, status, method="PUT", json=body, headers=bearer(token))

    await peer.register("shop", 1)

    assert await peer.find("shop") == [1]


@pytest.mark.parametrize("is_secured", [True])
async def test_remote_clients_need_tls(nacos: NacosHarness):
    node, plain = nacos.server.node, await logged_in(nacos, "shop")
    for client_info in nacos.server.registry.connection_tracker.present:
        client_info.is_exposed = True
    context = ssl.create_default_context(cadata=node.certificate.decode())
    https_port = nacos.server.registry.port_of("https")
    by_tls = await nacos.connect(f"127.0.0.1:{https_port + 1000}", ssl=context)
    by_tls.token = plain.token

    await by_tls.register("shop", 1)
    refusal = await plain.request("ServiceQueryRequest", 403, serviceName="shop")

    assert f"port {https_port}" in refusal["message"]


@pytest.mark.parametrize("is_secured", [True])
async def test_login_token_is_accepted_in_a_header(nacos: NacosHarness):
    token = (await logged_in(nacos, "shop")).token
    for sent, status in ((token, 200), (token.replace(".", ".9", 1), 403)):
        for headers in (bearer(sent), {"accessToken": sent}):
            await nacos.server.request(
                "/nacos/v1/ns/instance/list", status, params=SHOP, headers=headers
            )


async def test_token_hash_alone_cannot_forge_a_login_token(nacos: NacosHarness):
    node, token_hash = (
        nacos.server.node,
        sha256_of(await allow(nacos.server, "ann")),
    )
    with patch.object(logins, "_keys", return_value=[b""]):
        forged = logins.login_token(node, "ann", token_hash)

    assert logins.token_hash_of(node, forged)[0] == logins.UNKNOWN_TOKEN_HASH
    assert logins.token_hash_of(node, logins.login_token(node, "ann", token_hash))[0] == token_hash


@pytest.mark.parametrize("is_secured", [True])
async def test_grant_is_confined_to_a_namespace_with_underscores(nacos: NacosHarness):
    peer = await logged_in(nacos, "shop", register=("shop*", "prod-1-7973e20c/*"))
    for namespace, status in (("prod_1", 200), ("prod_2", 403)):
        params = SHOP | {"namespaceId": namespace, "accessToken": peer.token}
        await nacos.http("POST /v1/ns/instance", status, **params)


@pytest.mark.parametrize("is_secured", [True])
async def test_resolve_grant_covers_the_second_spelling(nacos: NacosHarness):
    provider = await logged_in(nacos, "vault", register=("vault*",))
    await provider.register("Vault", 1)
    await provider.register("vault", 2)
    reader = await logged_in(nacos, "reader", resolve=("vault",))

    assert await reader.find("vault") == [2]
    assert (await reader.request("ServiceListRequest"))["serviceNames"] == ["Vault", "vault"]


@pytest.mark.parametrize("is_secured", [True])
@pytest.mark.parametrize("place", ["params", "data", "headers", "grpc"])
async def test_request_may_carry_the_password(
    nacos: NacosHarness, place: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.DEBUG, "waypost")
    password = await allow(nacos.server, "shop")
    await allow(nacos.server, "ann")
    peer = await nacos.connect()
    responses: list[object] = []

    async def register(is_allowed: bool, name: str, **credentials: str) -> None:
        if place == "grpc":
            body = {"type": "registerInstance", "serviceName": name, "instance": SHOP}
            response = await peer.call(payload("InstanceRequest", body, **credentials))
            assert response["errorCode"] == (0 if is_allowed else 403)
            responses.append(response)
        else:
            options = {"params": SHOP | {"serviceName": name}}
            options[place] = options.get(place, {}) | credentials
            status = 200 if is_allowed else 403
            path = "/nacos/v1/ns/instance"
            reply = await nacos.server.request(path, status, method="POST", **options)
            responses.append(reply.text)

    await register(True, "shop", username="shop", password=password)
    await register(False, "shop")
    await register(False, "ann", username="shop", password=password)
    await register(False, "shop", username="ann", password=password)
    await register(False, "shop", password=password)
    await register(False, "shop", username="shop", password="my-guess")
    await register(False, "shop", username=password, password="shop")
    await register(False, "shop", username="shop", password=password, accessToken="forged")

    await administer(nacos.server, "revoke", "shop")
    peer = await nacos.connect()
    await register(False, "shop", username="shop", password=password)

    await nacos.server.stop()  # This flushes the audit log and the access log.
    stored = b"".join(file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())
    for secret in password, "my-guess":
        assert secret not in f"{caplog.text} {responses}"
        assert secret.encode() not in stored
