"""Tests for ``waypost xds-bootstrap``."""

import json
import socket
from typing import Any

import pytest

from tests.support.clients.secured_registry import Secured, registry  # noqa: F401
from tests.support.processes import Cli
from waypost._compat.xds import bootstrap as xds_bootstrap


def bootstrap(cli: Cli, *options: str) -> Any:
    result = cli.run("xds-bootstrap", *options)
    assert result.code == 0, result.err
    return json.loads(result.out)


def uris(config: Any) -> list[str]:
    return [server["server_uri"] for server in config["xds_servers"]]


def test_bootstrap_has_all_fields_that_clients_require(cli: Cli) -> None:
    config = bootstrap(cli, "--zone", "north")

    assert config["node"] == {
        "id": socket.gethostname(),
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
    assert uris(bootstrap(cli, "--server", servers, "--language", "python")) == targets


@pytest.mark.parametrize("options", [(), ("--language", "go"), ("--language", "java")])
def test_other_clients_get_one_target_per_node(cli: Cli, options: tuple[str, ...]) -> None:
    config = bootstrap(cli, "--server", "10.0.0.1,10.0.0.2", *options)

    assert uris(config) == ["10.0.0.1:8502", "10.0.0.2:8502"]


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ("", ""),
        ("--server localhost", ""),
        ("--server 10.0.0.1", "cannot fail over"),
        ("--server one.test", "cannot fail over"),
        ("--server 10.0.0.1,10.0.0.2", "cannot fail over"),
        ("--server 10.0.0.1,10.0.0.2 --language go", "cannot fail over"),
        ("--server 10.0.0.1,10.0.0.2 --language node", "a node that hangs"),
        ("--server all.test", "a node that hangs"),
    ],
)
def test_warning_names_the_failure_that_the_client_would_not_survive(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, options: str, warning: str
) -> None:
    names = {"one.test": ["10.0.0.1", "fd00::1"], "all.test": ["10.0.0.1", "10.0.0.2"]}
    monkeypatch.setattr(xds_bootstrap, "_resolve", lambda host: names.get(host, [host]))

    result = cli.run("xds-bootstrap", *options.split())

    assert result.code == 0
    assert warning in " ".join(result.err.split())
    assert bool(result.err) == bool(warning)


@pytest.mark.parametrize("language", ["java", "node"])
def test_certificate_is_refused_for_a_client_that_cannot_use_it(cli: Cli, language: str) -> None:
    result = cli.run("xds-bootstrap", "--tls", str(cli.directory / "tls"), "--language", language)

    assert (result.code, result.out) == (64, "")
    assert "cannot use --tls" in result.err


def test_name_that_the_certificate_lacks_is_reported(
    registry: Secured,  # noqa: F811
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(xds_bootstrap, "_resolve", lambda _: ["127.0.0.1"])
    port = registry.node.addresses["xds_tls"].rpartition(":")[2]

    def warnings_for(host: str) -> str:
        options = "--tls", str(registry.cli.directory / "tls"), "--server", f"{host}:{port}"
        result = registry.cli.run("xds-bootstrap", *options, server=registry.line)
        return " ".join(result.err.split())

    assert "--public-name other.test" in warnings_for("other.test")
    assert "--public-name" not in warnings_for("localhost")
    assert "Only Go and Python" in warnings_for("localhost")


@pytest.mark.parametrize("servers", ["", "10.0.0.1:http", ":8502", "10.0.0.1:0", "a,,b"])
def test_invalid_server_address_is_rejected(cli: Cli, servers: str) -> None:
    result = cli.run("xds-bootstrap", "--server", servers)

    assert result.code == 64
    assert "is not a valid address. Use HOST:PORT" in result.err
