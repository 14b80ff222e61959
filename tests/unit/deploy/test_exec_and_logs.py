"""Tests for the program that ``exec`` and ``logs`` select, its unit and the owners of its lines."""

import io
import shutil

import pytest

from tests.unit.deploy.fleet import Fleet
from tests.unit.deploy.tables import job, service, timer, worker
from waypost._deploy.channel import Channel, Heartbeat, LogLine, LogQuery, Output
from waypost._deploy.connection import Lost
from waypost._deploy.inventory import (
    DeployedProgram,
    Selection,
    not_found,
    programs_on,
    selection_of,
)
from waypost._deploy.journal import LineFilter
from waypost._deploy.one_off_unit import start_command
from waypost.errors import Invalid, Rejected

PRODUCTION = DeployedProgram("shop", "", "api")
STAGING = DeployedProgram("shop-staging", "staging", "api")


@pytest.mark.parametrize(
    ("title", "namespace", "selected"),
    [
        ("api", "", PRODUCTION),
        ("api", "/", PRODUCTION),
        ("", "", PRODUCTION),
        ("staging/api", "", STAGING),
        ("api", "staging", STAGING),
        ("", "staging", STAGING),
    ],
)
def test_name_selects_one_namespace(title: str, namespace: str, selected: DeployedProgram) -> None:
    selection = selection_of(title, namespace)

    assert list(filter(selection.includes, [STAGING, PRODUCTION])) == [selected]


def test_two_namespaces_are_refused() -> None:
    with pytest.raises(Invalid):
        selection_of("staging/api", "/")


def test_unknown_name_lists_the_choices() -> None:
    error = not_found(Selection("", "api"), [STAGING], ["m1"])

    assert error.message.startswith("No program api is deployed on m1. Choose from staging/api")


def one_off_command(fleet: Fleet) -> list[str]:
    [program] = programs_on(fleet.m1.root)
    return start_command(fleet.m1.root, program, "shop-api@exec-1.service", "/run/socket")


@pytest.mark.parametrize("table", [service("api"), worker("api"), timer("api"), job("api")])
def test_command_gets_the_sandbox_of_the_accepted_version(fleet: Fleet, table: str) -> None:
    fleet.install("r1", table)

    command = one_off_command(fleet)

    assert {
        "--property=User=shop-api",
        "--property=ProtectSystem=strict",
        "--property=Environment=WAYPOST=@/run/credentials/shop-api@exec-1.service/waypost",
    } <= set(command)
    assert [word for word in command if "Restart=" in word] == ["--property=Restart=no"]
    assert command[-2:] == ["api", "--one-off"]


def test_command_needs_the_release_folder(fleet: Fleet) -> None:
    fleet.install("r1", job("api"))
    shutil.rmtree(fleet.folder / "srv/r1")

    with pytest.raises(Rejected, match="which is gone"):
        one_off_command(fleet)


def lines_of(fleet: Fleet, *entries: dict[str, object], pattern: str = "") -> list[LogLine]:
    query = LogQuery(Selection("", "api"), pattern=pattern)
    complete = [{"__REALTIME_TIMESTAMP": "1", "MESSAGE": "text", **entry} for entry in entries]
    return list(LineFilter(fleet.m1.root, query).lines_in(complete))


def test_removed_program_keeps_its_log(fleet: Fleet) -> None:
    fleet.install("r1", worker("api") + worker("mail"))
    fleet.install("r2", worker("mail"))

    [line] = lines_of(fleet, {"_SYSTEMD_UNIT": "shop-api@r1-ab12-2.service"})

    assert (line.program, line.version, line.replica) == ("api", "r1-ab12", "2")


def test_only_systemd_can_speak_about_another_unit(fleet: Fleet) -> None:
    fleet.install("r1", worker("api") + worker("mail"))
    claims = {"UNIT": "shop-api@r1-1.service", "SYSLOG_IDENTIFIER": "shop-api"}

    forged = lines_of(fleet, {**claims, "_PID": "70", "_SYSTEMD_UNIT": "shop-mail@r1-1.service"})
    [genuine] = lines_of(fleet, {**claims, "_PID": "1", "_SYSTEMD_UNIT": "init.scope"})

    assert forged == []
    assert genuine.is_from_systemd


def test_pattern_finds_a_line_with_control_characters(fleet: Fleet) -> None:
    fleet.install("r1", worker("api"))
    plain: dict[str, object] = {"_SYSTEMD_UNIT": "shop-api@r1-1.service"}

    [line] = lines_of(fleet, plain, {**plain, "MESSAGE": list(b"\x1b[31mError")}, pattern="Err")

    assert line.text == "\x1b[31mError"


def test_cut_message_is_a_lost_connection() -> None:
    wire = io.BytesIO()
    for message in Heartbeat(), Output(b"\0\xff"), Output(b"more"):
        Channel(wire, wire).send(message)
    channel = Channel(io.BytesIO(wire.getvalue()[:-1]), wire)

    assert channel.receive() == Output(b"\0\xff")
    with pytest.raises(Lost):
        channel.receive()
