"""Start and control rollouts through the HTTP API of a secured node with a fake clock."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from tests.support.nodes import LocalServer, running_server
from tests.support.secured import bearer
from tests.support.waiting import TIMEOUT_S
from tests.unit.server.api.tokens import ADMIN_TOKEN, enforce, token_for
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.native.commands import Deregister
from waypost._base.protocol.reports.traffic import Counts, InstanceCounts, TrafficReport
from waypost._base.protocol.routing.rollout_plan import RolloutPlan, validate_plan
from waypost._base.protocol.routing.rollouts import RolloutRequest, RolloutStatus
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.cluster.disaster_recovery import force, plan
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.features.rollouts.controller import DECIDE_NS, LISTEN_NS
from waypost._server.features.rollouts.fleet import Fleet
from waypost.errors import Invalid, Rejected
from waypost.testing._controller import FakeClock

ROLLOUT, SPLIT = "/api/v1/rollouts/web", "/api/v1/splits/web"
SLOW_TENANT = "slow-ops"
"""A tenant whose decisions the harness does not wait for."""
GRANTS = {
    "shop": Grants(resolve=("web",)),
    "mail": Grants(resolve=("web",)),
    "ops": Grants(resolve=("web",), operate=("web",)),
    SLOW_TENANT: Grants(resolve=("slow",), operate=("slow",)),
}
GOOD, BAD = 0.0, 0.5
"""The fractions of a consumer's calls to the new version that fail."""
CALLS_PER_S = 200


class Harness:
    """The service "web", whose old version is "1" and whose new version is "2"."""

    def __init__(self, server: LocalServer, clock: FakeClock) -> None:
        self.server, self.clock = server, clock

    @property
    def shares(self) -> dict[str, float]:
        """The shares that consumers follow."""
        catalog = self.server.node.catalog
        return Fleet(catalog.records("web")).shares(catalog.routing("web") or RoutingRule())

    async def add(self, version: str, *numbers: int) -> None:
        for number in numbers:
            host = f"127.1.{version}.{number}"
            await self.server.register("web", f"{version}-{number}", host=host, version=version)

    async def remove(self, version: str, *numbers: int) -> None:
        await self.server.registry.write([Deregister("web", f"{version}-{n}") for n in numbers])

    async def start(self, **options: Any) -> RolloutStatus:
        body = {"version": "2", "steps": [50, 100], "hold_ms": 10_000} | options
        return await self._request("PUT", body)

    async def act(self, action: str, version: str = "") -> RolloutStatus:
        return await self._request("POST", {"action": action, "version": version})

    async def status(self) -> RolloutStatus:
        return await self._request("GET", None)

    async def run(self, seconds: int, **failing: float) -> None:
        """Let time pass, while each named consumer follows the split and reports its calls."""
        for _ in range(seconds):
            new = round(CALLS_PER_S * self.shares.get("2", 0) / 100)
            for name, fraction in failing.items():
                rows = [InstanceCounts("1-1", "1", _counts(CALLS_PER_S - new, GOOD))]
                if new:
                    rows.append(InstanceCounts("2-1", "2", _counts(new, fraction)))
                self.server.features.traffic.report(name, TrafficReport(name, 1_000, {"web": rows}))
            await self._decide()

    async def _decide(self) -> None:
        """Advance the clock to the next decision, and wait until that has been stored."""
        controller = self.server.features.rollouts._controller
        self.clock.move(DECIDE_NS)
        async with asyncio.timeout(TIMEOUT_S):
            while (
                (controller._due_ns or 0) <= self.clock()
                or controller._deciding - {SLOW_TENANT}
                or controller._writing
            ):
                controller._tick()
                await asyncio.sleep(0)

    async def _request(self, method: str, body: object) -> RolloutStatus:
        response = await self.server.request(ROLLOUT, method=method, json=body)
        return msgspec.json.decode(response.content, type=RolloutStatus)


def _counts(calls: int, failing: float) -> Counts:
    errors = round(calls * failing)
    return Counts(calls, errors, {9: calls - errors})


@asynccontextmanager
async def running(node: NodeConfig | None = None) -> AsyncIterator[Harness]:
    clock = FakeClock()
    async with running_server(node, clock=clock) as server:
        if node is None:  # A durable node would also need certificates.
            await enforce(server, GRANTS)
            server.client.headers["authorization"] = f"Bearer {ADMIN_TOKEN}"
        yield Harness(server, clock)


@asynccontextmanager
async def called_service(old: int = 1, new: int = 1) -> AsyncIterator[Harness]:
    """Yield a service with instances of both versions, which "shop" and "mail" have called."""
    async with running() as web:
        await web.add("1", *range(1, old + 1))
        await web.add("2", *range(1, new + 1))
        await web.run(1, shop=GOOD, mail=GOOD)
        yield web


# Evidence


