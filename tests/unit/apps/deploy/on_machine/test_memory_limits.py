"""Tests for a program's ``memory``."""

import pytest

from tests.unit.apps.deploy.fleet import Fleet
from tests.unit.apps.deploy.tables import job, service, timer, worker
from waypost._apps.deploy.operate.inventory import programs_on
from waypost._apps.deploy.operate.one_off_unit import start_command

pytestmark = pytest.mark.slow
MAIL = worker("mail", memory="200M")


def _set_controllers(fleet: Fleet, names: str) -> None:
    file = fleet.m1.root / "sys/fs/cgroup/cgroup.controllers"
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(f"{names}\n")


def test_each_kind_of_program_is_limited(fleet: Fleet) -> None:
    tables = service("api", memory="200M"), timer("report", memory="200M"), MAIL
    fleet.install("r1", "".join(tables) + job("migrate", memory="200M"))

    for name in "api", "report", "mail":
        assert fleet.m1.values(f"shop-{name}@*.service", "MemoryMax") == [str(200 << 20)]
        assert fleet.m1.values(f"shop-{name}@*.service", "MemorySwapMax") == ["0"]
        assert fleet.m1.values(f"shop-{name}@*.service", "OOMPolicy") == ["continue"]

    for program in programs_on(fleet.m1.root):
        command = start_command(fleet.m1.root, program, "shop-x@exec-1.service", "/run/socket")
        assert f"--property=MemoryMax={200 << 20}" in command


@pytest.mark.parametrize(
    ("mode", "why"),
    [
        ("oom", 'ran out of memory under its limit (memory = "200M")'),
        ("signal", 'was killed by signal 9, probably at its limit (memory = "200M"),'),
        ("crash", "exited with code 3"),
    ],
)
def test_failed_trial_names_the_limit(fleet: Fleet, mode: str, why: str) -> None:
    fleet.release("r1", MAIL, mail=mode)

    assert not fleet.deploy("r1")

    assert f"mail r1: failed. It {why} on m1." in fleet.output


def test_limit_without_effect_is_reported(fleet: Fleet, capsys: pytest.CaptureFixture[str]) -> None:
    _set_controllers(fleet, "cpu memory")
    fleet.install("r1", MAIL)
    assert not capsys.readouterr().err

    _set_controllers(fleet, "cpu")
    assert fleet.deploy("r1")
    assert "m1: The memory of mail is not limited" in capsys.readouterr().err


def test_overriding_drop_in_is_reported(fleet: Fleet, capsys: pytest.CaptureFixture[str]) -> None:
    drop_in = fleet.m1.units / "shop-mail@.service.d/memory.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Service]\nMemoryMax=500M\n")

    fleet.install("r1", MAIL)

    path = "/etc/systemd/system/shop-mail@.service.d/memory.conf"
    assert f"m1: {path} overrides the memory of mail." in capsys.readouterr().err
