"""Tests for authentication through proxies, the Unix socket, the console and certificates."""

import asyncio
import json
import os
import socket
import threading
from typing import Any

import httpx2
import pytest
lazy import consul

from tests.support.nodes import LocalServer
from tests.support.secured import (
    administer,
    allow,
    bearer,
    connected,
    connection_string_for,
)
from waypost._base.net.operator_socket import SOCKET_FILE
from waypost._base.protocol.access.certificates import generate_key, signing_request
from waypost._base.protocol.access.identities import Grants, sha256_of
from waypost._base.protocol.native import wire
from waypost._cli.ui import KEY_HEADER, PageServer, RegistryHttp
from waypost._client.admin import read_audit, read_certificate
from waypost._server.pki.operator_token import operator_token
from waypost._server.registry.auth.principals import OperatorPrincipal, using_principal
from waypost.errors import Invalid, Rejected

pytestmark = pytest.mark.slow

SERVICES = "/api/v1/services/orders"


async def register_orders(server: LocalServer) -> None:
    with using_principal(OperatorPrincipal(server.node.writes)):
        await server.register("orders", "1", host="127.0.0.1")


async def put_key(server: LocalServer, key: str, status: int = 200, **options: Any) -> None:
    body = {"key": key, "value": "", "revision": 0}
    await server.request("/api/v1/keys", status, method="POST", json=body, **options)


async def audit_log(server: LocalServer, kind: int = wire.AUDIT) -> list[dict[str, object]]:
    chunks = [chunk async for chunk in read_audit(connection_string_for(server), 600_000, kind)]
    return [json.loads(line) for line in b"".join(chunks).splitlines()]


async def test_request_through_a_local_proxy_is_not_local(server: LocalServer) -> None:
    await register_orders(server)
    await server.request(SERVICES, 401)
    await administer(server, "allow", "local", Grants(resolve=("*",)))

    await server.request(SERVICES)
    await server.request(SERVICES, 401, headers={"X-Forwarded-For": "127.0.0.1"})
    await server.request(SERVICES, 401, headers={"Host": "evil.example"})
    await server.request(
        SERVICES, headers={"Host": "any.example", **bearer(await allow(server, "pay"))}
    )
    assert "local may resolve *" in server.registry.status().without_token


async def test_status_says_nothing_about_hidden_grants(server: LocalServer) -> None:
    await administer(server, "allow", "dns", Grants(resolve=("red/db", "blue/db", "blue/web")))
    await administer(server, "allow", "local", Grants(resolve=("blue/db",)))
    token = await allow(server, "v", register=(), resolve=(), viewer=True, namespace="red")

    response = await server.request("/api/v1/status", headers=bearer(token))

    assert response.json()["without_token"] == ["dns may resolve red/db"]


@pytest.mark.parametrize("server_options", [{"proxy_from": ["127.0.0.1"]}])
async def test_trusted_proxy_supplies_client_address_and_scheme(server: LocalServer) -> None:
    pay = bearer(await allow(server, "pay", keys=("*",))) | {"X-Forwarded-For": "1.1.1.1, 10.0.0.7"}

    await put_key(server, "a", headers={**pay, "X-Forwarded-Proto": "https"})
    await put_key(server, "b", 403, headers={**pay, "X-Forwarded-Proto": "http"})

    assert [line["address"] for line in await audit_log(server) if line["by"] == "pay"] == [
        "10.0.0.7"
    ]
    assert "sent in plaintext by 10.0.0.7" in server.registry.status().problems[0].message


