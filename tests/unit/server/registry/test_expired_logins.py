"""An expired token only makes its provider silent, but a revocation removes it."""

import pytest

from tests.unit.server.registry.liveness_cluster import Cluster, Provider, silence
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.access.trust_rules import TrustRule
from waypost._base.protocol.native.commands import (
    DropTrustRule,
    LogIn,
    PutTrustRule,
    Register,
    RevokeIdentity,
)
from waypost._server.catalog.access import token_expiry, workloads
from waypost._server.catalog.tables.ownership import Share
from waypost.model import Instance

OWNER = "orders@prod"


def log_in(cluster: Cluster, lifetime_s: int, name: str = OWNER) -> None:
    cluster.write(PutTrustRule(TrustRule("prod", "https://issuer.invalid", "a", (), Grants())))
    catalog = cluster.catalog
    token, until_ms = b"%d" % catalog.revision, catalog.now_ms + lifetime_s * 1000
    cluster.write(LogIn(name, "", catalog.identities.rules["prod"], Grants(), token, until_ms, ""))


def expired(count: int) -> tuple[Cluster, list[Provider]]:
    cluster = Cluster()
    log_in(cluster, 1)
    return cluster, silence(cluster.provide("orders", count, OWNER))


def test_instances_survive_a_restart_and_a_lost_node() -> None:
    cluster, _ = expired(2)
    cluster.run(20)

    cluster.restart("b")
    cluster.lost.add("c")
    cluster.run(60)

    assert cluster.usable("orders") == 2


@pytest.mark.parametrize("command", [RevokeIdentity(OWNER), DropTrustRule("prod")])
def test_revocation_after_the_expiry_is_immediate(command: RevokeIdentity | DropTrustRule) -> None:
    cluster, _ = expired(3)
    cluster.run(20)

    cluster.write(command)

    assert cluster.registered("orders") == 0
    assert not cluster.catalog.identities.by_expired_hash


def test_removed_rule_ends_silent_and_permanent_instances_at_once() -> None:
    cluster = Cluster()
    log_in(cluster, 600)
    silence(cluster.provide("orders", 3, OWNER))
    log_in(cluster, 1, "job@prod")
    cluster.write(Register(Instance("db", "db", "127.0.0.1", 1)))
    cluster.catalog.owners.put(("db", "db"), Share("job@prod", 1))
    cluster.run(2)

    cluster.write(DropTrustRule("prod"))

    assert (cluster.registered("orders"), cluster.registered("db")) == (0, 0)


def test_expired_tokens_and_their_identities_are_forgotten() -> None:
    cluster = Cluster()
    table = cluster.catalog.identities
    for _ in range(3 * token_expiry.EXPIRED_MAX):
        log_in(cluster, 2)
        cluster.run(1)
    assert len(table.by_expired_hash) == token_expiry.EXPIRED_MAX
    cluster.run(3)

    cluster.now_ns += 3_600 * 10**9
    cluster.run(1)

    assert (table.by_name, table.by_expired_hash) == ({}, {})


def test_finished_jobs_do_not_lock_out_new_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "IDENTITIES_MAX", 1_030)
    cluster = Cluster()
    for number in range(40):
        log_in(cluster, 1, name := f"job{number}@prod")
        assert name in cluster.catalog.identities.by_name
        cluster.run(1)