async def test_second_attempt_ignores_a_late_report_about_the_first() -> None:
    async with called_service() as web:
        await web.start()
        await web.run(2, shop=GOOD)
        await web.act("abort")
        await web.start()
        await web.run(1)

        rows = [InstanceCounts("2-1", "2", _counts(1, failing=1))]
        web.server.features.traffic.report("shop", TrafficReport("shop", 3_000, {"web": rows}))
        await web.run(1, shop=GOOD)

        assert (await web.status()).evidence == "0 of its 100 calls failed, against 0 of 100."


@pytest.mark.parametrize(
    ("counts", "evidence"),
    [
        (Counts(20, client_errors=9), "9 of its 20 calls got a client error, against 1 of 20."),
        (Counts(20, client_errors=1), "0 of its 20 calls failed, against 0 of 20."),
        (Counts(20, overdue=2), "2 of its calls had no response after 5 s, against 0."),
        (
            Counts(20, 1, client_errors=9),
            (
                "1 of its 20 calls failed, against 0 of 20. "
                "9 of its 20 calls got a client error, against 1 of 20."
            ),
        ),
    ],
)
async def test_status_shows_the_figures_that_lean_against_the_canary(
    counts: Counts, evidence: str
) -> None:
    async with called_service() as web:
        await web.start()
        await web.run(1)

        old = InstanceCounts("1-1", "1", Counts(20, client_errors=1))
        rows = [old, InstanceCounts("2-1", "2", counts)]
        web.server.features.traffic.report("shop", TrafficReport("shop", 500, {"web": rows}))

        assert (await web.status()).evidence == evidence


# Holds


@pytest.mark.parametrize(
    ("uptime_s", "is_called", "hold_s"),
    [(0, False, 80), (100, True, 80), (100, False, 30)],
    ids=["new node", "called", "silent"],
)
async def test_silence_counts_only_while_the_node_has_listened(
    uptime_s: int, is_called: bool, hold_s: int
) -> None:
    async with running() as web:
        await web.add("1", 1)
        await web.add("2", 1)
        await web.run(uptime_s)
        if is_called:
            await web.run(1, shop=GOOD)

        status = await web.start(steps=[50], hold_ms=None)

    assert (status.hold_ms, status.step_hold_ms) == (None, hold_s * 1000)


# Starting


def test_step_whose_odds_round_to_zero_is_refused() -> None:
    with pytest.raises(Invalid, match=r"from 0\.01 to 100"):
        validate_plan(RolloutPlan(steps=(5e-324, 100)))


@pytest.mark.slow
async def test_repeated_start_follows_the_rollout_until_it_has_ended() -> None:
    async with called_service() as web:
        started = await web.start()
        assert (started.shares, started.warning) == ({"1": 50, "2": 50}, "")
        assert (await web.start()).started_ms == started.started_ms

        await web.run(25, shop=GOOD)

        assert (await web.status()).label == "passed"
        assert (await web.start()).state == "running"


async def test_old_versions_share_the_rest_by_their_instances() -> None:
    async with called_service(old=3, new=2) as web:
        await web.add("0", 1)

        assert (await web.start(steps=[20])).shares == {"0": 20, "1": 60, "2": 20}


async def test_rollout_waits_for_its_version_to_register() -> None:
    async with called_service(new=0) as web:
        await web.start(steps=[5], stall_timeout_ms=1_000)
        await web.run(15, shop=GOOD)
        assert "has not registered" in (await web.status()).waiting

        await web.add("2", 1)

        assert web.shares == {"1": 95, "2": 5}


async def test_rollout_replaces_a_split_and_leaves_none() -> None:
    async with called_service(old=3) as web:
        await web.server.request(SPLIT, method="PUT", json={"shares": {"1": 100}})

        assert (await web.start(steps=[5])).shares == {"1": 95, "2": 5}
        await web.run(15, shop=GOOD)

        assert web.shares == {"1": 75, "2": 25}
        assert (await web.server.request("/api/v1/splits")).json()["splits"] == []


async def test_newer_rollout_overtakes_a_canary() -> None:
    async with called_service() as web:
        await web.start(steps=[5])
        await web.add("3", 1)

        assert (await web.start(version="3", steps=[10])).shares == {"1": 45, "2": 45, "3": 10}
        history = await web.server.request("/api/v1/history?service=web")
        assert "version 2: completed (not measured)" in history.text


async def test_rollout_of_an_older_version_warns() -> None:
    async with called_service() as web:
        assert "a newer version gets most calls" in (await web.start(version="1")).warning


async def test_rollout_of_an_accepted_version_warns() -> None:
    async with called_service() as web:
        assert "already accepted" not in (await web.start()).warning
        await web.act("promote")

        assert "Version 2 was already accepted" in (await web.start()).warning


@pytest.mark.parametrize("version", ["1", "typo"])
async def test_only_a_newer_version_overtakes_a_canary(version: str) -> None:
    async with called_service() as web:
        await web.start()

        with pytest.raises(Rejected, match="First run 'waypost rollout abort /web'"):
            await web.server.features.rollouts.handle(RolloutRequest("web", "start", version))