@pytest.mark.needs("consul")
@pytest.mark.parametrize("server_options", [{"check_scripts": True}])
@pytest.mark.usefixtures("operator_socket_access")
async def test_script_check_is_accepted_only_on_the_unix_socket(server: LocalServer) -> None:
    path, check = "/v1/agent/check/register", {"Name": "s", "Args": ["true"], "Interval": "1h"}
    admin = bearer(await allow(server, "ann", admin=True))
    assert (await server.client.put(path, json=check, headers=admin)).is_error
    assert not server.node.catalog.checks.count

    by_socket = httpx2.AsyncHTTPTransport(
        uds=f"{server.registry.status().data_dir}/{SOCKET_FILE}", verify=False
    )
    async with httpx2.AsyncClient(transport=by_socket, base_url="http://localhost") as client:
        assert (await client.put(path, json=check)).is_success

    assert ("socket", f"uid {os.geteuid()}") in [
        (e["protocol"], e["address"]) for e in await audit_log(server)
    ]


async def test_operator_token_needs_the_cluster_secret(server: LocalServer) -> None:
    await register_orders(server)
    real = operator_token(server.node.operator_keys[0], 1_000)

    await server.request(SERVICES, headers=bearer(real))
    await server.request(SERVICES, 401, headers=bearer("0" * 8 + real[8:]))
    await server.request(SERVICES, 401, headers=bearer(operator_token(b"", 1_000)))


async def test_request_does_not_inherit_the_previous_token(server: LocalServer) -> None:
    await administer(server, "open")
    admin = bearer(await allow(server, "ann", admin=True))

    await put_key(server, "by-admin", headers=admin)
    await put_key(server, "anonymous")

    assert "by-admin" in str(await audit_log(server))
    assert "anonymous" not in str(await audit_log(server))


async def test_enforcement_closes_anonymous_connections(server: LocalServer) -> None:
    await administer(server, "open")
    await administer(server, "allow", "anyone", Grants(resolve=("web",)))
    async with connected(server, "") as unauthenticated:
        await administer(server, "enforce", anyway=True)

        assert "Reconnect with a token" in (await unauthenticated.fault(0)).message


@pytest.mark.needs("consul")
async def test_revocation_removes_instances_and_locks(server: LocalServer) -> None:
    pay = bearer(await allow(server, "pay", keys=("pay/",)))
    await server.request(
        "/v1/agent/service/register", method="PUT", headers=pay, json={"Name": "pay"}
    )
    session = (await server.request("/v1/session/create", method="PUT", headers=pay)).json()["ID"]
    await server.request(f"/v1/kv/pay/lock?acquire={session}", method="PUT", headers=pay)
    catalog = server.node.catalog
    assert catalog.keys.held_by(f"/{session}")

    assert (await administer(server, "revoke", "pay")).outcome == 1

    assert catalog.service("pay") is None
    assert not catalog.keys.held_by(f"/{session}")


async def test_watch_shows_the_author_only_to_operators(server: LocalServer) -> None:
    async with (
        connected(server, await allow(server, "orders")) as orders,
        connected(server, await allow(server, "pay")) as pay,
        connected(server, await allow(server, "ops", operate=("orders",))) as ops,
    ):
        before = server.node.revision
        for watcher in (pay, ops):
            watcher.send_frame(wire.WATCH, 7, wire.Watch("orders"))
            await watcher.receive(wire.SNAPSHOT, 7)
        await orders.register("orders", "o-1")

        for watcher, by in ((pay, ""), (ops, "orders")):
            watcher.send_frame(wire.WATCH, 8, wire.Watch("orders", before))
            for watch_id in (7, 8):
                (change,) = wire.decode_changes(
                    await watcher.receive(wire.CHANGES, watch_id)
                ).changes
                assert change.by == by


@pytest.mark.needs("consul")
async def test_access_log_has_logins_refusals_and_key_reads(server: LocalServer) -> None:
    token = await allow(server, "pay", keys_read=("pay/",))
    await server.request("/v1/kv/pay/a", 404, headers=bearer(token))
    await server.request("/v1/kv/pay/a", 403, method="PUT", headers=bearer(token))
    await server.request("/v1/catalog/service/orders", 403, headers=bearer(token[::-1]))

    entries = {(e["by"], e["what"]): e["about"] for e in await audit_log(server, wire.ACCESS_LOG)}

    assert entries["pay", "log-in"] == []
    assert entries["pay", "read-key"] == ["/pay/a"]
    assert entries["pay", "denied"] == ["PUT /v1/kv/pay/a: write the key 'pay/a'"]
    assert entries["anyone", "refused"] == ["127.0.0.1: unauthenticated"]


