"""Tests for the choice of a trust rule, and for the reasons why a login is refused."""

import asyncio
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import administer
from tests.support.workload_logins import KEY, OTHER_KEY, RULE, jwks, log_in, signed, with_jwt
from waypost._client.admin import read_status
from waypost._server.features.access import issuer_keys
from waypost._server.features.access.refusal_reasons import LINES_PER_MINUTE, RefusalLog
from waypost.errors import TokenExpired, Unauthenticated

pytestmark = pytest.mark.slow


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[LocalServer]:
    (tmp_path / "jwks").write_text(jwks(KEY))
    async with running_server(secured_config(tmp_path / "node")) as server:
        await administer(server, "trust", rule=replace(RULE, jwks_file=str(tmp_path / "jwks")))
        yield server


async def add_rule(node: LocalServer, **changes: Any) -> None:
    rule = node.node.catalog.identities.rules["prod"].without_catalog_state
    await administer(node, "trust", rule=replace(rule, **changes), replaces=True, anyway=True)


async def refusal_of(node: LocalServer, text: str) -> str:
    with pytest.raises(Unauthenticated) as refusal:
        await node.features.workload_logins.issuers.verify(text, "sender")
    return refusal.value.message


async def test_wrong_claim_is_named_only_for_a_signed_jwt(
    node: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    await add_rule(node, name="bank", claims="bank:{name}")
    await add_rule(node, claims=(("ref", "refs/heads/main"), ("sub", "shop:{name}")))

    message = await refusal_of(node, signed(ref="refs/heads/dev"))

    assert "'ref' is 'refs/heads/dev'" in message
    assert not any(secret in message for secret in ("prod", "bank", "main"))
    assert "'prod', but its claim 'ref' is 'refs/heads/dev'" in caplog.text
    assert "'refs/heads/main'" in caplog.text
    forged = await refusal_of(node, signed(OTHER_KEY, ref="refs/heads/dev"))
    unknown = await refusal_of(node, signed(OTHER_KEY, iss="other"))
    assert forged.replace(RULE.issuer, "other") == unknown


async def test_each_fault_has_its_own_reason(
    node: LocalServer, caplog: pytest.LogCaptureFixture, tmp_path: Path
) -> None:
    long = signed(groups=["a" * 36] * 100)
    for text, reason in (
        (signed(iss=f"{RULE.issuer}/"), f"'{RULE.issuer}/'"),
        (signed(sub="store:orders"), "'sub' is 'store:orders'"),
        (signed(sub=None), "'sub' is missing"),
        (signed(aud="vault"), "'aud' is 'vault'"),
        (signed(exp=None), "'exp' is missing"),
        (signed(nbf=time.time() + 600), "'nbf'"),
        (signed(OTHER_KEY), "not signed"),
        (long, f"{len(long)} characters"),
    ):
        assert reason in await refusal_of(node, text)
        assert reason in caplog.messages[-1]
        assert text[-20:] not in caplog.text
    assert "requires the audience 'waypost'" in caplog.text
    with pytest.raises(Unauthenticated, match=f"{len(long)} characters"):
        await read_status(with_jwt(node, tmp_path / "jwt", long))


async def test_forgers_cannot_inject_or_displace_log_lines(
    node: LocalServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.clear()
    for number in range(2 * LINES_PER_MINUTE):
        await refusal_of(node, signed(OTHER_KEY, iss=f"{number}\nERROR {'x' * 1_000}"))
    for _ in range(2):
        await refusal_of(node, signed(sub="store:orders"))

    lines = [line for line in caplog.messages if line.startswith("Refused")]
    assert len(lines) == LINES_PER_MINUTE + 1
    assert all(line.isprintable() and len(line) < 400 for line in lines)


def test_reason_is_logged_again_after_a_minute(caplog: pytest.LogCaptureFixture) -> None:
    refusals = RefusalLog(iter(seconds * 10**9 for seconds in (0, 59, 60)).__next__)
    for _ in range(3):
        refusals.write("sender", "reason")
    assert len(caplog.messages) == 2


async def test_leeway_is_a_minute_unless_the_rule_changes_it(node: LocalServer) -> None:
    await log_in(node, signed(exp=time.time() - 11))
    await log_in(node, signed(nbf=time.time() + 59))

    await add_rule(node, leeway_ms=10_000)

    with pytest.raises(TokenExpired):
        await log_in(node, signed(exp=time.time() - 11))


async def test_oldest_rule_wins(node: LocalServer, tmp_path: Path) -> None:
    (tmp_path / "copy").write_text(jwks(KEY))
    await add_rule(node, name="a", audience="other")
    await add_rule(node, name="b")
    await add_rule(node, name="c", jwks_file=str(tmp_path / "copy"))

    assert (await log_in(node, signed())).identity == "orders@prod"


async def test_slow_keys_of_a_rule_with_the_same_issuer_delay_no_login(
    node: LocalServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_rule(node, name="a", jwks_file="/missing")
    never = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(issuer_keys.Issuer, "fetch", lambda _: never)
    monkeypatch.setattr(issuer_keys, "FETCH_S", 3_600)

    assert (await log_in(node, signed())).identity == "orders@prod"
