"""The detectors and the sweeper of three nodes, with leases of 9 s."""

from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from tests.support.routing import canary_rule, rejecting_rule
from waypost._base.protocol.native.commands import (
    Attach,
    Command,
    Deregister,
    LogBatch,
    OpenLockSession,
    Register,
    SetHealth,
    SetRouting,
    Suspect,
    decode_part,
)
from waypost._base.protocol.routing.offers import serving
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.catalog.apply import apply_entry
from waypost._server.catalog.keys.lock_sessions import session_of
from waypost._server.catalog.state import Catalog
from waypost._server.catalog.tables.ownership import Share
from waypost._server.registry.sessions.leases import TrackedSession, TrackedSessions
from waypost._server.registry.sessions.liveness import Liveness
from waypost._server.registry.sessions.port_evidence import PortState
from waypost._server.registry.writes.cluster_time import ClusterClock
from waypost._server.registry.writes.own import OwnWrites
from waypost.errors import Unavailable
from waypost.model import Instance

S = 1_000_000_000
HOLD_S = 300


class Provider:
    """The connection of a provider, which responds to pings unless it is silent."""

    def __init__(self, cluster: Cluster, session: str, node: str) -> None:
        self.cluster, self.session, self.node = cluster, session, node
        self.last_contact_ns = cluster.now_ns
        self.is_silent = self.was_reset = self.is_closed = False

    def ping(self) -> None:
        if not self.is_silent:
            self.last_contact_ns = self.cluster.now_ns

    def session_moved(self) -> None:
        self.is_closed = True

    session_expired = session_moved

    def close(self, *, was_reset: bool = False) -> None:
        self.was_reset = was_reset
        sessions = self.cluster.nodes[self.node].sessions
        sessions.begin_grace_period(self, self.session, self.cluster.now_ns)


class Cluster:
    """Three nodes that apply each write at the end of the tick in which it was proposed."""

    def __init__(self) -> None:
        self.now_ns = S
        self.catalog = Catalog()
        self.lost: set[str] = set()
        self._proposed: list[tuple[list[Command], Any]] = []
        self._providers = 0
        self._tests: list[Callable[[], None]] = []
        self.writes = {name: self._write_queue(name) for name in "abc"}
        self.nodes = {name: self._liveness(name) for name in self.writes}

    def _write_queue(self, name: str) -> Any:
        def offer(part: bytes, listener: Any, *_: object) -> None:
            self._proposed.append((decode_part(part), listener))

        return SimpleNamespace(
            catalog=self.catalog,
            own=OwnWrites(offer),
            can_append=name == "a",
            leader_nid=1,
            cluster_ms=lambda now_ns: now_ns // 1_000_000,
            cluster_clock=ClusterClock(lambda: 0),
        )

    def _liveness(self, name: str) -> Liveness:
        return Liveness(
            name,
            self.writes[name],
            lambda: self.now_ns,
            is_cut_off=lambda: False,
            hold_ms=HOLD_S * 1000,
            move_clients=lambda: None,
            last_contact_ns=lambda other: 0 if other in self.lost else self.now_ns,
        )

    def write(self, *commands: Command) -> Any:
        batch = LogBatch(self.now_ns // 1_000_000, [list(commands)])
        applied = apply_entry(self.catalog, self.catalog.revision + 1, batch)
        for node in self.nodes.values():
            node.on_applied(applied)
        return applied.outcomes[0][0]

    def provide(
        self, service: str, count: int, owner: str = "", on: str = "abc", version: str = ""
    ) -> list[Provider]:
        providers = []
        for _ in range(count):
            self._providers += 1
            name, node = f"p{self._providers}", on[self._providers % len(on)]
            register = Register(
                Instance(service, name, "127.0.0.1", self._providers, version=version), name
            )
            attachment = self.write(Attach(name, node, 9_000, 2_000), register)
            self.catalog.owners.put((service, name), Share(owner, 1))
            providers.append(provider := Provider(self, name, node))
            self.nodes[node].sessions.track(
                name,
                attachment,
                ttl_ms=9_000,
                grace_ms=2_000,
                connection=provider,
                now_ns=self.now_ns,
            )
        return providers

    def run(self, seconds: float) -> None:
        for _ in range(int(seconds * 2)):
            while self._tests:
                self._tests.pop()()
            self.now_ns += S // 2
            for name, node in self.nodes.items():
                if name not in self.lost:
                    node.tick(self.now_ns)
            proposed, self._proposed = self._proposed, []
            for commands, listener in proposed:
                listener.completed(0, 0, [self.write(*commands)])

    def test_ports(self, state: PortState) -> dict[str, PortState]:
        """Let the nodes test ports, and return the states that replace ``state`` for a session."""
        states: dict[str, PortState] = {}

        def test(sessions: TrackedSessions, held: TrackedSession) -> None:
            self._tests.append(
                lambda: sessions.record_port_test(
                    held, "remote", states.get(held.id, state), self.now_ns
                )
            )

        for node in self.nodes.values():
            node.sessions.test_port = partial(test, node.sessions)
        return states

    def restart(self, name: str) -> None:
        self.nodes[name] = self._liveness(name)
        self.nodes[name].reconcile(self.now_ns)

    def usable(self, service: str) -> int:
        return len(serving(self.catalog.records(service), None))

    def registered(self, service: str) -> int:
        return len(self.catalog.rows(service))

    @property
    def suspects(self) -> int:
        return len(self.catalog.services.suspects)


def silence(providers: list[Provider]) -> list[Provider]:
    for provider in providers:
        provider.is_silent = True
    return providers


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