@pytest.mark.needs("consul")
async def test_read_of_keys_outside_the_grants_is_logged_as_denied(server: LocalServer) -> None:
    pay = bearer(await allow(server, "pay", keys_read=("config/pay/*",)))
    await server.request("/v1/kv/secret/?recurse", 404, headers=pay)
    await server.request("/v1/kv/config/orders/?keys", 404, headers=pay)
    await server.request("/api/v1/keys?prefix=other/", headers=pay)
    await server.request("/v1/kv/secret/a", 403, headers=pay)
    for prefix in "config/", "config/pay/db/":
        await server.request(f"/v1/kv/{prefix}?recurse", 404, headers=pay)

    entries = {(e["by"], e["what"]): e["about"] for e in await audit_log(server, wire.ACCESS_LOG)}

    assert entries["pay", "read-key"] == ["/config/", "/config/pay/db/"]
    assert entries["pay", "denied"] == [
        "read the keys under 'secret/'",
        "read the keys under 'config/orders/'",
        "read the keys under 'other/'",
        "GET /v1/kv/secret/a: read the key 'secret/a'",
    ]


async def test_expiring_token_is_reported_to_client_and_operators(server: LocalServer) -> None:
    await administer(server, "allow", "ci", Grants(), sha256_of("its token"), 48 * 3_600_000)
    pay = bearer(await allow(server, "pay"))

    async with connected(server) as peer:
        assert round((await peer.hello(token="its token")).token_left_ms / 3_600_000) == 48
    assert "'ci' expires in 48 h" in server.registry.status().problems[0].message
    assert "'ci'" not in (await server.request("/api/v1/status", headers=pay)).text
    assert "waypost_tokens_ending 1" in (await server.request("/metrics", headers=pay)).text


async def test_certificate_is_signed_only_for_the_own_token(server: LocalServer) -> None:
    pay, orders = await allow(server, "pay"), await allow(server, "orders")
    request = signing_request(generate_key(), sha256_of(orders))

    assert b"BEGIN CERTIFICATE" in await read_certificate(
        connection_string_for(server, orders), request
    )
    with pytest.raises(Invalid):
        await read_certificate(connection_string_for(server, pay), request)
    with pytest.raises(Rejected):
        await read_certificate(connection_string_for(server), request)


