"""Tests for ``waypost split``, and for the splits in ``waypost history``."""

import json

import pytest

from tests.support.processes import Cli
from waypost._client.blocking import BlockingRegistry


def test_split_is_set_shown_listed_and_removed(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    for port, version in enumerate(("2.14", "2.14", "2.15", "2.16"), 1):
        registry.register("orders", port=port, version=version)

    result = cli.run("split", "Orders", "2.14=95", "2.15=5%", server=server)
    shown = cli.show("split", "orders", server=server).out
    listed = cli.show("list", "splits", server=server).out
    removed = cli.run("split", "orders", "--remove", server=server)

    assert (result.code, result.err) == (0, "")
    assert result.json["shares"] == {"2.14": 95, "2.15": 5}
    assert result.json["healthy"] == {"2.14": 2, "2.15": 1, "2.16": 1}
    rows = [line.split() for line in shown.splitlines()]
    assert rows[2:5] == [["2.14", "95%", "2"], ["2.15", "5%", "1"], ["2.16", "0%", "1"]]
    assert ["orders", "2.14=95", "2.15=5"] in map(str.split, listed.splitlines())
    assert (removed.code, removed.json["shares"]) == (0, {})
    assert registry.splits("orders").splits == []


def test_mistyped_version_or_service_causes_a_warning(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.register("payments", port=1, version="2.14")
    registry.register("payments", port=2, version="2.15", health="critical")

    some = cli.run("split", "payments", "2.14=95", "2.51=5", server=server)
    every = cli.run("split", "payments", "2.15=100", server=server)
    service = cli.run("split", "paymnets", "2.14=100", server=server)

    assert "'2.51'. Calls go to version '2.14' until" in some.err
    assert "The registered versions are '2.14', '2.15'." in some.err
    assert "'2.15'. Calls go to version '2.14' until" in every.err
    assert "has no instances. Did you mean 'payments'?" in service.err


def test_warning_names_the_version_that_receives_the_calls(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    for port, version in enumerate(("excluded", "unlisted"), 1):
        registry.register("mail", port=port, version=version)

    result = cli.run("split", "mail", "gone=100", "excluded=0", server=server)

    assert "Calls go to version 'unlisted' until" in result.err


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("bad 1=60 2=60", "add up to 120"),
        ("bad 1=nan", "out of range"),
        ("bad 1=110 2=-10", "out of range"),
        ("bad 100", "Expected VERSION=PERCENT"),
        ("bad 1=100 1=100", "two shares"),
        ("1=0 2=100", "not a service name"),
        ("bad 1=100 --remove", "only a service name"),
    ],
)
def test_invalid_split_is_refused(cli: Cli, server: str, arguments: str, complaint: str) -> None:
    result = cli.run("split", *arguments.split(), server=server)

    assert result.code == 64
    assert complaint in result.err


def test_history_shows_splits_between_instance_changes(
    cli: Cli, server: str, registry: BlockingRegistry
) -> None:
    registry.split("stock", {"1": 90, "2": 10})
    registry.register("stock", port=1, id="s1")
    registry.remove_split("stock")

    shown = cli.show("history", "stock", server=server).out
    lines = map(json.loads, cli.run("history", "stock", server=server).out.splitlines())

    rows = [line.split()[1:] for line in shown.splitlines()[2:]]
    assert rows[0] == ["split", "1=90", "2=10", "native"]
    assert (rows[1][0], rows[2]) == ("s1", ["split", "removed", "native"])
    assert ["split" in line for line in lines] == [True, False, True]


@pytest.mark.parametrize(
    ("arguments", "action"),
    [
        ("orders", "get the split of orders"),
        ("orders 2.14=100", "set the split of orders"),
        ("orders --remove", "remove the split of orders"),
    ],
)
def test_error_names_the_action(cli: Cli, arguments: str, action: str) -> None:
    failed = cli.run("split", *arguments.split(), server="127.0.0.1:1")

    assert f"Cannot {action}. Could not connect to the registry at 127.0.0.1:1" in failed.err
