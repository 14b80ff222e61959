"""Tests for the DNS options of ``waypost serve``."""

import click
import pytest

from tests.system.cli.api_options import parsed_options


def test_defaults_are_port_8600_without_ttl_or_forwarding() -> None:
    apis = parsed_options()

    assert apis["dns_port"] == 8600
    assert (apis["dns"].ttl_s, apis["dns"].ttls_s, apis["dns"].forward) == (0, {}, ())


def test_disabled_api_has_no_port() -> None:
    assert parsed_options("--without", "dns", "--dns-port", "53")["dns_port"] is None


def test_ttl_applies_to_all_services_or_to_one() -> None:
    settings = parsed_options("--dns-ttl", "2,orders=10,team-a/orders=0")["dns"]

    assert settings.ttl_of("billing") == 2
    assert settings.ttl_of("orders") == 10
    assert settings.ttl_of("team-a/orders") == 0


@pytest.mark.parametrize(
    ("address", "server"),
    [
        ("10.0.0.2", ("10.0.0.2", 53)),
        ("10.0.0.2:5353", ("10.0.0.2", 5353)),
        ("2001:db8::1", ("2001:db8::1", 53)),
        ("[2001:db8::1]:5353", ("2001:db8::1", 5353)),
    ],
)
def test_forwarder_port_defaults_to_53(address: str, server: tuple[str, int]) -> None:
    assert parsed_options("--dns-forward", f"{address},127.0.0.1:54")["dns"].forward == (
        server,
        ("127.0.0.1", 54),
    )


@pytest.mark.parametrize(
    "arguments",
    [
        ("--dns-ttl", "-1"),
        ("--dns-ttl", "1.5"),
        ("--dns-ttl", "86401"),
        ("--dns-ttl", "orders="),
        ("--dns-forward", "dns.example:53"),
        ("--dns-forward", "10.0.0.1:0"),
        ("--dns-forward", "10.0.0.1:x"),
    ],
)
def test_invalid_dns_option_is_rejected(arguments: tuple[str, str]) -> None:
    with pytest.raises(click.UsageError) as refused:
        parsed_options(*arguments)
    assert arguments[0] in refused.value.format_message()
