"""Tests for the caching, truncation and record order of DNS replies."""

from collections import Counter

import pytest
from dnslib import DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from tests.support.dns_fakes import DnsApi, answer_texts, code, instance, with_instances
from waypost._server.api.dns import reply_cache
from waypost._server.api.dns.answers import DnsRecord, put_in_order

pytestmark = pytest.mark.slow


def test_cached_reply_echoes_the_case_of_the_question() -> None:
    api = with_instances(3)

    for name in ("web.service.waypost", "WeB.sErViCe.WaYpOsT", "WEB.SERVICE.WAYPOST"):
        reply = api.query(name)
        assert str(reply.q.qname) == f"{name}."
        assert {str(record.rname) for record in reply.rr} == {f"{name}."}


def test_change_invalidates_only_the_replies_of_its_service() -> None:
    api = with_instances(2)
    api.catalog.put(instance("other", "o", "10.9.0.1"))
    first = [api.query(f"{name}.service.waypost") for name in ("web", "other")]

    api.catalog.drop("web", "i0001")

    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.0"]
    assert answer_texts(api.query("other.service.waypost")) == answer_texts(first[1])

    api.catalog.drop("web", "i0000")
    assert code(api.query("web.service.waypost")) == "NXDOMAIN"
    api.catalog.put(instance("web", "back", "10.0.0.9"))
    assert answer_texts(api.query("web.service.waypost")) == ["10.0.0.9"]


def test_new_dotted_service_invalidates_the_tag_reply() -> None:
    api = DnsApi()
    api.catalog.put(instance("team", "t", "10.0.0.1", tags=("orders",)))
    assert answer_texts(api.query("orders.team.service.waypost")) == ["10.0.0.1"]

    api.catalog.put(instance("orders.team", "o", "10.0.0.2"))
    assert answer_texts(api.query("orders.team.service.waypost")) == ["10.0.0.2"]

    api.catalog.drop("orders.team", "o")
    assert answer_texts(api.query("orders.team.service.waypost")) == ["10.0.0.1"]


@given(count=st.integers(0, 120), payload=st.integers(0, 2000), kind=st.sampled_from(["A", "SRV"]))
def test_udp_reply_fits_the_limit_and_flags_truncation(count: int, payload: int, kind: str) -> None:
    api = with_instances(count)
    limit = max(payload, 512)

    reply = api.query("web.service.waypost", kind, edns=payload)

    assert len(reply.pack()) <= limit + 64 * count  # dnslib compresses less.
    query = DNSRecord.question("web.service.waypost", kind)
    small = api.send(bytes(query.pack()))
    assert small is not None
    assert len(small) <= 512
    assert bool(reply.header.tc) == (len(reply.rr) < count)
    by_tcp = api.query("web.service.waypost", kind, over_tcp=True)
    assert (by_tcp.header.tc, len(by_tcp.rr)) == (0, count)
    if reply.header.tc:
        assert not [each for each in reply.ar if each.rtype == 1]


def test_udp_limit_is_512_or_the_edns_size_up_to_1232() -> None:
    api = with_instances(60)

    sizes: dict[int, int] = {}
    for payload in (0, 512, 1232, 4096, 65_535):
        query = DNSRecord.question("web.service.waypost", "SRV")
        data = bytes(query.pack())
        if payload:
            data = data[:11] + b"\x01" + data[12:] + b"\x00\x00\x29" + payload.to_bytes(2, "big")
            data += b"\x00" * 6
        reply = api.send(data)
        assert reply is not None
        sizes[payload] = len(reply)

    assert 400 < sizes[0] <= 512
    assert 400 < sizes[512] <= 512
    assert 1100 < sizes[1232] <= 1232
    assert sizes[4096] == sizes[65_535] == sizes[1232]


def test_tcp_reply_is_truncated_at_64_kib() -> None:
    api = with_instances(5_000)

    reply = api.query("web.service.waypost", over_tcp=True)

    assert reply.header.tc == 1
    assert len(reply.rr) > 4_000


