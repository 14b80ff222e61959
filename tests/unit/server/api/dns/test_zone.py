"""Tests for the answers to each kind of name in the DNS zone."""

from collections import Counter

import pytest
from dnslib import QTYPE

from tests.unit.server.api.dns.world import DnsApi, answer_texts, code, instance
from waypost._server.api.dns.settings import DnsSettings
from waypost.model import Health


@pytest.fixture
def api() -> DnsApi:
    api = DnsApi()
    api.known.put(instance("web", "a", "10.0.0.1", port=8001, tags=("v1", "Blue")))
    api.known.put(instance("web", "b", "10.0.0.2", port=8002, tags=("v2",)))
    return api


@pytest.mark.parametrize(
    "name",
    [
        "web.service.waypost",
        "web.service.consul",
        "web.service.dc1.consul",
        "web.service.dc1.dc.consul",
        "WEB.Service.Waypost",
        "_web._tcp.service.waypost",
        "_web._udp.waypost",
        "_web._tcp.dc1.consul",
    ],
)
def test_a_service_is_found_under_each_of_its_names(api: DnsApi, name: str) -> None:
    assert answer_texts(api.query(name)) == ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize(
    "name", ["v1.web.service.waypost", "blue.web.service.waypost", "_web._v1.service.waypost"]
)
def test_a_tag_narrows_it_down_whatever_its_case(api: DnsApi, name: str) -> None:
    assert answer_texts(api.query(name)) == ["10.0.0.1"]


def test_a_namespaced_service_is_meant_before_a_tag(api: DnsApi) -> None:
    api.known.put(instance("team-a", "t", "10.0.1.1", tags=("orders", "blue.orders")))

    assert answer_texts(api.query("orders.team-a.service.waypost")) == ["10.0.1.1"]

    api.known.put(instance("team-a/orders", "o", "10.0.1.2", tags=("blue",)))

    assert answer_texts(api.query("orders.team-a.service.waypost")) == ["10.0.1.2"]
    assert answer_texts(api.query("blue.orders.team-a.service.waypost")) == ["10.0.1.2"]
    assert answer_texts(api.query("_orders._tcp.team-a.service.waypost")) == ["10.0.1.2"]
    assert answer_texts(api.query("team-a.service.waypost")) == ["10.0.1.1"]


def test_srv_tells_ports_and_weights_and_its_targets_resolve(api: DnsApi) -> None:
    api.known.put(instance("web", "c", "::1", port=8003, weight=7))

    reply = api.query("web.service.consul", "SRV", edns=1232)

    assert answer_texts(reply) == [
        "1 1792 8003 00000000000000000000000000000001.addr.consul.",
        "1 256 8001 0a000001.addr.consul.",
        "1 256 8002 0a000002.addr.consul.",
    ]
    beside = {str(r.rname): str(r.rdata) for r in reply.ar if r.rtype != QTYPE.OPT}
    for record in reply.rr:
        target = str(record.rdata.target)
        kind = "AAAA" if ":" in beside[target] else "A"
        assert answer_texts(api.query(target, kind)) == [beside[target]]


def test_weights_with_fractions_keep_their_proportions(api: DnsApi) -> None:
    api.known.put(instance("half", "a", weight=0.5, port=1))
    api.known.put(instance("half", "b", weight=2, port=2))

    weights = {r.rdata.port: r.rdata.weight for r in api.query("half.service.waypost", "SRV").rr}

    assert weights == {1: 16_320, 2: 65_280}