# Evidence


async def test_caller_of_an_idle_service_stays_a_witness() -> None:
    async with called_service() as web:
        web.clock.move(7_200 * 10**9)
        await web.run(10)
        await web.start()

        await web.run(15, shop=BAD)

        assert (await web.status()).decided_by == ("shop",)


@pytest.mark.parametrize(
    ("earlier", "options", "caller", "state"),
    [
        ("shop", {}, "shop", "rolled_back"),
        ("mail", {}, "shop", "completed"),
        ("mail", {}, "ops", "rolled_back"),
        ("mail", {"witnesses": ["shop"]}, "shop", "rolled_back"),
    ],
)
@pytest.mark.parametrize("starts_first", [True, False])
async def test_caller_that_begins_during_a_rollout_cannot_reject_the_version(
    earlier: str, options: dict[str, Any], caller: str, state: str, starts_first: bool
) -> None:
    async with running() as web:
        await web.add("1", 1)
        web.clock.move(LISTEN_NS)
        await web.run(1, **{earlier: GOOD})
        if starts_first:
            await web.add("2", 1)
        await web.start(**options)
        await web.add("2", 2)
        await web.run(1)

        await web.run(25, **{caller: BAD})

        assert (await web.status()).state == state


@pytest.mark.slow
@pytest.mark.parametrize("outage", ["stopped", "cut off"])
async def test_outage_of_the_registry_neither_ends_nor_advances_a_rollout(
    outage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with called_service() as web:
        await web.start()
        await web.run(2, shop=GOOD)

        with monkeypatch.context() as patch:
            patch.setattr(type(web.server.node), "is_cut_off", outage == "cut off")
            for _ in range(300):
                web.clock.move(DECIDE_NS)
                if outage == "cut off":
                    web.server.features.rollouts._controller._tick()
                    await asyncio.sleep(0)
        await web.run(3, shop=GOOD)
        assert ((await web.status()).state, web.shares["2"]) == ("running", 50)

        await web.run(30, shop=GOOD)
        assert (await web.status()).state == "completed"


async def test_costly_rollout_of_another_tenant_does_not_delay_a_rollback(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with called_service() as web:
        await web.server.register("slow", "s", host="127.1.0.1", version="2")
        headers = bearer(token_for(SLOW_TENANT))
        await web.server.request(
            "/api/v1/rollouts/slow", method="PUT", json={"version": "2"}, headers=headers
        )
        await web.start()
        controller, is_over = web.server.features.rollouts._controller, False
        decide = controller._decide

        def slow_decide(service: str) -> Iterator[None]:
            while service == "slow" and not is_over:
                yield
            yield from decide(service)

        monkeypatch.setattr(controller, "_decide", slow_decide)
        try:
            await web.run(15, shop=BAD)
            assert SLOW_TENANT in controller._deciding
        finally:
            is_over = True

        assert (await web.status()).state == "rolled_back"


@pytest.mark.slow
async def test_resuming_discards_the_evidence() -> None:
    async with called_service() as web:
        await web.start(hold_ms=20_000, on_failure="pause")
        await web.run(15, shop=BAD)
        assert (await web.status()).state == "paused"

        assert (await web.act("resume")).hold_left_ms == 20_000
        await web.run(45, shop=GOOD)

        assert (await web.status()).label == "passed"


# Ending


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_promote_accepts_a_version_at_once(is_rejected: bool) -> None:
    async with called_service() as web:
        await web.start(steps=[5])
        if is_rejected:
            assert (await web.act("abort")).shares == {"1": 100, "2": 0}

        promoted = await web.act("promote", "2" if is_rejected else "")

        assert (promoted.label, promoted.shares) == ("promoted", {"1": 50, "2": 50})


async def test_promote_of_another_version_does_not_end_a_canary() -> None:
    async with called_service() as web:
        await web.start()
        with pytest.raises(Rejected, match="Version 2 is being rolled out"):
            await web.server.features.rollouts.handle(RolloutRequest("web", "promote", "3"))

        await web.act("abort")
        await web.act("promote", "3")
        await web.add("3", 1)

        assert web.shares == {"1": 50, "2": 0, "3": 50}


@pytest.mark.slow
@pytest.mark.parametrize("action", ["resume", "pause"])
@pytest.mark.grants("operate")
async def test_restored_rollout_waits_for_an_operator_however_old_the_data_is(
    action: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = NodeConfig(data_dir=str(tmp_path / "data"))
    async with running(node) as web:
        await web.add("1", 1)
        await web.add("2", 1)
        await web.run(1, shop=GOOD)
        await web.start()
        await web.act(action)
    force(plan([tmp_path / "data"]))
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 86_400 * 10**9)

    async with running(node) as web:
        await web.run(30, shop=GOOD)
        assert ((await web.status()).state, web.shares["2"]) == ("paused", 50)

        await web.act("resume")
        await web.run(30, shop=GOOD)
        assert (await web.status()).state == "completed"
