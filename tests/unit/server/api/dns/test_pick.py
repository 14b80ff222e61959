"""Tests for pick names, whose answer is one instance."""

from collections import Counter

import pytest
from dnslib import RCODE

from tests.support.dns_client import running_dns
from tests.support.dns_fakes import DnsApi, answer_texts, code, instance, with_instances
from tests.unit.server.api.tokens import enforce
from waypost._base.protocol.access.identities import Grants
from waypost._base.protocol.calls.service_hosts import Candidate
from waypost._base.protocol.native.admin_wire import AccessRequest
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.calls.router import candidates_of

NAME = "web.pick.waypost"


def picks(api: DnsApi, count: int, kind: str = "A") -> Counter[str]:
    counts = Counter[str]()
    for _ in range(count):
        reply = api.query(NAME, kind)
        assert not reply.header.tc
        (text,) = answer_texts(reply)
        counts[text] += 1
    return counts


@pytest.mark.parametrize(
    "name",
    [
        "v2.web.pick.waypost",
        "v2.WEB.Pick.dc1.consul",
        "v2.web.pick.dc1.dc.waypost",
        "_web._v2.pick.waypost",
        "web.pick.team.ns.waypost",
        "v2.web.pick.team.ns.dc1.waypost",
    ],
)
def test_pick_takes_the_place_of_service(name: str) -> None:
    api = DnsApi()
    api.catalog.put(instance("web", "other", "10.0.0.9", weight=1_000))
    for service in "web", "team/web":
        for host in "10.0.0.1", "10.0.0.2":
            api.catalog.put(instance(service, host, host, tags=("v2",)))

    assert answer_texts(api.query(name)) in (["10.0.0.1"], ["10.0.0.2"])
    labels = name.split(".")
    for start in range(1, len(labels)):  # A resolver may ask for each of these first (RFC 9156).
        assert code(api.query(".".join(labels[start:]))) == "NOERROR"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["A", "SRV"])
def test_picks_follow_weights_and_shares(kind: str) -> None:
    api = DnsApi()
    api.catalog.rules["web"] = RoutingRule({"1": 80, "2": 20})
    for at, (version, weight) in enumerate([("1", 3), ("1", 1), ("2", 50), ("3", 1)]):
        api.catalog.put(instance("web", f"i{at}", f"10.0.0.{at}", version=version, weight=weight))

    assert sorted(picks(api, 1_000, kind).values()) == pytest.approx([200, 200, 600], abs=50)


@pytest.mark.slow
def test_pick_reaches_all_parts_of_a_large_service() -> None:
    counts = picks(with_instances(5_000), 500)

    assert len(counts) > 450
    assert len({address.split(".")[2] for address in counts}) == 20


def test_pick_is_one_record_of_the_list() -> None:
    api = DnsApi()
    api.catalog.put(instance("web", "a", "a.example.org"))
    assert picks(api, 1).keys() == {"a.example.org."}

    api.catalog.put(instance("web", "b", "10.0.0.1"))
    assert not api.query(NAME, "AAAA").rr
    api.catalog.put(instance("web", "c", "fd00::1"))
    assert picks(api, 10).keys() == {"10.0.0.1"}
    assert picks(api, 10, "AAAA").keys() == {"fd00::1"}


@pytest.mark.parametrize("service", ["web.pick", "web.pick.dc1", "web.pick.x", "pick"])
def test_service_with_pick_in_its_name_wins(service: str) -> None:
    api = with_instances(3)
    api.query(f"{service}.waypost")  # This fills the cache.
    for host in "10.1.0.1", "10.1.0.2":
        api.catalog.put(instance(service, host, host))

    assert answer_texts(api.query(f"{service}.waypost")) == ["10.1.0.1", "10.1.0.2"]


async def test_pick_needs_only_the_grant_for_its_service() -> None:
    async with running_dns() as dns:
        for service in "web", "vault":
            await dns.register(service, "a", "127.0.0.2")
        await enforce(dns.server, {})
        grants = Grants(resolve=("web", "gone"))
        await dns.features.identities.handle(AccessRequest("allow", "dns", grants))

        for service, expected in ("web", "NOERROR"), ("gone", "NXDOMAIN"), ("vault", "REFUSED"):
            reply = await dns.query(f"{service}.pick.waypost")
            assert RCODE[reply.header.rcode] == expected


@pytest.mark.parametrize(
    ("host", "services"),
    [
        ("web.pick.waypost", ["web.pick", "web"]),
        ("web.pick.west.waypost", ["web.pick.west", "web.west"]),
        ("web.pick.team.ns.dc1.waypost", ["web.pick.team.ns", "team/web"]),
    ],
)
def test_call_treats_a_pick_name_as_its_service(host: str, services: list[str]) -> None:
    assert candidates_of(host, only_site="dc1") == list(map(Candidate, services))
