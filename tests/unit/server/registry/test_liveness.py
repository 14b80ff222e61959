"""The detectors and the sweeper of three nodes, with leases of 9 s."""

from unittest.mock import Mock

import pytest

from tests.support.routing import canary_rule, rejecting_rule
from tests.unit.server.registry.liveness_cluster import HOLD_S, Cluster, Provider, S, silence
from waypost._base.protocol.native.commands import (
    Attach,
    Deregister,
    OpenLockSession,
    Register,
    SetHealth,
    SetRouting,
    Suspect,
)
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.registry.sessions.port_evidence import PortState
from waypost.errors import Unavailable
from waypost.model import Instance


def test_dead_provider_is_evicted_after_the_others_return() -> None:
    cluster = Cluster()
    silence(cluster.provide("orders", 3))
    cluster.run(30)

    for session, registered in (("p1", 3), ("p2", 2)):
        cluster.write(Attach(session, "a", 9_000, 2_000))
        cluster.run(1)
        assert cluster.registered("orders") == registered


def test_explicit_departures_take_effect_during_a_silence() -> None:
    cluster = Cluster()
    *silent, killed = cluster.provide("orders", 7)
    silence(silent)
    cluster.run(30)

    killed.close()
    cluster.run(2)
    assert cluster.registered("orders") == 6

    cluster.write(SetHealth("orders", "p1", "draining"), Deregister("orders", "p2"))
    cluster.run(9)
    assert set(cluster.catalog.service("orders") or ()) == {"p3", "p4", "p5", "p6"}


def test_lock_session_expires_on_time_during_a_silence() -> None:
    cluster = Cluster()
    silence(cluster.provide("orders", 3))
    lock_session = OpenLockSession("lock", "", "", 4_500, "release", 0)
    cluster.write(Attach(session_of("lock"), "a", 9_000, 9_000), lock_session)

    cluster.run(11)

    assert cluster.suspects == 3
    assert cluster.catalog.lock_sessions.find("lock") is None


@pytest.mark.slow
def test_hold_time_continues_after_a_leader_change() -> None:
    cluster = Cluster()
    silence(cluster.provide("orders", 3, on="c"))
    cluster.lost.add("c")
    cluster.nodes["a"].on_elected(cluster.now_ns)
    cluster.run(200)

    cluster.writes["a"].can_append, cluster.writes["b"].can_append = False, True
    cluster.nodes["b"].on_elected(cluster.now_ns)
    cluster.run(HOLD_S - 201)
    assert cluster.usable("orders") == 3

    cluster.run(16)
    assert cluster.registered("orders") == 0


@pytest.mark.slow
def test_hold_time_begins_again_when_the_leader_restarts() -> None:
    cluster = Cluster()
    silence(cluster.provide("orders", 3))
    for name in "cba":
        cluster.run(40)
        cluster.restart(name)

    cluster.run(HOLD_S - 1)
    assert cluster.suspects == 3

    cluster.run(2)
    assert cluster.registered("orders") == 0


def test_providers_of_a_lost_node_must_attach_again() -> None:
    cluster = Cluster()
    providers = cluster.provide("orders", 3, on="c")
    cluster.lost.add("c")

    cluster.run(30)

    assert cluster.suspects == 3
    assert all(each.is_closed for each in providers)


@pytest.mark.parametrize("is_outdated", [False, True])
def test_report_that_overtakes_the_handler_closes_the_connection(is_outdated: bool) -> None:
    cluster, attach = Cluster(), Attach("s", "b", 9_000, 2_000)
    provider = Provider(cluster, "s", "b")
    attachment = cluster.write(attach, Register(Instance("orders", "o", "127.0.0.1", 1), "s"))
    cluster.write(Suspect("s", attachment), *([attach] if is_outdated else []))
    (session,) = cluster.catalog.sessions

    cluster.nodes["b"].sessions.track(
        "s", session.attachment, ttl_ms=9_000, grace_ms=2_000, connection=provider, now_ns=S
    )
    cluster.run(4)

    assert provider.is_closed != is_outdated


def test_report_is_repeated_only_after_it_has_failed() -> None:
    cluster = Cluster()
    silence(cluster.provide("orders", 1, on="b"))
    offer = cluster.writes["b"].own.offer = Mock()
    cluster.run(30)
    assert offer.call_count == 1

    offer.call_args.args[1].failed(0, Unavailable("There is no leader."))
    cluster.run(30)
    assert offer.call_count == 2


@pytest.mark.parametrize(("port", "kept"), [("open", 3), ("unknown", 3), ("closed", 0)])
def test_lost_connections_are_kept_unless_the_ports_are_closed(port: PortState, kept: int) -> None:
    cluster = Cluster()
    cluster.test_ports(port)
    for provider in cluster.provide("orders", 3):
        provider.close()

    cluster.run(2)
    assert cluster.usable("orders") == kept

    cluster.run(60)
    assert cluster.usable("orders") == kept


