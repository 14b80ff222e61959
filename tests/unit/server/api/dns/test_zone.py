"""Tests for the answers to each kind of name in the DNS zone."""

from collections import Counter

import pytest
from dnslib import QTYPE

from tests.support.dns_fakes import DnsApi, answer_texts, code, instance
from waypost._server.api.dns.settings import DnsSettings
from waypost.model import Health


@pytest.fixture
def api() -> DnsApi:
    api = DnsApi()
    api.catalog.put(instance("web", "a", "10.0.0.1", port=8001, tags=("v1", "Blue")))
    api.catalog.put(instance("web", "b", "10.0.0.2", port=8002, tags=("v2",)))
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
def test_service_resolves_under_each_of_its_names(api: DnsApi, name: str) -> None:
    assert answer_texts(api.query(name)) == ["10.0.0.1", "10.0.0.2"]


@pytest.mark.parametrize(
    "name", ["v1.web.service.waypost", "blue.web.service.waypost", "_web._v1.service.waypost"]
)
def test_tag_filters_instances_case_insensitively(api: DnsApi, name: str) -> None:
    assert answer_texts(api.query(name)) == ["10.0.0.1"]


@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("add.rpc", "10.0.1.1"),
        ("add.rpc.service", "10.0.1.1"),
        ("blue.add.rpc.service.dc1", "10.0.1.1"),
        ("_add.rpc._tcp", "10.0.1.1"),
        ("add.service.rpc.ns", "10.0.1.2"),
        ("add.service.rpc.ns.service", "10.0.1.2"),
        ("blue.add.service.rpc.ns.dc1.dc", "10.0.1.2"),
        ("_add._tcp.service.rpc.ns", "10.0.1.2"),
    ],
)
def test_only_the_ns_label_selects_a_namespace(api: DnsApi, name: str, host: str) -> None:
    for number, service in enumerate(("add.rpc", "rpc/add", "rpc"), 1):
        api.catalog.put(instance(service, "a", f"10.0.1.{number}", tags=("blue", "add")))

    assert answer_texts(api.query(f"{name}.waypost")) == [host]


def test_srv_has_ports_weights_and_resolvable_targets(api: DnsApi) -> None:
    api.catalog.put(instance("web", "c", "::1", port=8003, weight=7))

    reply = api.query("web.service.consul", "SRV", edns=1232)

    assert answer_texts(reply) == [
        "1 1792 8003 00000000000000000000000000000001.addr.consul.",
        "1 256 8001 0a000001.addr.consul.",
        "1 256 8002 0a000002.addr.consul.",
    ]
    additional = {str(r.rname): str(r.rdata) for r in reply.ar if r.rtype != QTYPE.OPT}
    for record in reply.rr:
        target = str(record.rdata.target)
        kind = "AAAA" if ":" in additional[target] else "A"
        assert answer_texts(api.query(target, kind)) == [additional[target]]


def test_fractional_weights_keep_their_ratio(api: DnsApi) -> None:
    api.catalog.put(instance("half", "a", weight=0.5, port=1))
    api.catalog.put(instance("half", "b", weight=2, port=2))

    weights = {r.rdata.port: r.rdata.weight for r in api.query("half.service.waypost", "SRV").rr}

    assert weights == {1: 16_320, 2: 65_280}


