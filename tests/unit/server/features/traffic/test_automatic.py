"""A node rolls out each new version once, and reports the versions that get no calls."""

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import waypost
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, bearer, connection_string_for
from tests.support.waiting import wait_until
from tests.support.webhooks import Receiver, good_calls, receiving
from waypost._protocol.commands import Apply, Command, Deregister, Register, SetRouting
from waypost._protocol.declarations import DeclaredService
from waypost._protocol.rollout_plan import RolloutPlan
from waypost._protocol.routing import RoutingRule
from waypost._server.features.traffic.rollouts import automatic, controller
from waypost._server.registry.auth.principals import principal_of, using_principal
from waypost.model import Instance

pytestmark = pytest.mark.virtual_time


class Web:
    """The service "web" on a secured node."""

    def __init__(self, server: LocalServer, token: str, hook: Receiver) -> None:
        self.server, self.token, self.hook = server, token, hook

    async def write(self, *commands: Command) -> None:
        with using_principal(principal_of(self.server.node, self.token)):
            done = await self.server.registry.write(list(commands))
        assert all(isinstance(outcome, int) for outcome in done.outcomes), done

    async def declare(self, *, is_automatic: bool = True, **values: Any) -> None:
        defaults = {"steps": (10, 100), "hold_ms": 0, "stall_timeout_ms": 600_000}
        plan = RolloutPlan(**defaults | values, notify_url=self.hook.url)
        declared = DeclaredService(rollout=plan, automatic=is_automatic)
        await self.write(Apply("git", {"web": declared}))

    async def start(self, *versions: str) -> None:
        for version in versions:
            await self.write(
                Register(Instance("web", f"i{version}", "127.1.0.1", 9, version=version))
            )

    async def stop(self, *versions: str) -> None:
        await self.write(*(Deregister("web", f"i{version}") for version in versions))

    async def get(self, path: str) -> str:
        return (await self.server.request(path, headers=bearer(self.token))).text

    @property
    def rule(self) -> RoutingRule:
        return self.server.node.catalog.routing_rules["web"]

    async def notified(self, event: str, version: str) -> None:
        def is_about(body: Any) -> bool:
            return version in (body.get("versions") or [body["rollout"]["version"]])

        await wait_until(
            lambda: any(body["event"] == event and is_about(body) for body in self.hook.bodies),
            f"the webhook receives {event} for {version}",
        )


@pytest.fixture
async def web(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Web]:
    for name in "DECIDE_NS", "LISTEN_NS":
        monkeypatch.setattr(controller, name, 0)
    monkeypatch.setattr(automatic, "HELD_MS", 0)
    async with running_server(secured_config(tmp_path / "node")) as server, receiving() as hook:
        web = Web(server, await allow(server, "ci", admin=True), hook)
        await web.start("1")
        yield web


async def test_replaced_version_is_held_only_if_it_is_deployed_again(web: Web) -> None:
    await web.declare()
    async with good_calls(web.server, "web", "ci"):
        await web.start("2")
        await web.notified("completed", "2")
    await web.start("")
    await web.notified("held", "")
    assert web.rule.held == ("",)

    await web.stop("1", "")
    await web.start("1")
    await web.notified("held", "1")

    assert (web.rule.shares, web.rule.held) == ({"1": 0, "2": 100}, ("1",))
    assert web.hook.events == ["started", "step", "completed", "held", "held"]
    assert 'waypost_rollout_held{service="web",version="1"} 1' in await web.get("/metrics")
    assert "Version 1 of web was deployed" in await web.get("/api/v1/history?service=web")


async def test_versions_take_turns_and_a_rollback_stays_visible(web: Web) -> None:
    await web.declare(stall_timeout_ms=1_000)

    await web.start("3", "2")
    await web.notified("rolled_back", "2")

    ended = [body["rollout"]["version"] for body in web.hook.bodies if "rollout" in body]
    assert ended == ["3", "3", "2", "2"]
    await web.declare()
    await web.start("4")
    await web.notified("started", "4")
    series = 'waypost_rollout_state{service="web",version="2",state="rolled_back"} 1'
    assert series in await web.get("/metrics")


async def test_split_does_not_restart_a_failed_version_but_an_operator_can(web: Web) -> None:
    await web.declare(stall_timeout_ms=1_000)
    await web.start("2")
    await web.notified("rolled_back", "2")
    await web.declare()

    await web.write(SetRouting("web", RoutingRule({"1": 100})))
    await web.start("3")
    await web.notified("started", "3")

    assert web.hook.events.count("started") == 2
    async with waypost.connect(connection_string_for(web.server, web.token)) as registry:
        await registry.abort_rollout("web")
        assert (await registry.start_rollout("web", "2")).shares["2"] == 10


async def test_version_after_a_rolling_update_is_rolled_out(web: Web) -> None:
    await web.declare(stall_timeout_ms=1_000)
    await web.start("2")
    await web.notified("started", "2")
    await web.stop("1")
    await web.notified("rolled_back", "2")
    await web.declare()

    await web.start("3")
    await web.notified("started", "3")

    assert web.rule.shares == {"1": 0, "2": 90, "3": 10}
    async with good_calls(web.server, "web", "ci", versions="23"):
        await web.notified("completed", "3")
    assert web.rule.shares == {"1": 0, "2": 0, "3": 100}


async def test_version_that_has_run_alone_regains_the_share(
    web: Web, monkeypatch: pytest.MonkeyPatch
) -> None:
    await web.declare()
    await web.write(SetRouting("web", RoutingRule({"1": 0, "2": 100})))

    monkeypatch.setattr(automatic, "REVERTED_MS", 0)

    await wait_until(lambda: web.rule.shares == {"1": 100, "2": 0})


async def test_version_that_never_becomes_healthy_is_held(web: Web) -> None:
    await web.declare(stall_timeout_ms=1_000)

    await web.write(Register(Instance("web", "i2", "127.1.0.1", 9, version="2"), health="critical"))

    await web.notified("held", "2")
    assert web.rule.rollout is None


async def test_declared_plan_replaces_the_defaults(web: Web) -> None:
    await web.declare(is_automatic=False, hold_ms=1_000, max_slowdown=3)

    async with waypost.connect(connection_string_for(web.server, web.token)) as registry:
        status = await registry.start_rollout("web", "2", max_slowdown=1.25, deadline=60)
        await registry.abort_rollout("web")
    body = {"version": "2", "max_slowdown": 1.25}
    response = await web.server.request(
        "/api/v1/rollouts/web", method="PUT", json=body, headers=bearer(web.token)
    )

    assert (status.steps, status.hold_ms, status.max_slowdown) == ((10, 100), 1_000, 1.25)
    assert (response.json()["hold_ms"], response.json()["max_slowdown"]) == (1_000, 1.25)
    await web.notified("aborted", "2")
