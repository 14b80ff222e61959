"""Tests for the mistakes that ``waypost deploy`` finds before its first change."""

import os
import re
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job, service, timer, worker
from waypost._apps.deploy import systemd_host
from waypost._apps.deploy.on_machine import survey
from waypost.errors import Rejected, WaypostError

MISTAKES = {
    "has no program for production": "",
    'api does not say where it runs. Add machines = ["m1"]': service("api", ""),
    "api is placed on 'm9', but the host names in this deploy are m1, m2": service("api", "m9"),
    "$HOSTNAME is not set": worker("mail", command="true $HOSTNAME"),
    "Cannot find the program": worker("mail", "m2", command="./missing"),
    "Give it a version": service("api", data=True),
    "up to 31 lowercase": worker("x" * 27),
    "gives each replica its own id": service("api", id="one"),
    "The schedule is invalid": timer("report", schedule="1\n2"),
    'has only = "up"': service("b", "", only="up") + job("a", **{"upstreams.B": "pg://b.waypost"}),
    "The port 8000 is also in": service("api", port=8000) + service("web", port=8000),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_mistake_is_found_before_the_first_change(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch, message: str
) -> None:
    monkeypatch.setenv("HOSTNAME", "of the shell")
    fleet.release("r1", MISTAKES[message])

    _assert_refused(fleet, message)


@pytest.mark.parametrize(
    "text",
    [
        service("api", ""),
        service("api", "M1.example.com"),
        timer("x" * 26),
        service("b", "", only="up") + job("a", calls=["b"]),
        service("b") + job("a", **{"upstreams.B": "pg://b.waypost"}),
        job("a", command="elsewhere", **{"env.PATH": "/opt"}),
    ],
    ids=["no machines", "full host name", "longest name", "calls", "upstream", "own PATH"],
)
def test_valid_file_is_accepted(fleet: Fleet, text: str) -> None:
    fleet.release("r1", text)

    assert fleet.deploy("r1", "m1", is_dry=True)


def test_one_of_several_nodes_needs_machines_too(fleet: Fleet) -> None:
    fleet.release("r1", service("api", ""))
    fleet.registry.nodes = 2

    _assert_refused(fleet, "api does not say where it runs", hosts="m1")


def test_machines_need_their_own_host_names(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m2.host_name = "M1.example.com"

    _assert_refused(fleet, "m1: Two machines have this host name.")


def test_machines_need_the_same_file(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m2.on_survey = lambda: fleet.release("r1", service("web"))

    _assert_refused(fleet, "m2: The file differs from that on m1.")


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("env.KEY", "$SECRET"),
        ("command", "true $SECRET"),
        ("upstreams.DB", "postgresql://shop:$SECRET@db.waypost/shop"),
        ("check_header.Authorization", "$SECRET"),
    ],
)
@pytest.mark.parametrize("owner", ["m1", "m2"])
def test_machine_needs_only_the_secrets_of_its_programs(
    fleet: Fleet, owner: str, key: str, value: str
) -> None:
    api = service("api", owner, check="http=/", **{key: value})
    env_file = fleet.release("r1", api + worker("mail", "all")) / ".env"
    for host in fleet.hosts.values():
        text = "SECRET=tea" if host.name == owner else ""
        host.on_survey = partial(env_file.write_text, text)

    assert fleet.deploy("r1")


def test_machine_needs_systemd(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m2.has_systemd = False

    _assert_refused(fleet, "does not run systemd")


def test_program_keeps_its_kind(fleet: Fleet) -> None:
    fleet.install("r1", service("api"))
    fleet.release("r1", worker("api"))

    _assert_refused(fleet, "m1: api is a service, and cannot become a worker.")


def test_systemd_checks_the_schedule(fleet: Fleet) -> None:
    fleet.release("r1", timer("report", schedule="never"))
    fleet.m1.failing.append("systemd-analyze calendar -- never")

    _assert_refused(fleet, "The schedule is invalid.")


def test_fixed_port_must_be_free_or_its_own(fleet: Fleet) -> None:
    fleet.install("r1", service("api", port=8000))
    fleet.m1.busy_ports = {8000, 8001}
    assert fleet.deploy("r1")
    fleet.release("r1", service("api", port=8001))

    _assert_refused(fleet, "The port 8001 is in use.")


def test_user_of_another_application_is_not_taken(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.m1.users["shop-api"] = ("Another application", "/")

    _assert_refused(fleet, "shop-api has another purpose")


@pytest.mark.parametrize("path", ["var/cache/shop-api", "etc/systemd/system/shop-api.target"])
def test_file_of_another_application_is_not_taken(fleet: Fleet, path: str) -> None:
    fleet.release("r1", service("api"))
    (fleet.m1.root / path).parent.mkdir(exist_ok=True)
    (fleet.m1.root / path).touch()

    _assert_refused(fleet, "shop-api has another purpose")


@pytest.mark.parametrize(
    ("source", "message"),
    [("", "does not name the application"), ('source = "waypost"', "waypost-deploy has another")],
)
def test_file_needs_its_own_source(fleet: Fleet, source: str, message: str) -> None:
    folder = fleet.release("r1", "")
    (folder / "services.toml").write_text(f"{source}\n{job('deploy')}")

    _assert_refused(fleet, message)


def test_release_must_exist(fleet: Fleet) -> None:
    _assert_refused(fleet, "services.toml does not exist. Copy the release")


@pytest.mark.parametrize(
    ("name", "message"),
    [("r 1", "has a space"), ("../tmp/r1", "its own /tmp"), ("../var/tmp/r1", "its own /tmp")],
)
def test_folder_must_suit_a_unit(fleet: Fleet, name: str, message: str) -> None:
    fleet.release(name, service("api"))
    (fleet.folder / "srv").mkdir(exist_ok=True)

    _assert_refused(fleet, message, name=name)


@pytest.mark.parametrize("path", ["/srv/r1", "/srv/r1/work", "/srv/r1/.venv/bin/app"])
def test_programs_must_be_able_to_read_their_files(fleet: Fleet, path: str) -> None:
    folder = fleet.release("r1", service("api", command="app", directory="work"))
    (folder / "work").mkdir()
    (folder / ".venv/bin").mkdir(parents=True)
    (folder / ".venv/bin/app").touch(0o755)
    fleet.unreadable = path

    _assert_refused(fleet, f"Run 'chmod o+rX {path}'")


def test_private_python_gets_the_advice_of_a_node(fleet: Fleet) -> None:
    fleet.release("r1", service("api"))
    fleet.unreadable = "/opt"

    _assert_refused(fleet, "install Python 3.15 in /opt/python3.15, and Waypost on it")


def test_advice_never_opens_the_home_of_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(systemd_host, "unreachable_part", lambda *_, **__: Path("/root"))

    with pytest.raises(Rejected, match=r"cannot read /root\. Keep /srv/r1/.* below /srv or /opt"):
        survey._require_readable(Path("/srv/r1/.venv/bin/python"))


@pytest.mark.parametrize(
    ("path", "mode"),
    [("srv", 0o777), ("srv/r1", 0o1777), ("srv/r1/services.toml", 0o666), ("srv/r1/.env", 0o602)],
)
def test_other_users_must_not_be_able_to_change_a_release(
    fleet: Fleet, path: str, mode: int
) -> None:
    fleet.release("r1", service("api"), env="A=1")
    (fleet.folder / path).chmod(mode)

    _assert_refused(fleet, f"Every user can change {fleet.folder / path}.")


def test_link_cannot_give_a_program_a_file_of_root(fleet: Fleet) -> None:
    folder = fleet.release("r1", service("api"))
    fleet.release("other", "", env="A=1")
    (folder / ".env").symlink_to("../other/.env")

    _assert_refused(fleet, ".env is not a file below")


def test_env_must_not_be_a_pipe(fleet: Fleet) -> None:
    assert sys.platform != "win32"
    folder = fleet.release("r1", service("api"))
    os.mkfifo(folder / ".env")

    _assert_refused(fleet, ".env is not a file below")


def test_env_may_be_a_virtual_environment(fleet: Fleet) -> None:
    folder = fleet.release("r1", service("api"))
    (folder / ".env").mkdir()
    (folder / ".env").chmod(0o755)

    assert fleet.deploy("r1")

    assert (folder / ".env").stat().st_mode & 0o777 == 0o755


def test_checks_restore_the_environment(fleet: Fleet) -> None:
    before = dict(os.environ)

    fleet.install("r1", service("api"))

    assert dict(os.environ) == before


def test_unquoted_variable_is_refused_only_in_a_new_release(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    text = worker("mail", command="true $OPTS")
    for name in "r1", "r2", "r3":
        fleet.release(name, text, env='OPTS="-a -b"')
    with monkeypatch.context() as earlier_build:
        earlier_build.setattr(
            "waypost._apps.deploy.on_machine.machine.ambiguous_word", lambda *_: ""
        )
        assert fleet.deploy("r1")
        assert fleet.deploy("r2")

    assert fleet.deploy("r2", restart="mail")
    assert fleet.deploy("r1")
    with pytest.raises(WaypostError, match=r"The value of \$OPTS has spaces"):
        fleet.deploy("r3")


def _assert_refused(fleet: Fleet, message: str, name: str = "r1", hosts: str = "") -> None:
    with pytest.raises(WaypostError, match=re.escape(message)):
        fleet.deploy(name, hosts)

    assert fleet.m1.operations == []
    assert fleet.m2.operations == []
    assert "prepare" not in fleet.registry.requests
