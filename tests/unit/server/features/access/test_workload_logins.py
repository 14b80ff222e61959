"""Tests for trust rules, and for logins with a JWT."""

import asyncio
import contextlib
import json
import threading
import time
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from unittest import mock

import httpx2
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from jwt.algorithms import ECAlgorithm, RSAAlgorithm
from msgspec.structs import replace

import waypost
from tests.support.clusters import Cluster
from tests.support.secured import (
    administer,
    allow,
    bearer,
    connected,
    connection_string_for,
)
from tests.support.waiting import wait_until
from tests.support.workload_logins import KEY, OTHER_KEY, RULE, jwks, log_in, signed, with_jwt
from tests.support.workload_logins import node as node  # noqa: PLC0414
from tests.support.workload_logins import rule as rule  # noqa: PLC0414
from tests.unit.server.catalog.feed import Feed
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.access.credentials import SECRET_BYTES
from waypost._base.protocol.access.identities import (
    Credential,
    Grants,
    Identity,
    Quota,
    sha256_of,
    token_of,
)
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.health_checks import Check, NodeEntry
from waypost._base.protocol.native import admin_wire, wire
from waypost._base.protocol.native.commands import (
    ActFor,
    Command,
    DropTrustRule,
    ExpireCredentials,
    LogBatch,
    LogIn,
    PutCheck,
    PutNode,
    PutTrustRule,
)
from waypost._client.admin import read_status, request_access
from waypost._client.link.channel import Channel
from waypost._client.registry import core_of
from waypost._server.app import Server
from waypost._server.catalog.access import workloads
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.snapshot_format import dump, load
from waypost._server.catalog.tables.identities import IdentityTable
from waypost._server.features.access import issuer_keys, refused_logins, signature_checks
from waypost._server.features.access.workload_logins import WorkloadLogins
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.auth.access_warnings import _exposure_message
from waypost._server.registry.auth.limits import Limits
from waypost._server.registry.auth.token_expiry import tokens_left_ms
from waypost._server.tenants import account_at
from waypost.errors import Denied, Invalid, Overloaded, TokenExpired, Unauthenticated, Unavailable

pytestmark = pytest.mark.slow


