"""Signature checks take turns, and use a bounded share of the CPU."""

import asyncio
from functools import partial
from itertools import count

import pytest

from waypost._server.features.access import signature_checks
from waypost._server.features.access.signature_checks import SignatureChecks
from waypost._server.tenants import account_at
from waypost.errors import Overloaded

CHECK_S = 0.002


@pytest.fixture(autouse=True)
def costly_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signature_checks, "thread_time", count(step=CHECK_S).__next__)
    monkeypatch.setattr(signature_checks, "_BURST_S", 0)


async def log_in(checks: SignatureChecks, checked: list[str], account: str) -> None:
    with checks.login(account) as in_turn:
        await in_turn(lambda: checked.append(account) is None)


async def test_flood_is_paced_and_does_not_delay_others() -> None:
    checked: list[str] = []
    others, loop = [account_at("127.0.0.2"), "orders@prod"], asyncio.get_running_loop()
    accounts = [account_at("127.0.0.1")] * 10 + [f"{n}@evil" for n in range(10)] + others
    began_s = loop.time()

    await asyncio.gather(*map(partial(log_in, SignatureChecks(), checked), accounts))

    assert set(others) <= set(checked[:6])
    assert loop.time() - began_s > 20 * CHECK_S * 100 / signature_checks.CPU_PERCENT


async def test_canceled_login_counts_until_its_turn(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(signature_checks, "LOGINS_MAX", 2)
    checks, checked = SignatureChecks(), list[str]()
    await log_in(checks, checked, "first")
    checks._paid_until_s += 0.05
    canceled = asyncio.create_task(log_in(checks, checked, "evil"))
    await asyncio.sleep(0)
    canceled.cancel()
    await asyncio.sleep(0)

    if checks._queue:  # The turn comes early only on a very busy machine.
        with pytest.raises(Overloaded):
            await log_in(checks, checked, "evil")
    await log_in(checks, checked, "other")
    await log_in(checks, checked, "evil")

    assert checked == ["first", "other", "evil"]
