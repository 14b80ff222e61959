"""Tests for ``waypost xds-bootstrap``."""

import json
from typing import Any

import pytest

from tests.support.processes import Cli


def bootstrap(cli: Cli, *options: str) -> Any:
    result = cli.run("xds-bootstrap", *options)
    assert result.code == 0, result.err
    return json.loads(result.out)


def uris(config: Any) -> list[str]:
    return [server["server_uri"] for server in config["xds_servers"]]


def test_bootstrap_has_all_fields_that_clients_require(cli: Cli) -> None:
    config = bootstrap(cli, "--zone", "north", "--id", "c1")

    assert config["node"] == {
        "id": "c1",
        "locality": {"region": "", "zone": "north", "sub_zone": ""},
    }
    assert uris(config) == ["127.0.0.1:8502"]
    assert config["xds_servers"][0]["channel_creds"] == [{"type": "insecure"}]


@pytest.mark.parametrize(
    ("servers", "targets"),
    [
        ("10.0.0.1", ["10.0.0.1:8502"]),
        ("10.0.0.1:1, 10.0.0.2:2", ["ipv4:10.0.0.1:1,10.0.0.2:2"]),
        ("[::1]:1,[::2]", ["ipv6:[::1]:1,[::2]:8502"]),
        ("a.example:1,b.example:2", ["a.example:1", "b.example:2"]),
        ("10.0.0.1,b.example", ["10.0.0.1:8502", "b.example:8502"]),
    ],
)
def test_ip_addresses_are_merged_into_one_target(
    cli: Cli, servers: str, targets: list[str]
) -> None:
    assert uris(bootstrap(cli, "--server", servers)) == targets


@pytest.mark.parametrize("servers", ["", "10.0.0.1:http", ":8502", "10.0.0.1:0", "a,,b"])
def test_invalid_server_address_is_rejected(cli: Cli, servers: str) -> None:
    result = cli.run("xds-bootstrap", "--server", servers)

    assert result.code == 64
    assert "is not a valid address. Use HOST:PORT" in result.err
