"""A rollout calls its webhooks under the rules of health checks, and never reveals their URLs."""

import asyncio
import logging
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.ports import free_ports
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.sites import SiteNetwork, catch_up
from tests.support.waiting import wait_until
from tests.support.webhooks import ROLLOUT_PATH, SECRET, Receiver, act, deploy, ended, receiving
from tests.support.webhooks import hook as hook  # noqa: PLC0414
from tests.support.webhooks import secured as secured  # noqa: PLC0414
from waypost._base.protocol.routing.rollout_plan import RolloutPlan
from waypost._base.protocol.routing.rollouts import RolloutRequest, RolloutStatus
from waypost._client.registry import core_of
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.rollouts import controller, external_checks, notifications
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost._server.transport import webhooks
from waypost.errors import Invalid

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SMALL_QUEUE = 16


@pytest.fixture(autouse=True)
def limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "TIMEOUT_S", 600)
    monkeypatch.setattr(controller, "DECIDE_NS", 0)
    monkeypatch.setattr(external_checks, "INTERVAL_NS", 0)
    monkeypatch.setattr(notifications, "RETRY_DELAYS_S", (0, 0, 0))
    monkeypatch.setattr(notifications, "QUEUED_MAX", SMALL_QUEUE)


@pytest.fixture
async def server() -> AsyncIterator[LocalServer]:
    async with running_server() as server:
        await deploy(server, "web")
        yield server


async def start(server: LocalServer, service: str = "web", **options: Any) -> RolloutStatus:
    request = RolloutRequest(service, "start", "2", RolloutPlan(**{"steps": (10, 50)} | options))
    return await server.features.rollouts.handle(request)


async def metrics(server: LocalServer, **options: Any) -> dict[str, float]:
    lines = (await server.request("/metrics", **options)).text.splitlines()
    pairs = (line.rsplit(" ", 1) for line in lines if line.startswith("waypost_rollout_"))
    return {name.removeprefix("waypost_rollout_"): float(value) for name, value in pairs}


async def wait_for_count(server: LocalServer, result: str, count: int) -> None:
    async def is_counted() -> bool:
        return (await metrics(server))[f'notifications_total{{result="{result}"}}'] == count

    await wait_until(is_counted, f"{count} notifications have {result}")


