"""The forms of an upstream."""

import pytest

from tests.support.ports import free_port
from waypost._apps.proxy.outbound.upstreams import (
    _USUAL_PORTS,
    loopback_exemptions,
    open_fixed,
    open_in_pair,
    open_in_variable,
)
from waypost.errors import Invalid


@pytest.mark.parametrize(
    ("value", "expected", "targets"),
    [
        ("http://orders.waypost/v1?a=b", "http://LOCAL/v1?a=b", [("http", "orders", None)]),
        ("HTTPS://Orders.waypost.:8443", "http://LOCAL", [("https", "orders", 8443)]),
        (
            "http://a.waypost?to=http://b.waypost",
            "http://LOCAL?to=http://b.waypost",
            [("http", "a", None)],
        ),
        (
            "nats://a.waypost,b.waypost",
            "nats://LOCAL,LOCAL",
            [("nats", "a", None), ("", "b", None)],
        ),
        ("wss://chat.waypost", "ws://LOCAL", [("wss", "chat", None)]),
        (
            "redis://:a.waypost:1@db.waypost/0",
            "redis://:a.waypost:1@LOCAL/0",
            [("redis", "db", None)],
        ),
        (
            "jdbc:postgresql://db.waypost:5432/a",
            "jdbc:postgresql://LOCAL/a",
            [("postgresql", "db", 5432)],
        ),
        ("ann:pw@tcp(db.waypost:3306)/a", "ann:pw@tcp(LOCAL)/a", [("", "db", 3306)]),
        ("a.waypost:1,b.waypost:2,c:3", "LOCAL,LOCAL,c:3", [("", "a", 1), ("", "b", 2)]),
        ("dns:///a.waypost:3550", "dns:///LOCAL", [("", "a", 3550)]),
        ("grpcs://a.waypost", "grpc://LOCAL", [("grpcs", "a", None)]),
    ],
)
def test_variable_gets_a_local_port(value: str, expected: str, targets: list) -> None:
    new, upstreams = open_in_variable("URL", {"URL": value})

    for each in upstreams:
        new = new.replace(each.address, "LOCAL")
        each.sockets[0].close()
    assert new == expected
    assert [(e.scheme, e.host.removesuffix(".waypost"), e.port) for e in upstreams] == targets


@pytest.mark.parametrize(
    "value", ["", "db.waypost", "host=db.waypost password=secret", "http://a.waypost.example.com"]
)
def test_variable_without_an_address_is_refused(value: str) -> None:
    with pytest.raises(Invalid, match=r"\$URL") as raised:
        open_in_variable("URL", {"URL": value})

    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    "text", ["orders", "orders:70000", "http://orders:1/a", "a.node.waypost:0"]
)
def test_malformed_fixed_form_is_refused(text: str) -> None:
    with pytest.raises(Invalid):
        open_fixed(text)


def test_proxy_listens_only_on_loopback() -> None:
    (listener,) = open_fixed("orders:0").sockets

    with listener:
        assert listener.getsockname()[0] == "127.0.0.1"


@pytest.mark.parametrize("name", ["HTTP_PROXY", "https_proxy", "grpc_proxy", "ALL_PROXY"])
def test_local_ports_are_exempt_from_a_company_proxy(name: str) -> None:
    env, local = {name: "http://proxy.invalid", "NO_PROXY": "a"}, "127.0.0.1,localhost"

    assert loopback_exemptions(env) == dict.fromkeys(("no_proxy", "NO_PROXY"), f"a,{local}")
    assert loopback_exemptions(env | {"no_grpc_proxy": "b"})["no_grpc_proxy"] == f"b,{local}"
    assert loopback_exemptions(env | {"NO_PROXY": "*"}) == {"no_grpc_proxy": local}
    assert not loopback_exemptions({})


@pytest.mark.parametrize(
    ("url", "remedy"),
    [
        ("mongodb://db.waypost/shop", "directConnection=true"),
        ("mongodb://db.waypost/shop?directConnection=true", ""),
        ("nats://queue.waypost", "--no_advertise"),
        ("redis+sentinel://cache.waypost", "redis://"),
        ("redis://cache.waypost", ""),
        ("kafka.waypost:9092", "advertise"),
        ("SSL://kafka.waypost:9093", "advertise"),
        ("http://alerts.waypost:9093", ""),
        ("db.waypost:9042", "own addresses"),
        ("redis://cache.waypost:26379", "only the primary"),
        ("mongodb://db.waypost:27017/shop?directConnection=true", ""),
        ("cache.waypost:6379", ""),
    ],
)
def test_driver_that_can_bypass_the_proxy_gets_a_warning(url: str, remedy: str) -> None:
    _, (upstream,) = open_in_variable("URL", {"URL": url})
    upstream.sockets[0].close()

    assert remedy in upstream.warning if remedy else not upstream.warning


def test_port_in_its_own_variable_gets_the_warning() -> None:
    *_, upstream = open_in_pair("HOST", "PORT", {"HOST": "kafka.waypost", "PORT": "9092"})
    upstream.sockets[0].close()

    assert "advertise" in upstream.warning


def test_fixed_port_gets_the_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    monkeypatch.setitem(_USUAL_PORTS, port, "kafka")  # The real port may be in use.

    upstream = open_fixed(f"tcp://events:{port}")
    for listener in upstream.sockets:
        listener.close()

    assert "advertise" in upstream.warning


def test_scheme_that_needs_dns_is_refused() -> None:
    with pytest.raises(Invalid, match="Write mongodb:// instead"):
        open_in_variable("URL", {"URL": "mongodb+srv://db.waypost/shop"})