@pytest.mark.parametrize(
    "declared", [(1, 2, 5), (1, 255), (10, 30), (100, 200, 300), (0.1, 0.2, 0.5), (1_000, 3_000)]
)
def test_haproxy_which_divides_weights_by_256_sees_their_ratio(
    api: DnsApi, declared: tuple[float, ...]
) -> None:
    for port, weight in enumerate(declared, 1):
        api.known.put(instance("mix", f"m{port}", weight=weight, port=port))

    answer_texts = {
        r.rdata.port: r.rdata.weight for r in api.query("mix.service.waypost", "SRV").rr
    }
    read = [-(-answer_texts[port] // 256) for port in range(1, len(declared) + 1)]

    assert [each / read[0] for each in read] == pytest.approx(
        [each / declared[0] for each in declared], rel=0.02
    )


def test_weights_that_are_all_the_same_are_told_as_they_are(api: DnsApi) -> None:
    for port in (1, 2):
        api.known.put(instance("even", f"e{port}", weight=7, port=port))

    assert {r.rdata.weight for r in api.query("even.service.waypost", "SRV").rr} == {7}


@pytest.mark.parametrize("health", ["critical", "starting", "draining"])
def test_unusable_instances_are_omitted(api: DnsApi, health: Health) -> None:
    api.known.put(instance("web", "b", "10.0.0.2"), health)

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1"]

    api.known.put(instance("web", "a", "10.0.0.1"), health)

    assert code(api.query("web.service.waypost")) == "NXDOMAIN"


def test_a_weight_of_nothing_and_a_suspect_are_left_out_and_a_suspect_is_the_last_resort(
    api: DnsApi,
) -> None:
    api.known.put(instance("web", "a", "10.0.0.1", weight=0))
    api.known.put(instance("web", "c", "10.0.0.3"), suspect=True)

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.2"]

    api.known.drop("web", "b")

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.3"]


def test_one_that_warns_stays_with_the_least_weight(api: DnsApi) -> None:
    api.known.put(instance("web", "a", "10.0.0.1", port=8001, weight=9), "warning")

    weights = {r.rdata.port: r.rdata.weight for r in api.query("web.service.waypost", "SRV").rr}

    assert weights == {8001: 1, 8002: 1}


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("web.service.waypost", "AAAA"),
        ("web.service.waypost", "TXT"),
        ("0a000001.addr.waypost", "AAAA"),
        ("waypost", "A"),
        ("service.waypost", "A"),
        ("dc1.consul", "A"),
        ("ns.waypost", "MX"),
    ],
)
def test_a_name_without_the_type_is_no_data(api: DnsApi, name: str, kind: str) -> None:
    reply = api.query(name, kind)

    assert (code(reply), reply.rr, len(reply.auth)) == ("NOERROR", [], 1)
    assert reply.auth[0].rtype == QTYPE.SOA


@pytest.mark.parametrize(
    "name",
    [
        "nobody.service.waypost",
        "v9.web.service.waypost",
        "web.service.dc2.waypost",
        "web.waypost",
        "x.node.waypost",
        "0a00000.addr.waypost",
        "0a0000zz.addr.waypost",
        "query.consul",
    ],
)
def test_a_name_that_is_not_there_says_so_with_the_zone_s_soa(api: DnsApi, name: str) -> None:
    reply = api.query(name)

    assert (code(reply), reply.header.aa) == ("NXDOMAIN", 1)
    assert str(reply.auth[0].rname) == name.rsplit(".", 1)[1] + "."
    assert reply.auth[0].rdata.times[0] == api.known.revision


@pytest.mark.parametrize(
    "name",
    ["q.query", "_q._tcp.query", "web.connect.dc1", "web.virtual", "web.service.east.peer"],
)
def test_unsupported_consul_lookup_is_refused(api: DnsApi, name: str) -> None:
    assert code(api.query(f"{name}.consul")) == "REFUSED"


@pytest.mark.parametrize("name", ["example.org", ".", "waypost.example", "1.0.0.10.in-addr.arpa"])
def test_somebody_else_s_name_is_refused(api: DnsApi, name: str) -> None:
    reply = api.query(name)

    assert (code(reply), reply.header.aa, reply.auth) == ("REFUSED", 0, [])


def test_a_host_name_is_an_alias_and_only_one_is_told(api: DnsApi) -> None:
    api.known.put(instance("ext", "a", "one.example"))
    api.known.put(instance("ext", "b", "two.example", weight=3))

    seen = Counter(
        answer_texts(api.query("ext.service.waypost", kind))[0] for kind in ["A", "AAAA"] * 200
    )

    assert set(seen) == {"one.example.", "two.example."}
    assert seen["two.example."] > seen["one.example."]
    assert answer_texts(api.query("ext.service.waypost", "SRV")) == [
        "1 256 80 one.example.",
        "1 768 80 two.example.",
    ]
    assert api.query("ext.service.waypost", "TXT").rr == []


def test_addresses_go_before_aliases_and_localhost_is_an_address(api: DnsApi) -> None:
    api.known.put(instance("mixed", "a", "one.example"))
    api.known.put(instance("mixed", "b", "localhost"))
    api.known.put(instance("mixed", "c", "fe80::1%eth0"))

    assert answer_texts(api.query("mixed.service.waypost")) == ["127.0.0.1"]
    assert api.query("mixed.service.waypost", "AAAA").rr == []