def test_first_answer_is_chosen_in_proportion_to_weight() -> None:
    api = DnsApi()
    for name, weight in (("a", 1), ("b", 2), ("c", 5)):
        api.catalog.put(instance("web", name, f"10.0.0.{weight}", weight=weight))
    rounds = 4_000

    first = Counter(str(api.query("web.service.waypost").rr[0].rdata) for _ in range(rounds))

    for weight in (1, 2, 5):
        share = first[f"10.0.0.{weight}"] / rounds
        assert share == pytest.approx(weight / 8, abs=0.06)


@given(st.lists(st.floats(0.001, 65_535), max_size=20), st.randoms(use_true_random=False))
def test_weighted_order_contains_every_record_once(weights: list[float], rng: object) -> None:
    items = [DnsRecord(bytes([at]), weight=weight) for at, weight in enumerate(weights)]

    ordered = put_in_order(items, rng.random)  # type: ignore[attr-defined]

    assert sorted(item.record for item in ordered) == [item.record for item in items]


def test_reply_cache_is_bounded() -> None:
    api = with_instances(1)

    query = bytes(DNSRecord.question("x000000.service.waypost").pack())
    for at in range(reply_cache.CACHE_ENTRIES_MAX + 10):
        assert api.send(query.replace(b"x000000", b"x%06d" % at))

    cache = api.replies.cache
    assert len(cache._udp_replies) + len(cache._tcp_replies) <= reply_cache.CACHE_ENTRIES_MAX


def test_large_service_also_orders_answers_by_weight() -> None:
    api = with_instances(600)
    for at in range(600, 1_200):
        host = f"10.1.{at >> 8}.{at & 255}"
        api.catalog.put(instance("web", f"heavy{at}", host, weight=3))

    firsts: Counter[str] = Counter()
    for _ in range(800):
        reply = api.query("web.service.waypost")
        assert reply.header.tc
        assert len(set(answer_texts(reply))) == len(reply.rr) > 25
        firsts[str(reply.rr[0].rdata)[:5]] += 1

    assert firsts["10.1."] / 800 == pytest.approx(0.75, abs=0.1)


def test_consecutive_replies_differ_in_order() -> None:
    api = with_instances(8)

    orders = [[str(each.rdata) for each in api.query("web.service.waypost").rr] for _ in range(16)]

    assert len({tuple(order) for order in orders}) > 12


def test_only_large_services_serve_briefly_stale_replies() -> None:
    many = reply_cache.MANY + 1
    api = with_instances(many)
    api.query("web.service.waypost", over_tcp=True)

    api.catalog.drop("web", "i0000")
    assert len(api.query("web.service.waypost", over_tcp=True).rr) == many
    api.now_s += many * reply_cache.STALE_PER_INSTANCE_S
    assert len(api.query("web.service.waypost", over_tcp=True).rr) == many - 1
    api.catalog.drop("web", "i0001")  # The service now counts as small.
    api.now_s += many * reply_cache.STALE_PER_INSTANCE_S
    api.query("web.service.waypost", over_tcp=True)

    api.catalog.drop("web", "i0002")
    assert len(api.query("web.service.waypost", over_tcp=True).rr) == many - 3


def test_cache_key_does_not_fold_the_case_of_the_edns_size() -> None:
    api = with_instances(100)
    for payload in (0x0241, 0x0261, 0x0241, 0x0261):  # The low bytes are "A" and "a".
        data = bytes(DNSRecord.question("web.service.waypost").pack())
        data = data[:11] + b"\x01" + data[12:] + b"\x00\x00\x29" + payload.to_bytes(2, "big")
        reply = api.send(data + b"\x00" * 6)
        assert reply is not None
        assert payload - 16 <= len(reply) <= payload


def test_replaced_cache_entry_is_counted_once() -> None:
    api = with_instances(20)
    api.query("web.service.waypost")
    size = api.replies.cache._bytes

    for version in range(50):
        api.catalog.put(instance("web", "i0000", "10.0.0.0", version=str(version)))
        api.query("web.service.waypost")

    assert api.replies.cache._bytes == size
