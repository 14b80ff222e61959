"""Tests for the DNS answers of a service with a routing rule."""

from collections import Counter

import pytest

from tests.support.dns_fakes import DnsApi, instance
from tests.support.routing import canary_rule, rejecting_rule
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._server.api.dns import zone

NAME = "web.service.waypost"


def with_split(shares: dict[str, float], *counts: int) -> DnsApi:
    return with_rule(RoutingRule(shares), *counts)


def with_rule(rule: RoutingRule, *counts: int) -> DnsApi:
    """Serve ``counts[n]`` instances of version n + 1, at 10.VERSION.x.y and the port VERSION."""
    api = DnsApi()
    api.catalog.rules["web"] = rule
    for version, count in enumerate(counts, 1):
        for n in range(count):
            host, tags = f"10.{version}.{n >> 8}.{n & 255}", (f"v{version}",)
            api.catalog.put(
                instance("web", host, host, port=version, version=str(version), tags=tags)
            )
    return api


@pytest.mark.parametrize("counts", [(1, 50, 1), (50, 50, 1), (50, 1, 1), (2_500, 1, 2_500)])
def test_srv_weights_follow_the_split_in_steps_of_256(counts: tuple[int, ...]) -> None:
    reply = with_split({"1": 99, "2": 1}, *counts).query(NAME, "SRV", over_tcp=True)

    sums = Counter[int]()
    for record in reply.rr:
        assert record.rdata.weight % 256 == 0
        sums[record.rdata.port] += record.rdata.weight
    assert not reply.header.tc
    assert set(sums) == {1, 2}
    assert 100 * sums[2] / sums.total() == pytest.approx(1, abs=0.25)


@pytest.mark.slow
def test_addresses_follow_the_shares_of_the_split() -> None:
    api = with_split({"1": 80, "2": 20}, 1, 3, 2)

    firsts = Counter[str]()
    for _ in range(300):
        api.replies.cache.forget()
        versions = [str(record.rdata).split(".")[1] for record in api.query(NAME).rr]
        assert sorted(versions) == ["1", "2", "2", "2"]
        firsts[versions[0]] += 1

    assert firsts["1"] == pytest.approx(240, abs=30)


@pytest.mark.parametrize("kind", ["A", "SRV"])
def test_split_is_ignored_if_no_match_has_a_share(kind: str) -> None:
    api = with_split({"1": 100}, 1, 2)
    assert len(api.query(NAME, kind).rr) == 1
    assert len(api.query(f"v2.{NAME}", kind).rr) == 2

    api.catalog.put(instance("web", "10.1.0.0", version="1"), "critical")

    assert len(api.query(NAME, kind).rr) == 2


def test_versions_divide_a_large_answer_by_their_shares(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(zone, "SPLIT_RECORDS_MAX", 10)

    reply = with_split({"1": 80, "2": 20}, 100, 1, 100).query(NAME, "SRV", over_tcp=True)

    assert Counter(record.rdata.port for record in reply.rr) == {1: 8, 2: 1}


def test_small_share_fills_answer_if_large_one_is_unusable() -> None:
    api = with_split({"1": 99, "2": 1}, 1, 30)

    api.catalog.put(instance("web", "10.1.0.0", version="1"), "critical")

    assert [record.rdata.port for record in api.query(NAME, "SRV", over_tcp=True).rr] == [2] * 30


@pytest.mark.parametrize(
    ("shares", "ports"),
    [({"1": 95, "2": 5}, [1, 2]), ({"1": 100, "2": 0}, [1]), ({"9": 100, "2": 0, "3": 0}, [1])],
)
def test_suspect_version_keeps_its_place(shares: dict[str, float], ports: list[int]) -> None:
    api = with_split(shares, 0, 1, 1)
    api.catalog.put(instance("web", "lost", "10.1.0.0", port=1, version="1"), suspect=True)

    records = sorted(api.query(NAME, "SRV").rr, key=lambda record: -record.rdata.weight)

    assert [record.rdata.port for record in records] == ports
    assert sorted(int(str(each.rdata).split(".")[1]) for each in api.query(NAME).rr) == ports


@pytest.mark.parametrize(
    ("rule", "ports"), [(rejecting_rule("3"), [1, 1, 2]), (RoutingRule(), [1, 1, 2, 3])]
)
def test_instances_of_accepted_versions_are_equal(rule: RoutingRule, ports: list[int]) -> None:
    api = with_rule(rule, 2, 1, 1)

    records = [record.rdata for record in api.query(NAME, "SRV").rr]

    assert sorted(each.port for each in records) == ports
    assert len({each.weight for each in records}) == 1
    assert sorted(int(str(each.rdata).split(".")[1]) for each in api.query(NAME).rr) == ports


@pytest.mark.parametrize(
    ("old", "new", "share"), [(1, 3, 25), (9, 1, 10), (300, 300, 25), (540, 60, 10)]
)
def test_canary_gets_a_limited_share(old: int, new: int, share: float) -> None:
    reply = with_rule(canary_rule("2", 25), old, new).query(NAME, "SRV", over_tcp=True)

    canary = sum(each.rdata.weight for each in reply.rr if each.rdata.port == 2)
    assert 100 * canary / sum(each.rdata.weight for each in reply.rr) == pytest.approx(share, abs=1)
