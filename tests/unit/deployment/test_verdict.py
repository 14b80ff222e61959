"""The verdict of ``tests/system/deployment`` detects each harm, and allows the exceptions."""

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from tests.system.deployment.calls import (
    AGENT_CLIENTS,
    CONSUMERS,
    FOLLOWERS,
    INTERVAL_S,
    PYTHON_CLIENTS,
    REFUSED,
    SERVICES,
    UNFINISHED,
    Call,
    CallLog,
    Client,
)
from tests.system.deployment.verdict import Downtime, Expectations, judge

pytestmark = pytest.mark.slow

SECONDS = 40
Change = Callable[[Call], Call | None]


def findings(*changes: Change, share: float = 0.25, **expected: object) -> str:
    """Judge a scenario in which all calls succeed at the stable version, except for the changes."""
    senders = [(client, "") for client in CONSUMERS]
    calls = [
        Call(client, service, tick * INTERVAL_S, tick * INTERVAL_S + 0.01, version="1", host=host)
        for tick in range(round(SECONDS / INTERVAL_S))
        for service in SERVICES
        for client, host in (*senders, ("control", "x"), ("control", "y"))
    ]
    for change in changes:
        calls = list(filter(None, map(change, calls)))
    return "\n".join(judge(calls, 0, SECONDS, Expectations({"orders": share}, **expected)))


def changed(
    client: Client, began: float, ended: float, *, every: int = 1, at: str = "", **fields: object
) -> Change:
    """Change the fields of a client's calls to orders. ``at`` selects an address of the control."""

    def change(call: Call) -> Call:
        is_selected = call.client == client and call.service == "orders" and at in ("", call.host)
        is_due = began <= call.began < ended and round(call.began / INTERVAL_S) % every == 0
        return replace(call, **fields) if is_selected and is_due else call

    return change


def failed(
    client: Client, began: float, ended: float, error: str = "timeout", **options: object
) -> Change:
    return changed(client, began, ended, **{"error": error, "version": ""} | options)


def test_faultless_scenario_passes() -> None:
    assert findings() == ""


@pytest.mark.parametrize("client", [*PYTHON_CLIENTS, *FOLLOWERS])
def test_one_failed_call_fails_the_scenario(client: Client) -> None:
    assert f"{client}: the control survived 1 failed" in findings(failed(client, 9.9, 10.1))


@pytest.mark.parametrize("client", AGENT_CLIENTS)
def test_consumers_behind_an_agent_may_fail_one_percent(client: Client) -> None:
    assert findings(failed(client, 9.9, 10.9)) == ""  # 3 of 360
    assert "the control survived 4 failed" in findings(failed(client, 9.9, 11.1))


def delayed_get(until: float) -> Change:
    """Let the GET requests at second 10 end at a later time."""
    return lambda call: (
        replace(call, ended=until) if call.client == "get" and 9.9 <= call.began < 10.1 else call
    )


def test_slow_success_is_a_failure() -> None:
    assert "too slow" in findings(delayed_get(20))


def test_later_outage_does_not_excuse_a_call_that_never_ends() -> None:
    assert "get: the control survived" in findings(delayed_get(1e18), failed("control", 30, 35))


def test_faulty_canary_must_leave_the_agents_if_nothing_prevents_a_rollback() -> None:
    lasting = changed("consul", 0, SECONDS, every=4, error="status 500", version="2")

    assert findings(lasting, is_canary_faulty=True) == ""
    assert "was known" in findings(lasting, is_canary_faulty=True, is_only_fault=True)


def test_lasting_excess_of_the_canary_is_found() -> None:
    assert "has a share of 25%" in findings(changed("get", 0, SECONDS, every=2, version="2"))


def test_failure_is_allowed_only_while_the_control_fails() -> None:
    outage = failed("control", 10, 20)

    assert findings(outage, failed("get", 10, 20)) == ""
    assert "the control survived" in findings(outage, failed("get", 10, 22))


