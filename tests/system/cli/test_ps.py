"""``waypost ps`` shows the deployed programs to people and to programs."""

import re
from collections.abc import Iterator

import pytest
from msgspec.structs import replace

from tests.support.applications import (
    BUILD,
    CURRENT,
    DECLARATIONS,
    FOLDER,
    OLD,
    api_replica,
    placed,
    shop,
    singleton_commands,
    store_record,
)
from tests.support.nodes import server_in_thread
from tests.support.processes import Cli


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    record = shop(
        placed("api", "web-1", "web-2", replicas=2),
        placed("backup", "web-1", is_scheduled=True),
    )
    replicas = api_replica("web-1"), api_replica("web-1", number=2), api_replica("web-3", OLD)

    with server_in_thread() as node:
        node.submit(node.server.registry.write([DECLARATIONS, *replicas])).result()
        node.submit(store_record(node.server, record)).result()
        node.submit(store_record(node.server, replace(shop(), source="blog"))).result()
        removed = replace(shop(completed=1), source="wiki")
        node.submit(store_record(node.server, removed)).result()
        yield node.server.native_address


def test_ordinary_rows_fit_120_columns(cli: Cli, address: str) -> None:
    cli.env["COLUMNS"] = "120"

    shown = cli.show("ps", server=address).out

    plain = re.sub(r"\x1b\[[\d;]*m", "", shown)
    lines = [re.sub(r"\d+ s\b", "AGE", " ".join(line.split())) for line in plain.splitlines()]
    wanted = f"2 \N{MULTIPLICATION SIGN} {CURRENT}"
    assert lines[:4] == ["blog", "It has no deployed programs.", "", "shop"]
    assert lines[6:] == [
        f"web-1 api {wanted} 2 passing healthy AGE {FOLDER} {BUILD}",
        f"web-1 backup {CURRENT} - scheduled - {FOLDER} {BUILD}",
        f"web-2 api {wanted} - missing - {FOLDER} {BUILD}",
        "web-3 api - 1 passing unrecorded AGE - -",
        f"({OLD})",
    ]


def test_removed_application_is_not_listed(cli: Cli, address: str) -> None:
    applications = cli.run("ps", server=address).json["applications"]

    assert [application["name"] for application in applications] == ["blog", "shop"]


def test_argument_selects_one_application(cli: Cli, address: str) -> None:
    [application] = cli.run("ps", "shop", server=address).json["applications"]

    assert application["name"] == "shop"
    assert [placement["missing"] for placement in application["placements"]] == [0, 0, 2, 0]


def test_unknown_application_is_an_error(cli: Cli, address: str) -> None:
    result = cli.run("ps", "shpo", server=address)

    assert result.code != 0
    assert "no record of 'shpo'" in result.err


def test_commands_show_which_replica_of_a_singleton_is_active(
    cli: Cli, monkeypatch: pytest.MonkeyPatch
) -> None:
    cli.env["COLUMNS"] = "200"
    with server_in_thread() as node:
        node.submit(node.server.registry.write(singleton_commands())).result()
        node.submit(store_record(node.server, shop(placed("mail", "m1", "m2")))).result()

        def shown(*arguments: str) -> str:
            text = cli.show(*arguments, server=node.server.native_address).out
            return " ".join(re.sub(r"\x1b\[[\d;]*m", "", text).split())

        rows = shown("ps")
        assert re.search(r"m1 mail .* 1 standby standby .* m2 mail .* 1 active running", rows)
        assert "mail on m1: It exceeded its memory limit of 500M" in rows
        assert "m2 (active), m1 (standby)" in shown("list", "workers")

        monkeypatch.setattr(type(node.server.node), "is_cut_off", True)
        assert shown("ps").count("1 unknown unknown") == 2
        assert "m2 (unknown), m1 (unknown)" in shown("list", "workers")