async def test_workload_registers_its_name_and_renews_its_token(
    node: Server, rule: TrustRule, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await administer(node, "trust", rule=rule)
    monkeypatch.setattr(
        "waypost._client.link.login.random", lambda: -2.0
    )  # Renew as often as possible.
    shared_token = WorkloadLogins._shared_token
    async with waypost.connect(with_jwt(node, tmp_path / "jwt", signed())) as registry:
        await registry.register("orders", host="127.0.0.1", port=80, wait=True)
        with pytest.raises(Denied, match="trust rule 'prod'"):
            await registry.register("pay", host="127.0.0.1", port=80, wait=True)
        (principal,) = (
            each.principal
            for each in node.registry.connection_tracker.present
            if each.principal is not None and each.principal.identity.name == "orders@prod"
        )
        later_ms = principal.until_ms + rule.lifetime_ms

        monkeypatch.setattr(
            WorkloadLogins, "_shared_token", lambda *args: shared_token(*args[:-1], later_ms)
        )
        await wait_until(lambda: principal.until_ms > later_ms, "the token is renewed")

        await registry.register("orders", host="127.0.0.2", port=80, wait=True)
        assert tokens_left_ms(node.node) == {}
    assert node.node.audit_trail is not None
    assert b'"subject":"shop:orders"' in b"".join(node.node.audit_trail.lines(""))


async def test_list_shows_when_a_login_expires(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    issued = await log_in(node, signed())

    (view,) = (await administer(node, "list", issued.identity)).identities

    assert 0 < view.ends_in_ms <= issued.left_ms


async def test_advice_about_a_token_fits_a_workload(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    issued = await log_in(node, signed())
    await administer(node, "distrust", rule.name)

    with pytest.raises(Unauthenticated, match="needs a rule"):
        await read_status(connection_string_for(node, issued.token))
    assert "'waypost revoke orders@prod'" in _exposure_message(issued.identity, "127.0.0.9")


async def test_spiffe_bundle_admits_only_svids_of_its_domain(node: Server, rule: TrustRule) -> None:
    keys = [
        json.loads(ECAlgorithm.to_jwk(key.public_key())) | {"use": use}
        for key, use in ((OTHER_KEY, "x509-svid"), (KEY, "jwt-svid"))
    ]
    Path(rule.jwks_file).write_text(json.dumps({"keys": keys, "spiffe_sequence": 1}))
    rule = replace(rule, issuer="spiffe://shop", claims="spiffe://{any}/{name}")
    await administer(node, "trust", rule=rule)
    svid = partial(signed, iss=None, sub="spiffe://shop/orders")

    assert (await log_in(node, svid())).identity == "orders@prod"
    for text in svid(OTHER_KEY), svid(sub="spiffe://shop.other/orders"), svid(iss="other"):
        with pytest.raises(Unauthenticated):
            await node.features.workload_logins.issuers.verify(text, "sender")


async def test_invalid_jwts_are_refused(node: Server, rule: TrustRule, tmp_path: Path) -> None:
    await administer(node, "trust", rule=rule)
    for text in (
        signed(exp=time.time() - 61),
        signed(exp=None),
        signed(nbf=time.time() + 600),
        signed(aud="vault"),
        signed(aud=None),
        signed(iss=None),
        signed(iss=RULE.issuer[:-1]),
        signed(sub="shop:*"),
        signed(None, "none"),
        signed(b"s" * 33, "HS256"),
        signed(OTHER_KEY),
        "not a JWT",
    ):
        with pytest.raises(Unauthenticated):
            await read_status(with_jwt(node, tmp_path / "jwt", text))
    assert not node.node.catalog.identities.by_name
    await read_status(with_jwt(node, tmp_path / "jwt", signed()))


async def test_only_a_genuine_jwt_is_reported_as_expired(
    node: Server, rule: TrustRule, tmp_path: Path
) -> None:
    await administer(node, "trust", rule=rule)
    await administer(node, "trust", rule=replace(RULE, name="without-keys"))
    with pytest.raises(TokenExpired):
        await read_status(with_jwt(node, tmp_path / "jwt", signed(exp=1)))
    with pytest.raises(Unavailable) as forged:
        await read_status(with_jwt(node, tmp_path / "jwt", signed(OTHER_KEY, exp=1)))
    assert not isinstance(forged.value, TokenExpired)


async def test_expired_token_is_reported_as_expired_until_it_is_revoked(
    node: Server, rule: TrustRule
) -> None:
    await administer(node, "trust", rule=rule)
    workload = connection_string_for(node, (await log_in(node, signed())).token)
    writes, now_ns = node.node.writes, node.node.clock()
    writes.cluster_clock.follow(writes.cluster_ms(now_ns) + rule.lifetime_ms, now_ns)
    await wait_until(lambda: not node.node.catalog.identities.by_token_hash, "the token expires")

    with pytest.raises(TokenExpired):
        await read_status(workload)
    await administer(node, "revoke", "orders@prod")
    with pytest.raises(Unauthenticated, match="revoked"):
        await read_status(workload)


async def test_replicas_share_a_token_that_ends_with_its_rule(
    node: Server, rule: TrustRule
) -> None:
    await administer(node, "trust", rule=rule)
    issued = await asyncio.gather(*(log_in(node, signed()) for _ in range(6)))
    table = node.node.catalog.identities
    assert len(table.by_token_hash) <= 2  # A period may end between two logins.
    assert issued[0].left_ms <= rule.lifetime_ms
    assert (await log_in(node, signed(sub="shop:pay"))).token != issued[0].token
    assert load(dump(node.node.catalog)).identities.rules == table.rules
    assert (await administer(node, "list")).rules == [rule]

    await administer(node, "distrust", "prod")

    assert not table.by_name
    with pytest.raises(Unauthenticated):
        await read_status(connection_string_for(node, issued[0].token))


async def test_revoked_token_is_never_issued_again(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    tokens = [(await log_in(node, signed())).token]

    await administer(node, "revoke", "orders@prod")
    await administer(node, "trust", rule=rule)
    tokens.append((await log_in(node, signed())).token)
    await administer(node, "distrust", "prod")
    await administer(node, "trust", rule=rule)
    tokens.append((await log_in(node, signed())).token)

    assert len(set(tokens)) == 3


def login_problems(node: Server) -> list[str]:
    return [each.severity for each in node.node.problems.current() if each.kind == "LoginFailing"]


@pytest.mark.parametrize("content", [b"private\xff\xfe", b'"private"', b'{"keys": []}'])
async def test_invalid_key_file_is_reported_but_not_quoted(rule: TrustRule, content: bytes) -> None:
    await asyncio.to_thread(Path(rule.jwks_file).write_bytes, content)
    issuer = issuer_keys.Issuer(rule, lambda: 0)

    await asyncio.wait([issuer.fetch()])

    assert issuer.failure
    assert "private" not in issuer.failure


@pytest.mark.parametrize("field", ["jwks_file", "ca_file"])
@pytest.mark.parametrize("content", [None, "-----BEGIN PUBLIC KEY-----"])
async def test_unusable_file_is_named(
    rule: TrustRule, tmp_path: Path, field: str, content: str | None
) -> None:
    file = tmp_path / "unusable"
    if content:
        file.write_text(content)
    files = {"jwks_file": "", field: str(file)}
    issuer = issuer_keys.Issuer(replace(rule, **files), lambda: 0)

    await asyncio.wait([issuer.fetch()])

    assert str(file) in issuer.failure


async def test_stuck_fetch_is_reported(rule: TrustRule) -> None:
    now_ns = 0
    issuer = issuer_keys.Issuer(rule, lambda: now_ns)
    fetch = issuer.fetch()
    assert not issuer.failure

    now_ns += issuer_keys.STUCK_S * 10**9

    assert "no response" in issuer.failure
    await asyncio.wait([fetch])  # Unlike await, this lets the callbacks of a finished fetch run.
    assert not issuer.failure


@pytest.mark.virtual_time
async def test_missing_keys_are_a_problem_before_any_login(node: Server, rule: TrustRule) -> None:
    file = Path(rule.jwks_file)
    await asyncio.to_thread(file.unlink)

    assert "No such file" in (await administer(node, "trust", rule=rule)).keys_failure
    assert login_problems(node) == ["error"]
    # Other nodes start without an issuer.
    node.features.workload_logins.issuers._issuers.clear()
    await wait_until(lambda: login_problems(node) == ["error"], "the missing keys are reported")

    await asyncio.to_thread(file.write_text, jwks(KEY))
    await wait_until(lambda: not login_problems(node), "the keys are loaded")
    assert not (await administer(node, "trust", rule=rule)).keys_failure

    await asyncio.to_thread(file.unlink)
    await wait_until(lambda: login_problems(node) == ["warning"], "the failed refresh is reported")
    await log_in(node, signed())
    await administer(node, "distrust", "prod")
    assert not login_problems(node)


async def test_rule_at_its_limit_is_a_problem(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workloads, "_TOKENS_MAX", 2)
    await administer(node, "trust", rule=rule)
    assert not login_problems(node)

    await log_in(node, signed())

    assert login_problems(node) == ["warning"]


def reviewed_problems(node: Server) -> list[str]:
    """Return the severities of the login problems, after a review of the refusals."""
    node.node.tick()
    return login_problems(node)


def expire_tokens(node: Server, rule: TrustRule) -> None:
    writes = node.node.writes
    writes.cluster_clock.follow(writes.catalog.now_ms + rule.lifetime_ms, node.node.clock())


@pytest.fixture
def constant_review(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("waypost._server.registry.node._SECOND_NS", 0)


@pytest.mark.usefixtures("constant_review")
async def test_only_a_genuine_expired_jwt_is_a_problem(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    for text in (signed(OTHER_KEY, exp=1), signed(None, "none", exp=1), signed(aud="vault", exp=1)):
        with pytest.raises(Unauthenticated):
            await read_status(with_jwt(node, Path(rule.jwks_file).with_name("jwt"), text))
    with pytest.raises(Unauthenticated):
        await read_status(connection_string_for(node, token_of(bytes(SECRET_BYTES))))
    assert not reviewed_problems(node)

    stale = with_jwt(node, Path(rule.jwks_file).with_name("jwt"), signed(exp=1))
    with pytest.raises(TokenExpired):
        await read_status(stale)
    assert reviewed_problems(node) == ["error"]
    assert "orders@prod" in str(node.node.problems.current())
    assert not node.node.problems.current(with_private=False)
    assert node.node.is_ready()[0]

    await log_in(node, signed())
    assert not reviewed_problems(node)

    with pytest.raises(TokenExpired):
        await read_status(stale)
    assert reviewed_problems(node) == ["warning"]


@pytest.mark.usefixtures("constant_review")
@pytest.mark.virtual_time
async def test_client_that_never_renews_its_token_is_a_problem_for_a_while(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    await administer(node, "trust", rule=rule)
    async with connected(node, (await log_in(node, signed())).token) as idle:
        expire_tokens(node, rule)
        await idle.fault(0)
    assert reviewed_problems(node) == ["error"]

    monkeypatch.setattr(refused_logins, "LOCKED_OUT_S", -1)
    assert not reviewed_problems(node)


@pytest.mark.usefixtures("constant_review")
@pytest.mark.virtual_time
async def test_expired_token_of_a_renewed_workload_is_a_problem_only_if_it_persists(
    node: Server, rule: TrustRule
) -> None:
    await administer(node, "trust", rule=rule)
    old = connection_string_for(node, (await log_in(node, signed())).token)
    expire_tokens(node, rule)
    await log_in(node, signed())
    for pause_s, expected in ((0, []), (refused_logins.RENEWAL_S, ["warning"])):
        await asyncio.sleep(pause_s)
        with pytest.raises(TokenExpired):
            await read_status(old)
        assert reviewed_problems(node) == expected


@pytest.mark.usefixtures("constant_review")
@pytest.mark.virtual_time
async def test_every_node_reports_an_expired_static_token_until_it_is_revoked(
    tmp_path: Path,
) -> None:
    (secret := tmp_path / "secret").write_text(generate_cluster_secret())
    async with Cluster(tmp_path, "ab", secret_file=str(secret)) as cluster:
        await cluster.start()
        a, b = cluster.up.values()
        await wait_until(lambda: a.node.is_ready()[0], "the node is ready")
        await administer(a, "secure")
        old = token_of(bytes(SECRET_BYTES))
        await administer(a, "allow", "ci", Grants(resolve=("*",)), sha256_of(old), ms=1)
        await wait_until(lambda: a.node.catalog.identities.by_expired_hash, "the token has expired")
        assert not reviewed_problems(a)

        with pytest.raises(TokenExpired):
            await read_status(connection_string_for(a, old))
        await wait_until(lambda: login_problems(b) == ["error"], "the peer reports the refusal")

        await administer(a, "revoke", "ci")
        await wait_until(lambda: not login_problems(a) + login_problems(b), "the problem ends")


async def test_rsa_key_accepts_only_its_algorithm_if_it_names_one(rule: TrustRule) -> None:
    key = rsa.generate_private_key(65537, 2048)
    for named, accepted in ({}, ["RS256", "RS512", "PS256"]), ({"alg": "RS512"}, ["RS512"]):
        keys = json.dumps({"keys": [json.loads(RSAAlgorithm.to_jwk(key.public_key())) | named]})
        await asyncio.to_thread(Path(rule.jwks_file).write_text, keys)
        issuer, verified = issuer_keys.Issuer(rule, lambda: 0), list[str]()
        await issuer.fetch()
        for algorithm in "RS256", "RS512", "PS256":
            with contextlib.suppress(Unauthenticated):
                await issuer.verify(signed(key, algorithm), rule)
                verified.append(algorithm)
        assert verified == accepted


async def test_forged_logins_do_not_block_valid_ones_from_their_address(
    node: Server, rule: TrustRule
) -> None:
    await administer(node, "trust", rule=rule)
    verify, forged = node.features.workload_logins.issuers.verify, signed(OTHER_KEY)
    flood = [verify(forged, account_at("127.0.0.1")) for _ in range(100)]

    *errors, valid = await asyncio.gather(*flood, log_in(node, signed()), return_exceptions=True)

    assert set(map(type, errors)) == {Unauthenticated}
    assert not isinstance(valid, BaseException)


async def test_expired_jwts_do_not_block_current_ones(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    verify, expired = node.features.workload_logins.issuers.verify, signed(exp=1)
    for _ in range(50):
        with pytest.raises(TokenExpired):
            await verify(expired, account_at("127.0.0.1"))

    await log_in(node, signed())


@pytest.mark.needs("consul")
async def test_full_queue_of_an_address_does_not_block_renewals(
    node: Server, rule: TrustRule
) -> None:
    await administer(node, "trust", rule=rule)
    token = (await log_in(node, signed())).token
    checks = node.features.workload_logins.issuers._checks
    with contextlib.ExitStack() as flood:
        with contextlib.suppress(Overloaded):
            while True:
                flood.enter_context(checks.login(account_at("127.0.0.1")))
        async with httpx2.AsyncClient(timeout=30, verify=False) as http:
            url, body = f"http://{node.addresses['http']}/v1/acl/login", {"BearerToken": signed()}
            renewed = await http.post(url, json=body, headers=bearer(token))
            forged = {"BearerToken": signed(OTHER_KEY)}
            assert "not signed" in (await http.post(url, json=forged, headers=bearer(token))).text
            refused = await http.post(url, json=forged)  # It follows on the same connection.
        async with connected(node, token) as peer:
            await peer.receive(wire.PIECE, peer.request(wire.LOGIN, signed()))

    assert (renewed.status_code, refused.status_code) == (200, 429)
    assert "the address 127.0.0.1" in refused.text
    await log_in(node, signed())


async def test_full_queue_admits_only_valid_first_logins(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    await administer(node, "trust", rule=replace(rule, name="other", audience="other"))
    await administer(node, "trust", rule=rule)
    monkeypatch.setattr(signature_checks, "LOGINS_MAX", 0)
    node.features.workload_logins.issuers._checks = signature_checks.SignatureChecks()
    verify = node.features.workload_logins.issuers.verify

    assert (await log_in(node, signed())).identity == "orders@prod"
    for text in "x", signed(OTHER_KEY), signed(exp=1), signed(aud="x"), signed(sub="x"):
        with pytest.raises(Overloaded):
            await verify(text, account_at("127.0.0.1"))


async def test_valid_login_does_not_wait_behind_forged_ones(node: Server, rule: TrustRule) -> None:
    await administer(node, "trust", rule=rule)
    trusted, sender = node.features.workload_logins.issuers, account_at("127.0.0.1")
    trusted._checks._paid_until_s = asyncio.get_running_loop().time() + 3_600
    forged = asyncio.create_task(trusted.verify(signed(OTHER_KEY), sender))
    await wait_until(lambda: trusted._checks._queue, "the forged JWT waits")

    async with asyncio.timeout(30):
        assert (await trusted.verify(signed(), sender))[0].name == "prod"
    forged.cancel()


@pytest.mark.parametrize("fault", ["stale", "missing", "binary", "no keys"])
async def test_client_uses_its_caches_until_it_can_log_in_again(
    node: Server, rule: TrustRule, tmp_path: Path, fault: str
) -> None:
    await administer(node, "trust", rule=rule)
    file, keys = tmp_path / "jwt", tmp_path / "jwks"
    connect = partial(waypost.connect, with_jwt(node, file, signed()), cache_dir=tmp_path / "cache")
    async with connect() as registry:
        await registry.register("orders", host="127.0.0.1", port=80, wait=True)
        await registry.resolve("orders")
        file.write_bytes(b"\xff" if fault == "binary" else signed(exp=1).encode())
        if fault == "missing":
            file.unlink()
        elif fault == "no keys":
            file.write_text(signed())
            keys.unlink()
            node.features.workload_logins.issuers._issuers.clear()
        channel = core_of(registry).channel
        expire_tokens(node, rule)
        await wait_until(lambda: isinstance(channel.refusal, TokenExpired), "the login has expired")

        assert len((await registry.resolve("orders")).records) == 1
        async with connect() as restarted:
            assert (await restarted.resolve("orders")).source == "disk"

        file.write_text(signed())
        keys.write_text(jwks(KEY))
        node.features.workload_logins.issuers._issuers.clear()
        await wait_until(lambda: channel.connection, "the client has logged in again")


async def test_logins_that_wait_for_keys_are_throttled(
    node: Server, rule: TrustRule, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(signature_checks, "LOGINS_MAX", 4)
    node.features.workload_logins.issuers._checks = signature_checks.SignatureChecks()
    await administer(node, "trust", rule=rule)
    monkeypatch.setattr(issuer_keys, "RETRY_NS", 0)  # Each unknown key then waits for a fetch.
    verify, forged = node.features.workload_logins.issuers.verify, signed(OTHER_KEY)
    for _ in range(3):
        await verify(signed(), "sender")

    errors = await asyncio.gather(
        *(verify(forged, "sender") for _ in range(4)), return_exceptions=True
    )

    assert list(map(type, errors)).count(Overloaded) == 2


async def test_rules_need_an_admin_and_token_files_an_operator(node: Server) -> None:
    viewer = connection_string_for(node, await allow(node, "vic", viewer=True))
    admin = connection_string_for(node, await allow(node, "ann", admin=True))
    for server, request in (
        (viewer, admin_wire.AccessRequest("trust", rule=RULE)),
        (viewer, admin_wire.AccessRequest("distrust", "prod")),
        (admin, admin_wire.AccessRequest("trust", rule=replace(RULE, token_file="/secret"))),
    ):
        with pytest.raises(Denied):
            await request_access(server, request)
    assert (await request_access(admin, admin_wire.AccessRequest("trust", rule=RULE))).rules == [
        RULE
    ]


def test_jwt_needs_a_fingerprint() -> None:
    with pytest.raises(Invalid, match="verified registry"):
        parse_connection_string("jwt:/token@127.0.0.1:8300")


async def test_keys_follow_a_rotation_and_outlast_an_outage_for_a_while() -> None:
    now_ns, paths, keys = 0, list[str](), [KEY]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            paths.append(self.path)
            discovery = json.dumps({"issuer": url, "jwks_uri": f"{url}/keys"})
            self.send_response(200 if keys else 503)
            self.end_headers()
            self.wfile.write((jwks(keys[0]) if self.path == "/keys" else discovery).encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        rule = replace(RULE, issuer=url)
        issuer = issuer_keys.Issuer(rule, lambda: now_ns)
        old, new = signed(iss=url), signed(OTHER_KEY, iss=url)
        try:
            await issuer.fetch()
            await issuer.verify(old, rule)
            keys[0] = OTHER_KEY
            # Nomad does not retry a login, so the node's own fetch must not delay the next one.
            with contextlib.suppress(Unauthenticated):  # The fetch may outlast the login.
                await issuer.verify(new, rule)
            await wait_until(lambda: issuer._fetching is None, "the fetch has finished")
            await issuer.verify(new, rule)
            with pytest.raises(Unauthenticated):
                await issuer.verify(old, rule)
            assert len(paths) == 4  # The second unknown key caused no further fetch.
            keys.clear()
            now_ns += issuer_keys.STALE_NS - 1
            await issuer.verify(new, rule)
            now_ns += 1
            with pytest.raises(Unavailable):
                await issuer.verify(new, rule)
        finally:
            server.shutdown()


@pytest.mark.parametrize(
    ("limit", "value", "subjects"), [("_TOKENS_MAX", 100, 5), ("IDENTITIES_MAX", 1_100, 200)]
)
def test_one_rule_leaves_room_for_the_others(
    limit: str, value: int, subjects: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workloads, limit, value)
    feed, hashes = Feed(), (sha256_of(str(number)) for number in range(1_000))

    def accepted(rule_name: str) -> int:
        feed.apply(PutTrustRule(replace(RULE, name=rule_name)))
        rule = feed.catalog.identities.rules[rule_name]
        names = (f"s{number % subjects}@{rule_name}" for number in range(200))
        logins = [LogIn(name, "", rule, Grants(), next(hashes), 2**50, "") for name in names]
        return feed.apply(*logins).count(0)

    assert [accepted("greedy"), accepted("other")] == [50, 25]
    assert load(dump(feed.catalog)).identities.tokens_by_rule == {"greedy": 50, "other": 25}
    feed.apply(DropTrustRule("greedy"), DropTrustRule("other"))
    assert not feed.catalog.identities.identities_by_rule
    assert accepted("greedy") == 50


def test_renewals_of_one_rule_do_not_use_up_the_tokens_of_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(workloads, "_TOKENS_MAX", 10)
    table = IdentityTable()
    for number in range(10):
        table.put(Identity(f"s{number}@greedy", Grants(), 1, (Credential(bytes([number])),)))

    assert workloads.token_shortage(table, "greedy")
    assert not workloads.token_shortage(table, "other")


def test_one_rule_covers_the_agents_of_a_large_fleet() -> None:
    feed, limits = Feed(), Limits()
    quota = Quota(limits.instances, limits.checks, limits.bytes)
    feed.apply(PutTrustRule(RULE))
    rule, table = feed.catalog.identities.rules[RULE.name], feed.catalog.identities
    names = [f"m{number}@prod" for number in range(5_000)]
    feed.apply(*(LogIn(name, "", rule, Grants(), name.encode(), 2**50, "") for name in names))
    writes: list[list[Command]] = [
        [
            ActFor(name, table.by_name[name].generation, quota=quota),
            PutNode(NodeEntry(name, "127.0.0.1")),
            PutCheck("", "", name, Check("serfHealth", ttl_ms=10_000)),
        ]
        for name in names
    ]

    apply_entry(feed.catalog, feed.catalog.revision + 1, LogBatch(feed.now_ms, writes))

    assert feed.catalog.checks.count == 5_000


def test_tokens_that_expire_together_are_counted_once() -> None:
    feed = Feed()
    feed.apply(PutTrustRule(RULE))
    rule = feed.catalog.identities.rules[RULE.name]
    feed.apply(*(LogIn(f"{n}@prod", "", rule, Grants(), sha256_of(n), 1, "") for n in "abc"))

    with mock.patch.object(IdentityTable, "recount") as recount:
        assert feed.one(ExpireCredentials()) == 3

    recount.assert_called_once()


@pytest.mark.virtual_time
async def test_workload_outlives_its_token_without_a_quorum(
    rule: TrustRule, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (secret := tmp_path / "secret").write_text(generate_cluster_secret())
    # The test observes the workload's connection to node a. The client would otherwise move to
    # node b at a random time, to spread the load or because node a has no quorum.
    monkeypatch.setattr(Channel, "leave", lambda _: None)
    async with Cluster(tmp_path, "ab", secret_file=str(secret)) as cluster:
        await cluster.start()
        server = cluster.up["a"]
        node = server.node
        await wait_until(lambda: node.is_ready()[0], "the node is ready")
        await administer(server, "secure")
        await administer(server, "trust", rule=rule)
        old = (await log_in(server, signed())).token
        await cluster.stop("b")
        await wait_until(lambda: node.is_cut_off, "the node has lost its quorum")
        later_ms = node.writes.cluster_ms(node.clock()) + 2 * rule.lifetime_ms
        node.writes.cluster_clock.follow(later_ms, node.clock())

        await read_status(connection_string_for(server, old))
        with pytest.raises(Unauthenticated):
            await read_status(with_jwt(server, tmp_path / "jwt", signed(OTHER_KEY)))
        workload = with_jwt(server, tmp_path / "jwt", signed())
        async with waypost.connect(workload) as registry, connected(server, old) as idle:
            hang_up = asyncio.create_task(idle.fault(0))
            await registry.services()
            principals = [each.principal for each in server.registry.connection_tracker.present]

            await cluster.start("b")
            await wait_until(
                lambda: any(s.node.liveness._tokens._expired_ns for s in cluster.up.values()),
                "the leader has seen the expired token",
            )
            await wait_until(
                lambda: any(p and p.until_ms > later_ms for p in principals),
                "the workload has renewed its token",
            )
            await administer(server, "list")
            assert not hang_up.done()
            with pytest.raises(Unauthenticated, match="expired"):
                await read_status(connection_string_for(server, old))

            assert (await hang_up).code == TokenExpired.code
            await registry.register("orders", host="127.0.0.1", port=80, wait=True)