def test_control_call_that_outlasts_the_repair_is_no_survival() -> None:
    def straddle(call: Call) -> Call:
        is_waiting = call.client == "control" and 17 <= call.began < 20
        return replace(call, ended=20.0) if is_waiting else call

    def time_out(call: Call) -> Call:
        return replace(call, ended=call.began + 3) if call.error else call

    assert findings(failed("control", 10, 17), failed("post", 10, 18), time_out, straddle) == ""


def test_one_hung_instance_excuses_a_post_but_no_get() -> None:
    hung = failed("control", 5, 35, at="x")

    assert findings(hung, failed("post", 5, 35, every=2)) == ""
    assert "get: the control survived" in findings(hung, failed("get", 9.9, 10.1))


@pytest.mark.parametrize("client", ["post", "grpc"])
def test_refused_connection_excuses_a_call_only_at_the_crash(client: Client) -> None:
    dead = failed("control", 5, 35, REFUSED, at="x")

    assert findings(dead, failed(client, 4.9, 5.1)) == ""
    assert f"{client}: the control survived" in findings(dead, failed(client, 9.9, 10.1))


def test_one_dead_instance_excuses_only_its_share_of_the_calls() -> None:
    dead = failed("control", 5, 35, REFUSED, at="x")

    assert findings(dead, failed("dns", 5, 35, every=2)) == ""
    assert "dns: the control would fail about 46" in findings(dead, failed("dns", 5, 35))


@pytest.mark.parametrize("client", ["get", "dns", "traefik", "control"])
def test_silence_is_no_success(client: Client) -> None:
    def silence(call: Call) -> Call | None:
        return None if call.client == client and call.began > 10 else call

    assert f"{client}: only 31 calls to orders" in findings(silence)


def test_control_that_never_succeeds_fails_the_scenario() -> None:
    assert "control: no call to orders succeeded" in findings(failed("control", 0, SECONDS))


def test_faulty_canary_may_fail_calls_until_it_is_revealed() -> None:
    def canary(client: Client, ended: float) -> Change:
        return failed(client, 0, ended, "status 500", every=4, version="2")

    retest = failed("post", 34.9, 35.1, "status 500", version="2")

    assert findings(canary("post", 15), retest, canary("dns", 40), is_canary_faulty=True) == ""
    assert "the faulty canary was known" in findings(canary("post", 40), is_canary_faulty=True)
    assert "the control survived" in findings(canary("post", 15))
    assert "the control survived" in findings(failed("post", 1, 2), is_canary_faulty=True)


@pytest.mark.parametrize("client", CONSUMERS)
def test_canary_must_not_get_all_calls_for_ten_seconds(client: Client) -> None:
    takeover = changed(client, 10, 20, version="2")

    assert findings(changed(client, 0, SECONDS, every=3, version="2")) == ""
    assert f"{client}: version 2 of orders has a share of 25%" in findings(takeover)
    assert findings(takeover, failed("control", 10, 20)) == ""


@pytest.mark.parametrize("client", ["get", "dns", *FOLLOWERS])
def test_rolled_back_version_must_get_no_call(client: Client) -> None:
    assert "share of 0%" in findings(changed(client, 9.9, 10.1, version="2"), share=0)


def test_downtime_excuses_only_its_own_clients_and_time() -> None:
    downtimes = [Downtime(AGENT_CLIENTS, 10, 15)]

    assert findings(failed("dns", 10, 15), downtimes=downtimes) == ""
    assert "dns: the control survived" in findings(failed("dns", 10, 17), downtimes=downtimes)
    assert "get: the control survived" in findings(failed("get", 10, 15), downtimes=downtimes)


def test_call_stays_failed_until_its_result_is_logged_completely(tmp_path: Path) -> None:
    log, done = CallLog(tmp_path / "calls"), Call("get", "orders", 1.0, 2.0, version="1")
    begun = msgspec.json.encode(
        {"client": "get", "service": "orders", "began": 1, "error": UNFINISHED}
    )
    text = b"%b\n%b\n" % (begun, msgspec.json.encode(done))

    log.path.write_bytes(text[:-5])
    assert [call.error for call in log.since(0)] == [UNFINISHED]
    log.path.write_bytes(text)
    assert log.since(0) == [done]