async def test_each_step_is_checked_at_once_and_reported(
    server: LocalServer, hook: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(external_checks, "INTERVAL_NS", 10**15)
    async with receiving() as check:
        await start(server, hold_ms=0, check_url=check.url, notify_url=hook.url)
        status = await ended(server)
    await wait_for_count(server, "delivered", 3)

    assert status.state == "completed"
    assert [(body["step"], body["shares"]["2"]) for body in check.bodies] == [(0, 10), (1, 50)]
    assert hook.events == ["started", "step", "completed"]
    assert hook.bodies[1]["text"] == (
        "Rollout of web 2: running at step 2 of 2 with at most 50% of the calls."
    )
    assert SECRET not in str(check.bodies + hook.bodies)


async def test_late_pass_does_not_count_for_the_next_step(
    server: LocalServer, hook: Receiver
) -> None:
    is_released = asyncio.Event()
    hook.before_response = lambda body: asyncio.Future() if body["step"] else is_released.wait()
    await start(server, hold_ms=0, check_url=hook.url)
    await hook.wait_for(1)
    rule = server.node.catalog.routing_rules["web"]
    await server.features.routing.write("web", rule.with_rollout(step=1), rule.revision)
    is_released.set()

    await hook.wait_for(2)

    assert "external check" in (await act(server)).waiting


@pytest.mark.parametrize(
    ("status", "reason"),
    [
        (500, "responded with 500."),
        (429, "responded with 429."),
        (307, "responded with 307, but redirects are not followed."),
    ],
)
async def test_three_failures_roll_back_and_reveal_only_the_status(
    server: LocalServer, hook: Receiver, status: int, reason: str
) -> None:
    hook.status = status
    await start(server, check_url=hook.url)

    final = await ended(server)

    assert final.state == "rolled_back"
    assert final.why.startswith("The external check failed ")
    assert final.why.endswith(f" times in a row. The webhook {reason}")
    assert len(hook.bodies) >= 3


async def test_missing_response_is_a_failure(
    server: LocalServer, hook: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    await start(server, check_url=f"http://127.0.0.1:{free_ports(1)[0]}/{SECRET}")
    assert (await ended(server)).why.endswith("row. The webhook refused the connection.")

    monkeypatch.setattr(webhooks, "TIMEOUT_S", 1)
    hook.before_response = lambda _: asyncio.Future()
    await start(server, check_url=hook.url)
    assert (await ended(server)).why.endswith("row. The webhook did not respond within 1 s.")


@pytest.mark.parametrize("field", ["check_url", "notify_url"])
@pytest.mark.parametrize(
    ("start_of_url", "problem"),
    [
        ("ftp://127.0.0.1/", "not a valid URL"),
        ("http://127.0.0.1/\r\nHost: ", "not a valid URL"),
        ("http://[1.2]/", "not a valid URL"),
        ("http://169.254.169.254/", "may not connect"),
        ("http://[::ffff:169.254.169.254]/", "may not connect"),
        ("http://hooks.invalid/", "cannot resolve"),
    ],
)
async def test_unusable_url_is_rejected_at_the_start(
    server: LocalServer, field: str, start_of_url: str, problem: str
) -> None:
    options: dict[str, Any] = {field: start_of_url + SECRET}
    with pytest.raises(Invalid, match=problem) as caught:
        await start(server, **options)

    assert caught.value.field == field
    assert SECRET not in str(caught.value)
    assert not server.node.catalog.routing_rules


async def test_tenant_reaches_only_its_own_machine(tmp_path: Path, hook: Receiver) -> None:
    (port,) = free_ports(1)
    config = msgspec.structs.replace(secured_config(tmp_path), address=f"127.0.0.1:{port}")
    async with running_server(config, host="0.0.0.0", native_port=port) as server:
        with using_principal(principal_of(server.node, await allow(server, "p", admin=True))):
            await deploy(server, "web")
        tenant = principal_of(server.node, await allow(server, "team", operate=("web",)))
        request = RolloutRequest("web", "start", "2", RolloutPlan(notify_url=hook.url))

        with using_principal(tenant):
            for client in "192.0.2.9", "":
                with pytest.raises(Invalid, match="may not connect"):
                    await server.features.rollouts.handle(request, client)
        token = await allow(server, "near", operate=("web",))
        body = {"version": "2", "notify_url": hook.url}
        relayed = bearer(token) | {"x-forwarded-for": "192.0.2.9"}
        await server.request(ROLLOUT_PATH, 400, method="PUT", json=body, headers=relayed)
        await server.request(ROLLOUT_PATH, method="PUT", json=body, headers=bearer(token))
        await hook.wait_for(1)
        await act(server, "abort")
        async with waypost.connect(connection_string_for(server, token), cache_dir=None) as client:
            await core_of(client).rollout(request)
        await hook.wait_for(3)


async def test_changes_arrive_in_order_although_the_webhook_is_slow(
    server: LocalServer, hook: Receiver
) -> None:
    is_released = asyncio.Event()
    hook.before_response = lambda _: is_released.wait()
    await start(server, notify_url=hook.url)
    for action in "pause", "pause", "resume", "abort":
        await act(server, action)
    await server.features.routing.clear("web")
    is_released.set()

    await wait_for_count(server, "delivered", 4)

    assert hook.events == ["started", "paused", "resumed", "aborted"]
    assert hook.bodies[3]["rollout"]["shares"] == {"1": 100, "2": 0}


async def test_failed_delivery_is_retried_logged_and_counted(
    server: LocalServer, hook: Receiver, caplog: pytest.LogCaptureFixture
) -> None:
    hook.status = 503
    await start(server, notify_url=hook.url)
    await wait_for_count(server, "failed", 1)
    hook.status = 204
    await act(server, "abort")
    await wait_for_count(server, "delivered", 1)

    assert hook.events == ["started"] * 4 + ["aborted"]
    assert "'started' of the rollout of web. The webhook responded with 503." in caplog.text


async def test_pause_by_a_restore_is_reported(tmp_path: Path, hook: Receiver) -> None:
    config = NodeConfig(data_dir=str(tmp_path / "data"))
    async with running_server(config) as server:
        await deploy(server, "web")
        await start(server, notify_url=hook.url)
    force(plan([tmp_path / "data"]))

    async with running_server(config):
        await wait_until(lambda: "paused" in hook.events)

    assert "restored" in hook.bodies[-1]["text"]


async def test_tenant_with_a_full_queue_does_not_delay_another(
    secured: LocalServer, hook: Receiver
) -> None:
    tokens = {name: await allow(secured, name, operate=(name,)) for name in ("web", "mail")}
    is_released = asyncio.Event()
    async with receiving() as slow:
        slow.before_response = lambda _: is_released.wait()
        with using_principal(principal_of(secured.node, tokens["web"])):
            await start(secured, notify_url=slow.url)
            for _ in range(SMALL_QUEUE):
                await act(secured, "pause")
                await act(secured, "resume")
            await act(secured, "abort")
        with using_principal(principal_of(secured.node, tokens["mail"])):
            await start(secured, "mail", notify_url=hook.url)

        await hook.wait_for(1)
        is_released.set()
        await wait_until(lambda: "aborted" in slow.events)

    assert len({each["revision"] for each in slow.bodies}) <= SMALL_QUEUE // 2 + 1


async def test_secrets_in_urls_reach_no_reader(
    secured: LocalServer, hook: Receiver, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "waypost")
    admin, reader = await allow(secured, "root", admin=True), await allow(secured, "reader")
    hook.status, body = 500, {"version": "2", "check_url": hook.url, "notify_url": hook.url}
    async with (
        waypost.connect(connection_string_for(secured, admin), cache_dir=tmp_path / "c") as client,
    ):
        await (service := client.service("web")).ready()
        started = await secured.request(
            ROLLOUT_PATH, method="PUT", json=body, headers=bearer(admin)
        )
        assert started.json()["check_url"] == hook.url.replace(SECRET, "...")
        await ended(secured)
        await wait_until(lambda: "'rolled_back' of the rollout of web." in caplog.text)
        rule = await wait_until(lambda: service._live.live_view.rule)
        seen = [repr(rule)]

    seen.append((await secured.request(ROLLOUT_PATH, headers=bearer(reader))).text)
    paths = "splits", "splits/web", "history", "releases/web", "audit", "overview", "status"
    seen += [
        (await secured.request(f"/api/v1/{each}", headers=bearer(admin))).text for each in paths
    ]
    seen.append((await secured.request("/metrics", headers=bearer(admin))).text)
    await secured.stop()
    audit = "".join(each.read_text() for each in tmp_path.glob("node/audit/**/*.jsonl"))

    assert "rolled_back" in audit
    assert [text for text in (*seen, audit, caplog.text) if SECRET in text] == []


async def test_urls_do_not_reach_a_linked_site(tmp_path: Path, hook: Receiver) -> None:
    async with SiteNetwork(tmp_path) as network:
        b = await network.site("b")
        await deploy(b, "web")
        await start(b, check_url=hook.url, notify_url=hook.url)
        a = await network.site("a", b=(await network.relay(b)).address)

        await catch_up(a)

        rule = a.registry.unfiltered.at_site("b").catalog.routing("web")
        assert rule is not None
        assert rule.rollout is not None
        assert SECRET not in repr(rule)


async def test_metrics_and_problems_show_only_visible_rollouts(secured: LocalServer) -> None:
    reader = bearer(await allow(secured, "reader", resolve=("web",)))
    for service in "web", "mail":
        await start(secured, service)
        await secured.features.rollouts.handle(RolloutRequest(service, "pause"))

    async def problem() -> str:
        problems = (await secured.request("/api/v1/status", headers=reader)).json()["problems"]
        return next((each["message"] for each in problems if each["kind"] == "RolloutPaused"), "")

    assert (await wait_until(problem)).startswith("The rollout of web 2 is paused.")
    found, labels = await metrics(secured, headers=reader), 'service="web",version="2"'
    assert "mail" not in str(found)
    assert found[f'problem{{kind="RolloutPaused",{labels}}}'] == 1
    for state, value in {"running": 0, "paused": 1}.items():
        assert found[f'state{{service="web",state="{state}",version="2"}}'] == value
    assert [found[f"{each}{{{labels}}}"] for each in ("step", "share_ratio")] == [1, 0.1]