def test_an_address_of_several_instances_is_told_once(api: DnsApi) -> None:
    api.known.put(instance("web", "c", "10.0.0.2", port=9000))

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1", "10.0.0.2"]
    srv = api.query("web.service.waypost", "SRV", edns=1232)
    assert len(srv.rr) == 3
    assert len([each for each in srv.ar if each.rtype == QTYPE.A]) == 2


def test_any_is_answered_with_the_addresses(api: DnsApi) -> None:
    assert answer_texts(api.query("web.service.waypost", "ANY")) == ["10.0.0.1", "10.0.0.2"]


def test_the_domain_has_a_name_server_that_resolves(api: DnsApi) -> None:
    reply = api.query("waypost", "NS")

    assert answer_texts(reply) == ["ns.waypost."]
    assert [str(each.rdata) for each in reply.ar] == ["127.0.0.1"]
    assert answer_texts(api.query("ns.waypost")) == ["127.0.0.1"]
    assert api.query("consul", "SOA").rr[0].rdata.times[0] == api.known.revision


def test_a_node_and_an_address_are_found_backwards_and_forwards(api: DnsApi) -> None:
    api.known.nodes["db.east"] = ["10.9.0.1", "::9"]
    api.known.meta["db.east"] = {"rack": "7", "note": "x" * 300}
    api.known.addresses[b"\x0a\0\0\1"] = ["web", "team-a/orders"]

    assert answer_texts(api.query("db.east.node.waypost")) == ["10.9.0.1"]
    assert answer_texts(api.query("db.east.node.dc1.consul", "AAAA")) == ["::9"]
    assert answer_texts(api.query("db.east.node.waypost", "TXT")) == [
        f'"note={"x" * 250}","{"x" * 50}"',
        '"rack=7"',
    ]
    assert answer_texts(api.query("1.0.0.10.in-addr.arpa", "PTR")) == [
        "orders.team-a.service.dc1.consul.",
        "web.service.dc1.consul.",
    ]


def test_ttls_are_those_that_were_set() -> None:
    api = DnsApi(DnsSettings(ttl_s=5, ttls_s={"web": 30}))
    api.known.put(instance("web", "a"))
    api.known.put(instance("other", "a"))

    assert api.query("web.service.waypost").rr[0].ttl == 30
    assert api.query("other.service.waypost").rr[0].ttl == 5
    nobody = api.query("nobody.service.waypost").auth[0]
    assert (nobody.ttl, nobody.rdata.times[4]) == (5, 5)


def test_a_node_that_heard_nothing_for_long_tells_what_it_knows_and_denies_nothing(
    api: DnsApi,
) -> None:
    assert code(api.query("nobody.service.waypost")) == "NXDOMAIN"

    api.known.age_ms = 60_000

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1", "10.0.0.2"]
    assert code(api.query("nobody.service.waypost")) == "SERVFAIL"

    api.known.age_ms = 0

    assert code(api.query("nobody.service.waypost")) == "NXDOMAIN"


def test_domain_and_datacenter_have_the_names_that_they_were_given() -> None:
    api = DnsApi(DnsSettings(domains=("sd.example.org", "consul"), datacenter="eu1"))
    api.known.put(instance("web", "a", "10.0.0.1", port=8001))
    api.known.addresses[b"\x0a\0\0\1"] = ["web"]

    for name in ("web.service.sd.example.org", "web.service.eu1.sd.example.org"):
        assert answer_texts(api.query(name)) == ["10.0.0.1"]
        (place,) = answer_texts(api.query(name, "SRV"))
        assert answer_texts(api.query(place.split()[-1])) == ["10.0.0.1"]
    assert answer_texts(api.query("web.service.eu1.consul")) == ["10.0.0.1"]
    assert answer_texts(api.query("1.0.0.10.in-addr.arpa", "PTR")) == [
        "web.service.eu1.sd.example.org."
    ]
    assert code(api.query("nobody.service.sd.example.org")) == "NXDOMAIN"
    assert code(api.query("web.service.dc1.consul")) == "NXDOMAIN"
    assert api.query("web.service.example.org").header.rcode
    assert answer_texts(api.query("sd.example.org", "NS")) == ["ns.sd.example.org."]
