"""Tests for the rules of the pool that apply to every policy."""

import sys
import threading
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.unit.client.balance.records import record
from waypost._base.protocol.calls.call_settings import DEFAULT_POLICY
from waypost._base.protocol.routing.offers import serving
from waypost._client.balance.endpoint import TrackedEndpoint
from waypost._client.balance.policy_names import POLICIES
from waypost._client.balance.pool import ServicePool
from waypost.errors import Invalid, NoInstance
from waypost.model import HEALTHS, Record

EVERY_POLICY = pytest.mark.parametrize("policy", POLICIES)


def pool_of(policy: str, records: list[Record], *, service: str = "orders") -> ServicePool:
    pool = ServicePool(policy, random=Random(5).random, clock=lambda: 0, service=service)
    pool.replace(records)
    return pool


def no_instance_message(pool: ServicePool) -> str:
    with pytest.raises(NoInstance) as caught:
        pool.pick()
    with pytest.raises(NoInstance) as caught_again:
        pool.pick_except(set())
    assert caught.value.message == caught_again.value.message
    return caught.value.message


def test_policies_are_available_by_name() -> None:
    assert sorted(POLICIES) == [
        "affinity",
        "least_response_time",
        "random",
        "round_robin",
        "weighted",
    ]
    assert DEFAULT_POLICY in POLICIES


def test_unknown_policy_error_lists_valid_names() -> None:
    with pytest.raises(Invalid) as caught:
        ServicePool("fastest", random=lambda: 0.0, clock=lambda: 0)

    assert caught.value.field == "policy"
    assert "'fastest'" in caught.value.message
    assert all(name in caught.value.message for name in POLICIES)


@pytest.mark.slow
@EVERY_POLICY
@given(
    records=st.lists(
        st.builds(
            record,
            st.sampled_from([f"i{i}" for i in range(9)]),
            weight=st.sampled_from([None, 0, 1, 3, 0.3]),
            health=st.sampled_from(HEALTHS),
            suspect=st.booleans(),
        ),
        unique_by=lambda one: one.instance.id,
    )
)
def test_only_resolvable_instances_are_picked(policy: str, records: list[Record]) -> None:
    pool = pool_of(policy, records)
    allowed = {r.instance.id for r in serving(records, None)}

    if not allowed:
        no_instance_message(pool)
    else:
        picked = {pool.pick().id for _ in range(50)}
        retried = {pool.pick_except(set()).id for _ in range(50)}
        assert picked <= allowed
        assert retried <= allowed
        if policy == "round_robin":
            assert picked == allowed


@EVERY_POLICY
def test_record_order_does_not_affect_picks(policy: str) -> None:
    records = [record(f"i{i}", weight=i) for i in range(1, 8)]

    forward = pool_of(policy, records)
    backward = pool_of(policy, records[::-1])

    assert [forward.pick().id for _ in range(50)] == [backward.pick().id for _ in range(50)]


@EVERY_POLICY
def test_drained_instance_is_no_longer_picked(policy: str) -> None:
    pool = pool_of(policy, [record(i, weight=2) for i in "abc"])
    pool.pick()

    pool.replace([record("a", weight=2), record("b", weight=0), record("c", health="draining")])

    assert {pool.pick().id for _ in range(50)} == {"a"}


@EVERY_POLICY
def test_suspect_is_picked_only_without_healthy_instance(policy: str) -> None:
    pool = pool_of(policy, [record("a", suspect=True), record("b")])
    assert {pool.pick().id for _ in range(50)} == {"b"}

    pool.replace([record("a", suspect=True), record("b", health="critical")])

    assert {pool.pick().id for _ in range(50)} == {"a"}


@EVERY_POLICY
@pytest.mark.parametrize("n", [1, 2, 5, 64, 65, 300])
def test_retry_never_repeats_an_instance(policy: str, n: int) -> None:
    pool = pool_of(policy, [record(f"i{i:03}") for i in range(n)])
    tried: set[str] = set()

    for _ in range(n):
        endpoint = pool.pick_except(tried)
        assert endpoint.id not in tried
        tried.add(endpoint.id)

    with pytest.raises(NoInstance, match=f"tried all {n} available instances of orders"):
        pool.pick_except(tried)


@EVERY_POLICY
def test_endpoint_statistics_survive_a_pool_update(policy: str) -> None:
    pool = pool_of(policy, [record("a"), record("b")])
    a = pool.endpoints[0]
    pool.start(a)
    pool.start(a)
    pool.finish(a, 7_000_000, "failed_after_sending")
    statistics = a.sampled_at_ns, a.failed_at_ns, a.cost

    pool.replace([record("a", weight=3, health="warning"), record("c")])

    assert pool.endpoints[0] is a
    assert a.instance.weight == 3
    assert a.in_flight == 1
    assert (a.sampled_at_ns, a.failed_at_ns, a.cost) == statistics
    assert a.failed_at_ns is not None


def test_temporarily_unhealthy_instance_keeps_open_calls() -> None:
    pool = pool_of("least_response_time", [record("a"), record("b")])
    a = pool.endpoints[0]
    pool.start(a)

    pool.replace([record("a", health="critical"), record("b")])
    assert a not in pool.endpoints
    pool.replace([record("a"), record("b")])

    assert pool.endpoints[0] is a
    assert a.in_flight == 1


def test_new_incarnation_gets_fresh_statistics() -> None:
    pool = pool_of("least_response_time", [record("a"), record("b")])
    old = pool.endpoints[0]
    pool.start(old)

    pool.replace([record("a", incarnation=2), record("b")])

    new = pool.endpoints[0]
    assert new is not old
    assert new.in_flight == 0
    pool.finish(old, 1, "failed_after_sending")
    assert (old.in_flight, new.in_flight, new.failed_at_ns) == (0, 0, None)