@pytest.mark.parametrize(
    "declared", [(1, 2, 5), (1, 255), (10, 30), (100, 200, 300), (0.1, 0.2, 0.5), (1_000, 3_000)]
)
def test_weights_keep_their_ratio_after_haproxy_divides_by_256(
    api: DnsApi, declared: tuple[float, ...]
) -> None:
    for port, weight in enumerate(declared, 1):
        api.catalog.put(instance("mix", f"m{port}", weight=weight, port=port))

    weights = {r.rdata.port: r.rdata.weight for r in api.query("mix.service.waypost", "SRV").rr}
    read = [-(-weights[port] // 256) for port in range(1, len(declared) + 1)]

    assert [each / read[0] for each in read] == pytest.approx(
        [each / declared[0] for each in declared], rel=0.02
    )


def test_equal_weights_are_not_scaled(api: DnsApi) -> None:
    for port in (1, 2):
        api.catalog.put(instance("even", f"e{port}", weight=7, port=port))

    assert {r.rdata.weight for r in api.query("even.service.waypost", "SRV").rr} == {7}


@pytest.mark.parametrize("health", ["critical", "starting", "draining"])
def test_unusable_instances_are_omitted(api: DnsApi, health: Health) -> None:
    api.catalog.put(instance("web", "b", "10.0.0.2"), health)

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1"]

    api.catalog.put(instance("web", "a", "10.0.0.1"), health)

    assert code(api.query("web.service.waypost")) == "NXDOMAIN"


def test_zero_weight_is_omitted_and_suspect_is_last_resort(
    api: DnsApi,
) -> None:
    api.catalog.put(instance("web", "a", "10.0.0.1", weight=0))
    api.catalog.put(instance("web", "c", "10.0.0.3"), suspect=True)

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.2"]

    api.catalog.drop("web", "b")

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.3"]


def test_warning_instance_gets_the_minimum_weight(api: DnsApi) -> None:
    api.catalog.put(instance("web", "a", "10.0.0.1", port=8001, weight=9), "warning")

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
def test_name_without_the_type_gets_nodata(api: DnsApi, name: str, kind: str) -> None:
    reply = api.query(name, kind)

    assert (code(reply), reply.rr, len(reply.auth)) == ("NOERROR", [], 1)
    assert reply.auth[0].rtype == QTYPE.SOA


@pytest.mark.parametrize(
    "name",
    [
        "missing.service.waypost",
        "v9.web.service.waypost",
        "web.service.dc2.waypost",
        "nobody.waypost",
        "x.node.waypost",
        "0a00000.addr.waypost",
        "0a0000zz.addr.waypost",
        "query.consul",
    ],
)
def test_unknown_name_gets_nxdomain_with_soa(api: DnsApi, name: str) -> None:
    reply = api.query(name)

    assert (code(reply), reply.header.aa) == ("NXDOMAIN", 1)
    assert str(reply.auth[0].rname) == name.rsplit(".", 1)[1] + "."
    assert reply.auth[0].rdata.times[0] == api.catalog.revision


@pytest.mark.parametrize(
    "name",
    ["q.query", "_q._tcp.query", "web.connect.dc1", "web.virtual", "web.service.east.peer"],
)
def test_unsupported_consul_lookup_is_refused(api: DnsApi, name: str) -> None:
    assert code(api.query(f"{name}.consul")) == "REFUSED"


@pytest.mark.parametrize("name", ["example.org", ".", "waypost.example", "1.0.0.10.in-addr.arpa"])
def test_foreign_name_is_refused(api: DnsApi, name: str) -> None:
    reply = api.query(name)

    assert (code(reply), reply.header.aa, reply.auth) == ("REFUSED", 0, [])


@pytest.mark.slow
def test_host_name_becomes_a_single_cname(api: DnsApi) -> None:
    api.catalog.put(instance("ext", "a", "one.example"))
    api.catalog.put(instance("ext", "b", "two.example", weight=3))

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


def test_addresses_take_precedence_over_cnames(api: DnsApi) -> None:
    api.catalog.put(instance("mixed", "a", "one.example"))
    api.catalog.put(instance("mixed", "b", "localhost"))
    api.catalog.put(instance("mixed", "c", "fe80::1%eth0"))

    assert answer_texts(api.query("mixed.service.waypost")) == ["127.0.0.1"]
    assert api.query("mixed.service.waypost", "AAAA").rr == []


def test_shared_address_appears_once(api: DnsApi) -> None:
    api.catalog.put(instance("web", "c", "10.0.0.2", port=9000))

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1", "10.0.0.2"]
    srv = api.query("web.service.waypost", "SRV", edns=1232)
    assert len(srv.rr) == 3
    assert len([each for each in srv.ar if each.rtype == QTYPE.A]) == 2


def test_any_query_returns_the_addresses(api: DnsApi) -> None:
    assert answer_texts(api.query("web.service.waypost", "ANY")) == ["10.0.0.1", "10.0.0.2"]


def test_domain_has_a_resolvable_name_server(api: DnsApi) -> None:
    reply = api.query("waypost", "NS")

    assert answer_texts(reply) == ["ns.waypost."]
    assert [str(each.rdata) for each in reply.ar] == ["127.0.0.1"]
    assert answer_texts(api.query("ns.waypost")) == ["127.0.0.1"]
    assert api.query("consul", "SOA").rr[0].rdata.times[0] == api.catalog.revision


def test_node_and_reverse_lookups(api: DnsApi) -> None:
    api.catalog.nodes["db.east"] = ["10.9.0.1", "::9"]
    api.catalog.meta["db.east"] = {"rack": "7", "note": "x" * 300}
    api.catalog.addresses[b"\x0a\0\0\1"] = ["web", "team-a/orders"]

    assert answer_texts(api.query("db.east.node.waypost")) == ["10.9.0.1"]
    assert answer_texts(api.query("db.east.node.dc1.consul", "AAAA")) == ["::9"]
    assert answer_texts(api.query("db.east.node.waypost", "TXT")) == [
        f'"note={"x" * 250}","{"x" * 50}"',
        '"rack=7"',
    ]
    assert answer_texts(api.query("1.0.0.10.in-addr.arpa", "PTR")) == [
        "orders.service.team-a.ns.dc1.consul.",
        "web.service.dc1.consul.",
    ]


def test_ttls_follow_the_settings() -> None:
    api = DnsApi(DnsSettings(ttl_s=5, ttls_s={"web": 30}))
    api.catalog.put(instance("web", "a"))
    api.catalog.put(instance("other", "a"))

    assert api.query("web.service.waypost").rr[0].ttl == 30
    assert api.query("other.service.waypost").rr[0].ttl == 5
    soa = api.query("missing.service.waypost").auth[0]
    assert (soa.ttl, soa.rdata.times[4]) == (5, 5)


def test_stale_node_returns_servfail_instead_of_nxdomain(
    api: DnsApi,
) -> None:
    assert code(api.query("missing.service.waypost")) == "NXDOMAIN"

    api.catalog.age_ms = 60_000

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.1", "10.0.0.2"]
    assert code(api.query("missing.service.waypost")) == "SERVFAIL"

    api.catalog.age_ms = 0

    assert code(api.query("missing.service.waypost")) == "NXDOMAIN"


def test_domain_and_datacenter_follow_the_settings() -> None:
    api = DnsApi(DnsSettings(domains=("sd.example.org", "consul"), datacenter="eu1"))
    api.catalog.put(instance("web", "a", "10.0.0.1", port=8001))
    api.catalog.addresses[b"\x0a\0\0\1"] = ["web"]

    for name in ("web.service.sd.example.org", "web.service.eu1.sd.example.org"):
        assert answer_texts(api.query(name)) == ["10.0.0.1"]
        (target,) = answer_texts(api.query(name, "SRV"))
        assert answer_texts(api.query(target.split()[-1])) == ["10.0.0.1"]
    assert answer_texts(api.query("web.service.eu1.consul")) == ["10.0.0.1"]
    assert answer_texts(api.query("1.0.0.10.in-addr.arpa", "PTR")) == [
        "web.service.eu1.sd.example.org."
    ]
    assert code(api.query("missing.service.sd.example.org")) == "NXDOMAIN"
    assert code(api.query("web.service.dc1.consul")) == "NXDOMAIN"
    assert api.query("web.service.example.org").header.rcode
    assert answer_texts(api.query("sd.example.org", "NS")) == ["ns.sd.example.org."]
