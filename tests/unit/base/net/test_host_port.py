"""Parsing and formatting of ``host:port``."""

import pytest

from waypost._base.net.host_port import join_host_port, parse_host_port, split_host_port


@pytest.mark.parametrize(
    ("host", "address"),
    [
        ("127.0.0.1", "127.0.0.1:80"),
        ("orders.internal", "orders.internal:80"),
        ("::1", "[::1]:80"),
        ("fe80::1%eth0", "[fe80::1%eth0]:80"),
    ],
)
def test_address_round_trips(host: str, address: str) -> None:
    assert join_host_port(host, 80) == address
    assert split_host_port(address) == (host, 80)
    assert parse_host_port(address) == parse_host_port(address, 53) == (host, 80)


@pytest.mark.parametrize(
    ("text", "host"),
    [("a", "a"), ("[::1]", "::1"), ("::1", "::1"), ("2001:db8::1:80", "2001:db8::1:80")],
)
def test_missing_port_gets_the_default(text: str, host: str) -> None:
    assert parse_host_port(text, 53) == (host, 53)


def test_required_port_is_split_from_ipv6_host_without_brackets() -> None:
    assert parse_host_port("2001:db8::1:20880") == ("2001:db8::1", 20880)


@pytest.mark.parametrize(
    "text",
    [
        *("", "a", "[::1]", "::1", "fe80::1", "2001:db8::1"),
        *(":80", "[]:80", "a b:80", "a:b:80", "[::1:80", "::1]:80", "[::1]80", "[name]:80"),
        *("a:", "a:0", "a:65536", "a:-1", "a:http", "a:\N{SUPERSCRIPT TWO}", "a:80\n"),
    ],
)
def test_malformed_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"host|port"):
        parse_host_port(text)
