"""The problems of rollouts and splits, and the reason for each version's share."""

import msgspec
import pytest

import waypost
from tests.support.nodes import running_server
from tests.support.routing import canary_rule, rejecting_rule, write_rule
from tests.support.waiting import wait_until
from tests.unit.client.balance.records import record
from waypost._base.protocol.native.diagnostics import ServiceDetails
from waypost._base.protocol.native.wire import Inspect
from waypost._base.protocol.routing.rules import Rollout, RoutingRule
from waypost._client.registry import core_of
from waypost._server.features.rollouts.explanations import versions_of
from waypost._server.features.rollouts.fleet import Fleet
from waypost._server.features.rollouts.survey import _problems_of

WAITING = RoutingRule(rollout=Rollout("2"))
SPLIT = RoutingRule({"1": 100})


def fleet(versions: str) -> Fleet:
    """Return one instance for each word. "?" marks a suspect instance, and "!" a critical one."""
    return Fleet(
        record(
            f"i{n}",
            version=each[0],
            suspect="?" in each,
            health="critical" if "!" in each else "passing",
        )
        for n, each in enumerate(versions.split())
    )


@pytest.mark.parametrize(
    ("rule", "versions", "minutes", "expected"),
    [
        (rejecting_rule("2"), "1", 14, {"RolloutRolledBack": "2"}),
        (rejecting_rule("2"), "1", 16, {}),
        (rejecting_rule("2"), "1 2", 16, {"RolloutRolledBack": "2"}),
        (rejecting_rule("2"), "1 2 2", 0, {"RolloutRolledBack": "2", "InstancesUnused": ""}),
        (canary_rule("2", state="paused"), "1 2", 0, {"RolloutPaused": "2"}),
        (WAITING, "1", 4, {}),
        (WAITING, "1", 6, {"RolloutStuck": "2"}),
        (WAITING.with_rollout(limit=5), "1 2 2", 6, {}),
        (WAITING.with_rollout(state="aborted"), "1", 6, {}),
        (SPLIT, "1 2 3", 0, {"InstancesUnused": ""}),
        (SPLIT, "1 2 2? 2!", 0, {}),
        (SPLIT, "2 2", 0, {}),
    ],
)
def test_problems_follow_the_rule_and_the_instances(
    rule: RoutingRule, versions: str, minutes: int, expected: dict[str, str]
) -> None:
    assert _problems_of(rule, fleet(versions), minutes * 60_000) == expected


@pytest.mark.parametrize(
    ("rule", "versions", "verdict", "share", "why"),
    [
        (RoutingRule(), "1 1 1 2", "accepted", 25, "follow the instances"),
        (RoutingRule(), "1 2?", "accepted", 0, "are suspect"),
        (RoutingRule(), "1 2!", "accepted", 0, "It has no usable instance"),
        (SPLIT, "1 2", "accepted", 0, "The split gives it 0%"),
        (SPLIT, "2", "accepted", 100, "No version with a share"),
        (canary_rule("3"), "2 3", "accepted", 95, "the remaining calls"),
        (canary_rule("2"), "1 2", "canary", 5, "Step 1"),
        (canary_rule("2", 40), "1 2", "canary", 40, "old instances have gone"),
        (canary_rule("2", 50, step=2), "1 1 1 2", "canary", 25, "share of the healthy"),
        (rejecting_rule("2"), "1? 2", "rejected", 0, "only if no other version"),
        (rejecting_rule("2"), "1! 2", "rejected", 100, "No accepted version"),
    ],
)
def test_each_share_has_a_reason(
    rule: RoutingRule, versions: str, verdict: str, share: float, why: str
) -> None:
    (found,) = (each for each in versions_of(rule, fleet(versions)) if each.version == "2")

    assert (found.verdict, found.share) == (verdict, share)
    assert why in found.why


@pytest.mark.virtual_time
@pytest.mark.grants("operate")
async def test_node_reports_a_rejected_version_until_it_is_promoted() -> None:
    def problems() -> list[str]:
        return [each.message for each in server.node.problems.current() if "web" in each.message]

    async def versions() -> list[tuple[str, str, int, float]]:
        body = await core_of(client).inspect(Inspect("service", "web"))
        details = msgspec.json.decode(body, type=ServiceDetails)
        return [(each.version, each.verdict, each.healthy, each.share) for each in details.versions]

    async with (
        running_server() as server,
        waypost.connect(server.native_address, cache_dir=None) as client,
    ):
        for n, version in enumerate("1222"):
            await server.register("web", f"i{n}", version=version)
        assert await versions() == [("1", "accepted", 1, 25), ("2", "accepted", 3, 75)]

        await write_rule(server, "web", rejecting_rule("2"))

        assert await versions() == [("1", "accepted", 1, 100), ("2", "rejected", 3, 0)]
        assert set(await wait_until(problems)) == {
            "The rollout of web 2 was rolled back.",
            "Most healthy instances of web get no calls because of their version.",
        }
        aborted = rejecting_rule("2").with_rollout(state="aborted")
        await write_rule(server, "web", aborted)
        assert "The rollout of web 2 was aborted, but that version still runs." in problems()
        await write_rule(server, "web", aborted.with_rollout(version="3", state="canceled"))
        assert "The rejected version web 2 still runs." in problems()
        await client.promote_rollout("web", "2")
        await wait_until(lambda: not problems(), "the problems have ended")