@pytest.mark.parametrize("port", ["open", "closed"])
def test_connections_that_a_firewall_resets_one_by_one_are_kept(port: PortState) -> None:
    cluster = Cluster()
    cluster.test_ports(port)
    for provider in cluster.provide("orders", 3):
        provider.close(was_reset=True)
        cluster.run(3)

    cluster.run(30)

    assert cluster.usable("orders") == 3


@pytest.mark.parametrize(("port", "seconds"), [("closed", 2), ("unknown", 18), ("open", 18)])
def test_single_lost_connection_is_evicted_on_time(port: PortState, seconds: int) -> None:
    cluster = Cluster()
    cluster.test_ports(port)
    cluster.provide("orders", 2)[0].close()

    cluster.run(seconds - 0.5)
    assert (cluster.usable("orders"), cluster.registered("orders")) == (1, 2)

    cluster.run(1)
    assert cluster.registered("orders") == 1


def test_port_that_closes_just_after_its_connection_ends_the_grace_period_on_time() -> None:
    cluster = Cluster()
    ports = cluster.test_ports("open")
    cluster.provide("orders", 1)[0].close()
    cluster.run(0.5)

    ports["p1"] = "closed"
    cluster.run(1.5)

    assert cluster.registered("orders") == 0


@pytest.mark.parametrize("is_disconnected", [False, True])
def test_provider_that_dies_during_a_silence_is_evicted(is_disconnected: bool) -> None:
    cluster = Cluster()
    ports = cluster.test_ports("open")
    for provider in silence(cluster.provide("orders", 3)):
        if is_disconnected:
            provider.close()
    cluster.run(30)

    ports["p1"] = "closed"
    cluster.run(6)

    assert set(cluster.catalog.service("orders") or ()) == {"p2", "p3"}


def test_silent_providers_are_kept_if_a_firewall_has_rejected_every_test() -> None:
    cluster = Cluster()
    cluster.test_ports("closed")
    silence(cluster.provide("orders", 3))

    cluster.run(30)

    assert cluster.usable("orders") == 3


def with_versions(rule: RoutingRule, **counts: int) -> tuple[Cluster, list[Provider]]:
    """Return a cluster with a rule, and the providers in the order of ``counts``."""
    cluster, providers = Cluster(), list[Provider]()
    cluster.write(SetRouting("orders", rule, 0))
    for version, count in counts.items():
        providers += cluster.provide("orders", count, version=version)
    return cluster, providers


@pytest.mark.parametrize(
    "rule",
    [
        RoutingRule({"old": 95, "new": 5}),
        RoutingRule({"old": 100, "new": 0}),
        RoutingRule({"old": 100}),
        canary_rule("new"),
        rejecting_rule("new"),
    ],
)
def test_last_instance_of_a_larger_share_is_kept_for_a_limited_time(rule: RoutingRule) -> None:
    cluster, providers = with_versions(rule, old=1, new=1)
    silence(providers[:1])

    cluster.run(HOLD_S - 1)
    assert [each.suspect for each in cluster.catalog.records("orders")] == [True, False]
    cluster.run(15)
    assert cluster.registered("orders") == 1


@pytest.mark.parametrize("silent", [0, 2], ids=["one of two", "canary"])
@pytest.mark.parametrize("rule", [RoutingRule({"old": 95, "new": 5}), canary_rule("new")])
def test_replaceable_instance_is_evicted_on_time(silent: int, rule: RoutingRule) -> None:
    cluster, providers = with_versions(rule, old=2, new=1, unlisted=1)
    silence([providers[silent]])

    cluster.run(19)

    assert cluster.registered("orders") == 3


def test_last_instance_is_evicted_once_it_has_a_replacement() -> None:
    cluster, providers = with_versions(RoutingRule({"old": 95, "new": 5}), old=1, new=1)
    silence(providers[:1])
    cluster.run(20)

    cluster.provide("orders", 1, version="old")
    cluster.run(3)

    assert (cluster.registered("orders"), cluster.suspects) == (2, 0)


def test_accepted_versions_replace_each_other() -> None:
    cluster, providers = with_versions(rejecting_rule("new"), old=1, older=1, new=1)
    silence(providers[:1])

    cluster.run(19)

    assert cluster.registered("orders") == 2


@pytest.mark.parametrize(
    "rule", [RoutingRule({"old": 50, "new": 50}), canary_rule("new"), rejecting_rule("new")]
)
def test_silent_share_counts_per_version(rule: RoutingRule) -> None:
    cluster, providers = with_versions(rule, old=3, new=9)
    silence(providers[:3])

    cluster.run(30)

    assert cluster.suspects == 3


@pytest.mark.parametrize(("port", "registered"), [("open", 2), ("unknown", 2), ("closed", 1)])
def test_last_instance_outlives_its_connection_unless_its_port_is_closed(
    port: PortState, registered: int
) -> None:
    cluster, providers = with_versions(RoutingRule({"old": 95, "new": 5}), old=1, new=1)
    cluster.test_ports(port)
    providers[0].close()

    cluster.run(30)

    assert cluster.registered("orders") == registered
