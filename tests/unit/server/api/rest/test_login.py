"""Tests for the console's sessions and the viewer grant, without a browser."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.extensions import marks_for
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer, allow, bearer, connection_string_for
from tests.unit.server.api.rest.console_login import CONSOLE, SESSION, attempt, log_in
from waypost._base.protocol.access.credentials import SECRET_BYTES
from waypost._base.protocol.access.identities import sha256_of, token_of
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.commands import PutKey
from waypost._client.admin import read_audit, request_access, request_cluster
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.identities import LOGOUTS_MAX, IdentityTable
from waypost._server.features.access import console_logins as logins
from waypost.errors import Denied

pytestmark = pytest.mark.slow

REMOTE = {"X-Forwarded-For": "192.0.2.7"}
INSTANCE_PATH = "/api/v1/services/orders/instances/o-1"
INSTANCE = {"host": "127.0.0.2", "port": 1, "ttl": 0}


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    config = secured_config(tmp_path)
    async with running_server(config, proxy_from=("127.0.0.1",)) as server:
        yield server


async def lines(server: LocalServer, token: str, kind: int) -> str:
    chunks = read_audit(connection_string_for(server, token), 60_000, kind)
    return b"".join([chunk async for chunk in chunks]).decode()


async def test_cookie_is_valid_only_for_console_requests(server: LocalServer) -> None:
    token = await allow(server, "ann", admin=True)
    session = await log_in(server, connection_string_for(server, token))
    await server.request(INSTANCE_PATH, 201, method="PUT", json=INSTANCE, headers=bearer(token))
    await server.request("/api/v1/services/orders", headers=session)
    await server.request("/api/v1/audit", headers=session | {"Authorization": "Basic YTpi"})
    await server.request(f"{INSTANCE_PATH}/drain", method="DELETE", headers=session)

    for path in ("/api/v1/snapshot", "/api/v1/watch", "/metrics", "/prometheus/sd"):
        assert (await server.client.get(path, headers=session)).status_code in (401, 403), path
    for path in (f"{INSTANCE_PATH}/renew", f"{INSTANCE_PATH}/health", "/api/v1/batch"):
        await server.request(path, 401, method="POST", headers=session)
    await server.request(INSTANCE_PATH, 401, method="PUT", json=INSTANCE, headers=session)
    await server.request(f"{INSTANCE_PATH}/override", 401, method="PUT", json={}, headers=session)
    await server.request("/api/v1/audit", 401, headers={"Cookie": session["Cookie"]})
    await server.request("/api/v1/audit", 401, headers=CONSOLE)
    value = session["Cookie"].split("; ")[1].partition("=")[2]
    await server.request("/api/v1/audit", 401, headers=bearer(value))
    await attempt(server, value, 401, CONSOLE)
    for foreign in ({"Sec-Fetch-Site": "same-site"}, {"Origin": "http://127.0.0.1:1"}):
        await server.request("/api/v1/audit", 403, headers=session | foreign)
        assert not await attempt(server, token, 403, CONSOLE | foreign)
    assert not await attempt(server, token, 401, {})


@pytest.mark.parametrize(
    "path",
    [
        pytest.param(each, marks=marks_for(each))
        for each in ("/v1/catalog/nodes", "/eureka/apps", "/nacos/v1/ns/service/list")
    ],
)
async def test_cookie_is_not_valid_for_other_apis(server: LocalServer, path: str) -> None:
    session = await log_in(server, await allow(server, "ann", admin=True))

    assert (await server.client.get(path, headers=session)).status_code in (401, 403)


@pytest.mark.parametrize("disguise", [b"a=1,", b"a=1, ", b"\xa0", b"\x85"])
async def test_cookie_of_another_subdomain_cannot_pose_as_the_session(
    server: LocalServer, disguise: bytes
) -> None:
    cookie = await attempt(server, await allow(server, "eve", viewer=True), 200, CONSOLE)

    headers = {b"X-Waypost-Console": b"1", b"Cookie": b"b=2; " + disguise + cookie.encode()}

    await server.request("/api/v1/audit", 401, headers=headers)
    await server.request("/api/v1/audit", headers=[*headers.items(), (b"Cookie", cookie.encode())])


async def test_cookie_needs_the_page_key_of_its_login(server: LocalServer) -> None:
    page = {"X-Waypost-Console": "4711"}
    token = await allow(server, "ann", admin=True)
    cookie = await attempt(server, token, 200, page)

    for other in (b"1", b"proxy", b"47110", b"", b"\xff"):
        headers = {b"X-Waypost-Console": other, b"Cookie": cookie.encode()}
        await server.request("/api/v1/audit", 401, headers=headers)
    other_name = (await attempt(server, token, 200, CONSOLE)).partition("=")[0]
    renamed = f"{other_name}={cookie.partition('=')[2]}"
    await server.request("/api/v1/audit", 401, headers=CONSOLE | {"Cookie": renamed})
    await server.request("/api/v1/audit", headers=page | {"Cookie": cookie})


async def test_session_ends_on_expiry_logout_or_rotation(
    server: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = server.node
    token = await allow(server, "vic", viewer=True)
    await allow(server, "ann", admin=True)
    first, second = await log_in(server, token), await log_in(server, token)
    for old, new in (("=vic.", "=ann."), ("=vic.", "=vic.9")):
        forged = first | {"Cookie": first["Cookie"].replace(old, new)}
        await server.request("/api/v1/audit", 401, headers=forged)

    await server.request(SESSION, method="DELETE", headers=first)
    await server.request("/api/v1/audit", 401, headers=first)
    await server.request("/api/v1/audit", headers=second)
    assert load(dump(node.catalog)).identities.logouts == node.catalog.identities.logouts != {}

    ends_ms = (await server.request(SESSION, headers=second)).json()["ends_ms"]
    assert ends_ms - node.wall_ms() == pytest.approx(logins.SESSION_S * 1000, abs=60_000)
    with monkeypatch.context() as patch:
        patch.setattr(node, "wall_ms", lambda: ends_ms)
        await server.request("/api/v1/audit", 401, headers=second)
    await server.request("/api/v1/audit", headers=second)
    await administer(server, "rotate", "vic", sha256=sha256_of("newer"), anyway=True)
    await server.request("/api/v1/audit", 401, headers=second)


def test_logouts_are_bounded_without_reviving_a_session() -> None:
    table, sessions = IdentityTable(), [(1_000 + n, 7) for n in range(3 * LOGOUTS_MAX)]
    for session in sessions:
        table.log_out("ann", session, 0)
    assert len(table.logouts["ann"]) == LOGOUTS_MAX
    assert all(table.is_logged_out("ann", session) for session in sessions)
    assert not table.is_logged_out("ann", (sessions[-1][0], 6))
    assert not table.is_logged_out("bob", sessions[0])
    table.log_out("bob", (10**9 + 1, 7), 10**9)
    assert [*table.logouts] == ["bob"]


async def test_login_needs_https_and_is_logged(server: LocalServer) -> None:
    token = await allow(server, "vic", viewer=True)
    session = await log_in(server, token)
    assert "<script" in (await server.request("/", headers=REMOTE)).text
    state = (await server.request(SESSION, headers=session | REMOTE)).json()
    assert (state["name"], "requires HTTPS" in state["login_refusal"]) == ("", True)
    await server.request("/api/v1/audit", 403, headers=session | REMOTE)
    assert not await attempt(server, token, 403, CONSOLE | REMOTE)
    plain = {"Origin": "http://registry.test", "Host": "registry.test"}
    assert not await attempt(server, token, 409, CONSOLE | plain)
    assert await attempt(server, token, 200, CONSOLE | REMOTE | {"X-Forwarded-Proto": "https"})
    assert not await attempt(server, "@/etc/passwd", 401, CONSOLE)

    seen = await lines(server, token, wire.ACCESS_LOG)
    assert '"what":"console-log-in","count":2' in seen or seen.count('"console-log-in"') == 2
    assert "console-log-in-failed" in seen
    assert "192.0.2.7: denied" in seen
    assert token not in seen


async def test_login_accepts_every_form_of_the_variable(server: LocalServer) -> None:
    token = await allow(server, "vic", viewer=True)
    forms = (
        " {}\r\n",
        "WAYPOST={}\n",
        "export WAYPOST={}",
        "$ export WAYPOST='{}';\n",
        '  export WAYPOST="{}"  ',
        "$env:WAYPOST = '{}'\r\n",
        "Second terminal:  export WAYPOST='{}'",
    )
    for value in (token, connection_string_for(server, token), f"waypost://{token}@a:1,b:1/qa"):
        for form in forms:
            assert await attempt(server, form.format(value), 200, CONSOLE), form


async def test_login_says_why_a_text_has_no_token(server: LocalServer, tmp_path: Path) -> None:
    file = tmp_path / "vic.token"
    file.write_text(connection_string_for(server, await allow(server, "vic", viewer=True)))
    unknown = token_of(bytes(SECRET_BYTES))
    for text, reason in {
        f"export WAYPOST=@{file}": "Paste the contents of that file",
        f"$env:WAYPOST = '@{file}'": "Paste the contents of that file",
        "export WAYPOST='jwt:/run/jwt@127.0.0.1:8300'": "JWT file",
        "export WAYPOST=127.0.0.1:8300": "an address, but no token",
        "export WAYPOST=": "has no token",
        "waypost allow vic --viewer": "neither a token nor a connection string",
        unknown[:-3]: "incomplete",
        unknown: "unknown",
    }.items():
        options = {"json": {"token": text}, "headers": CONSOLE}
        response = await server.request(SESSION, 401, method="POST", **options)
        assert reason in response.text, text
        assert text not in response.text


async def test_browser_gets_a_page_instead_of_a_problem_document(server: LocalServer) -> None:
    browser = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
    page = await server.request("/api/v1/services", 401, headers=browser)
    assert '<a href="../../">' in page.text
    page = await server.request("/metrics", 403, headers=browser | REMOTE)
    assert page.headers["content-type"].startswith("text/html")
    java = {"Accept": "text/html, image/gif, image/jpeg, */*; q=0.2"}
    assert (await server.request("/api/v1/services", 401, headers=java)).json()["status"] == 401


async def test_viewer_cannot_write_or_read_keys_and_backups(
    server: LocalServer,
) -> None:
    admin = bearer(await allow(server, "ann", admin=True))
    token = await allow(server, "vic", viewer=True, register=(), resolve=())
    key = {"key": "db", "value": "hunter2", "revision": 0}
    await server.request(INSTANCE_PATH, 201, method="PUT", json=INSTANCE, headers=admin)
    await server.request("/api/v1/keys", method="POST", json=key, headers=admin)
    session, address = await log_in(server, token), connection_string_for(server, token)

    for path in ("consensus", "graph", "calls/orders", "identities", "audit", "history", "keys"):
        assert "hunter2" not in (await server.request(f"/api/v1/{path}", headers=session)).text
    for path in ("cluster", "traffic", "splits", "traffic/orders"):
        await server.request(f"/api/v1/{path}", headers=session)
    await server.request(f"{INSTANCE_PATH}/checks", headers=session)
    assert (await server.request("/api/v1/overview", headers=session)).json()["members"]
    assert '"ann"' in (await server.request("/api/v1/history", headers=session)).text
    assert "put-key" in await lines(server, token, wire.AUDIT)
    assert (await request_cluster(address, admin_wire.ClusterRequest("status"))).members

    await server.request("/api/v1/snapshot", 403, headers=bearer(token))
    await server.request(INSTANCE_PATH, 403, method="DELETE", headers=session)
    await server.request(f"{INSTANCE_PATH}/drain", 403, method="PUT", headers=session)
    await server.request("/api/v1/keys", 403, method="POST", json=key, headers=session)
    for path, body in (("splits", {"shares": {"1": 100}}), ("rollouts", {"version": "2"})):
        url = f"/api/v1/{path}/orders"
        await server.request(url, 403, method="PUT", json=body, headers=session)
    await server.request(
        "/api/v1/rollouts/orders", 403, method="POST", json={"action": "abort"}, headers=session
    )
    for operation in ("upgrade", "transfer"):
        with pytest.raises(Denied):
            await request_cluster(address, admin_wire.ClusterRequest(operation))
    for change in ("allow", "revoke", "secure", "enforce", "invite", "rotate-secret"):
        with pytest.raises(Denied, match="Only an admin"):
            await request_access(address, admin_wire.AccessRequest(change, "vic"))


@pytest.mark.needs("consul")
async def test_viewer_cannot_read_a_key_through_consul(server: LocalServer) -> None:
    await server.registry.write_as_node([PutKey("/db", b"hunter2")])
    token = await allow(server, "vic", viewer=True, register=(), resolve=())

    await server.request("/v1/kv/db", 403, headers=bearer(token))


@pytest.mark.parametrize(
    "path",
    [
        f"{INSTANCE_PATH}/checks",
        pytest.param("/v1/health/service/orders", marks=pytest.mark.needs("consul")),
    ],
)
async def test_viewer_sees_check_results_but_not_credentials(
    server: LocalServer, path: str
) -> None:
    admin = bearer(await allow(server, "ann", admin=True))
    viewer = bearer(await allow(server, "vic", viewer=True, register=(), resolve=()))
    consumer = bearer(await allow(server, "shop", register=(), resolve=("*",)))
    probe = {"kind": "http", "target": "http://127.0.0.2:1/up", "headers": {"X-Key": "hunter2"}}
    await server.request(INSTANCE_PATH, 201, method="PUT", json=INSTANCE, headers=admin)
    for name, check in ("web", probe), ("beat", {"kind": "manual"}):
        response = await server.client.put(
            f"{INSTANCE_PATH}/checks/{name}", json=check, headers=admin
        )
        assert response.is_success, response.text
    report = {"status": "critical", "output": "disk full"}
    await server.request(
        f"{INSTANCE_PATH}/checks/beat/report", method="POST", json=report, headers=admin
    )

    texts = [(await server.request(path, headers=h)).text for h in (admin, viewer, consumer)]
    assert ["disk full" in text for text in texts] == [True, True, False]
    assert ["hunter2" in text for text in texts] == [True, False, False]