@pytest.mark.parametrize("seed", range(5))
def test_new_instance_gets_fair_share_of_burst(seed: int) -> None:
    pool = ServicePool("least_response_time", random=Random(seed).random, clock=lambda: 0)
    names = [f"i{i:02}" for i in range(20)]
    pool.replace([record(name) for name in names])
    for endpoint in pool.endpoints:
        pool.start(endpoint)
        pool.finish(endpoint, 50_000_000, "success")

    pool.replace([record(name) for name in [*names, "new"]])
    for _ in range(210):
        pool.start(pool.pick())

    assert 7 <= pool.endpoints[-1].in_flight <= 13


@pytest.mark.slow
@EVERY_POLICY
def test_pick_during_replace_sees_old_or_new_instances(policy: str) -> None:
    sets = [[record(i, weight=ord(i)) for i in ids] for ids in ("abc", "x", "")]
    pool = pool_of(policy, sets[0])
    is_over = threading.Event()

    def change() -> None:
        try:
            for turn in range(3_000):
                pool.replace(sets[turn % 3])
        finally:
            is_over.set()

    changer = threading.Thread(target=change)
    switched_after_s = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        changer.start()
        picked: set[str] = set()
        while not is_over.is_set():
            try:
                picked.add(pool.pick().id)
            except NoInstance as error:
                picked.add(error.message[:38])
        changer.join()
    finally:
        sys.setswitchinterval(switched_after_s)

    assert picked <= {*"abcx", "No instance of orders is registered. S"}


@pytest.mark.slow
@given(st.data())
def test_open_calls_are_counted_exactly(data: st.DataObject) -> None:
    pool = pool_of("least_response_time", [record(f"i{i}") for i in range(4)])
    open_calls: list[TrackedEndpoint] = []

    for _ in range(data.draw(st.integers(0, 40))):
        match data.draw(st.sampled_from(["start", "finish", "abandon", "replace"])):
            case "start":
                endpoint = pool.pick()
                pool.start(endpoint)
                open_calls.append(endpoint)
            case "replace":
                out = data.draw(st.integers(0, 3))
                pool.replace([record(f"i{i}") for i in range(4) if i != out])
            case how if open_calls:
                endpoint = open_calls.pop(data.draw(st.integers(0, len(open_calls) - 1)))
                if how == "finish":
                    pool.finish(
                        endpoint,
                        1_000,
                        data.draw(st.sampled_from(("success", "failed_after_sending"))),
                    )
                else:
                    pool.abandon(endpoint)
            case _:
                pass

        seen = {*open_calls, *pool.endpoints}
        assert all(endpoint.in_flight == open_calls.count(endpoint) for endpoint in seen)


def test_call_can_be_finished_only_once() -> None:
    pool = pool_of("random", [record("a")])
    endpoint = pool.pick()
    pool.start(endpoint)
    pool.finish(endpoint, 5, "success")

    with pytest.raises(AssertionError, match="ended once"):
        pool.finish(endpoint, 5, "success")


def test_abandoning_unsent_call_changes_no_statistics() -> None:
    pool = pool_of("least_response_time", [record("a")])
    endpoint = pool.pick()
    pool.start(endpoint)

    pool.abandon(endpoint)

    assert (endpoint.in_flight, endpoint.sampled_at_ns, endpoint.abandoned_wait_ns) == (0, None, 0)


def test_new_pool_has_no_instance() -> None:
    pool = ServicePool("random", random=lambda: 0.0, clock=lambda: 0)

    assert no_instance_message(pool).startswith(
        "No instance of this service is registered. Start a provider"
    )


@EVERY_POLICY
def test_error_reports_that_no_instance_is_registered(policy: str) -> None:
    pool = pool_of(policy, [record("a")])
    pool.replace([])

    assert no_instance_message(pool).startswith(
        "No instance of orders is registered. Start a provider"
    )


@EVERY_POLICY
def test_error_reports_that_all_instances_are_drained(policy: str) -> None:
    pool = pool_of(policy, [record("a", weight=0), record("b", health="draining")])

    assert no_instance_message(pool).startswith(
        "All instances of orders are drained (2 of 2). Undo a drain"
    )


@EVERY_POLICY
def test_error_reports_why_no_instance_is_healthy(policy: str) -> None:
    pool = pool_of(
        policy,
        [
            record("a", weight=0),
            record("b", health="critical", why="connection refused"),
            record("c", health="critical"),
            record("d", health="starting"),
        ],
    )

    assert no_instance_message(pool).startswith(
        "No instance of orders is healthy (2 critical, 1 drained, 1 starting). "
        "Instance 'b' is critical: connection refused. Fix the failing health checks"
    )


@EVERY_POLICY
def test_picks_resume_when_instance_recovers(policy: str) -> None:
    pool = pool_of(policy, [record("a", health="critical")])
    no_instance_message(pool)

    pool.replace([record("a")])

    assert pool.pick().id == "a"
    assert repr(pool.pick()) == "Endpoint('a', in_flight=0)"


def test_error_reports_instances_excluded_by_filters() -> None:
    pool = ServicePool("random", random=lambda: 0.5, clock=lambda: 0, service="orders")
    pool.replace([], excluded=2)

    assert no_instance_message(pool).startswith(
        "No instance of orders matches the filters (2 registered)."
    )


def test_panic_omits_a_failed_suspect() -> None:
    pool = ServicePool("round_robin", random=lambda: 0.5, clock=lambda: 0, panic=True)

    pool.replace([record("a", health="critical", suspect=True), record("b", health="critical")])

    assert [each.id for each in pool.endpoints] == ["b"]