@pytest.mark.parametrize("server_options", [{"https_port": 0}])
async def test_ui_proxy_serves_data_only_with_its_one_time_key(
    server: LocalServer, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("waypost._cli.ui._LINK_PAUSE_S", 3600)
    token = await allow(server, "orders")
    async with connected(server, token) as peer:
        await peer.register("orders", "o-1")
    page = PageServer(
        0, await asyncio.to_thread(RegistryHttp, connection_string_for(server, token))
    )
    threading.Thread(target=page.serve_forever, args=[0.01]).start()
    url, _mark, code = page.link.partition("#code=")
    try:
        async with httpx2.AsyncClient(base_url=url, verify=False) as browser:
            assert "<script" in (await browser.get("/")).text
            assert (await browser.get("/console/main.js")).status_code == 200
            assert (await browser.post("/api/v1/keys")).status_code == 401
            key = {
                KEY_HEADER: (await browser.get("/key", headers={KEY_HEADER: code})).json()["key"]
            }
            assert "orders" in (await browser.get("/api/v1/services", headers=key)).text

            assert (await browser.get("/key", headers={KEY_HEADER: code})).status_code == 401
            assert (await browser.get("/api/v1/services")).status_code == 401
            assert (await browser.get("/", headers={"Host": "evil.example"})).status_code == 403
            assert not browser.cookies

            # Only the terminal gets a new link. Other websites cannot ask, and nobody can flood it.
            assert (await browser.post("/link")).status_code == 401
            to_log = await browser.post("/link", headers={KEY_HEADER: "open"})
            assert to_log.status_code == 409
            assert "Run 'waypost ui' again" in to_log.json()["detail"]
            assert capsys.readouterr().out == ""
            monkeypatch.setattr("sys.stdout.isatty", lambda: True)
            for _ in range(3):
                assert (await browser.post("/link", headers={KEY_HEADER: "open"})).json() == {}
            assert capsys.readouterr().out.count(page.link) == 1
    finally:
        page.shutdown()
        page.server_close()


@pytest.mark.slow
@pytest.mark.parametrize("server_options", [{"https_port": 0}])
async def test_ui_proxy_keeps_its_connection_and_replaces_a_lost_one(server: LocalServer) -> None:
    token = await allow(server, "orders")
    registry = await asyncio.to_thread(RegistryHttp, connection_string_for(server, token))

    def read() -> None:
        with registry.request("GET", "/api/v1/services", None, {}) as response:
            assert response.status == 200
            with socket.fromfd(response.fileno(), socket.AF_INET, socket.SOCK_STREAM) as used:
                response.read()
                ports.append(used.getsockname()[1])
                if len(ports) == 2:
                    used.shutdown(socket.SHUT_RDWR)

    ports: list[int] = []
    try:
        for _ in range(3):
            await asyncio.to_thread(read)
    finally:
        registry.close()
    assert ports[0] == ports[1] != ports[2]


async def test_connection_follows_token_and_identity_changes(
    server: LocalServer,
) -> None:
    web, db = await allow(server, "web"), await allow(server, "db")

    async def register(token: str, status: int) -> None:
        body = {"host": "127.0.0.1", "port": 9}
        path = "/api/v1/services/web/instances/a"
        await server.request(
            path, status, method="PUT", json=body, headers=bearer(token) if token else {}
        )

    await register(web, 201)
    await register(db, 403)
    await register(web, 200)
    await register("", 401)
    await register(web, 200)
    await administer(server, "revoke", "web")
    await register(web, 401)


@pytest.mark.needs("consul")
async def test_refusal_of_a_session_explains_its_placeholder(server: LocalServer) -> None:
    pay = bearer(await allow(server, "pay"))
    response = await server.request(
        "/v1/session/create", 403, method="PUT", headers=pay, json={"TTL": "60s"}
    )

    assert "Replace PREFIX with" in response.text
    assert "spelling" not in response.text


@pytest.mark.needs("eureka")
async def test_access_log_names_the_operation_that_eureka_denied(server: LocalServer) -> None:
    pay = bearer(await allow(server, "pay"))
    instance = {"app": "ORDERS", "hostName": "o1", "ipAddr": "127.0.0.1", "port": {"$": 1}}
    body = {"instance": instance | {"dataCenterInfo": {"name": "MyOwn"}}}
    await server.request("/eureka/apps/ORDERS", 403, method="POST", headers=pay, json=body)

    entries = {(e["by"], e["what"]): e["about"] for e in await audit_log(server, wire.ACCESS_LOG)}

    assert entries["pay", "denied"] == ["POST /eureka/apps/ORDERS: register 'orders'"]


@pytest.mark.needs("consul")
async def test_py_consul_sends_a_transaction_with_the_documented_header(
    server: LocalServer,
) -> None:
    write = [{"KV": {"Verb": "set", "Key": "pay/a", "Value": "MQ=="}}]
    token = await allow(server, "pay", keys=("pay/",))
    with consul.Consul(*server.host_and_port("http"), token=token) as client:
        with pytest.raises(consul.ACLPermissionDenied):
            await asyncio.to_thread(client.txn.put, write)

        client.http.session.headers["X-Consul-Token"] = client.token

        assert (await asyncio.to_thread(client.txn.put, write))["Results"]
