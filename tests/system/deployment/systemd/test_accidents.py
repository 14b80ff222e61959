"""Ordinary operations on a machine and its release folder, under a database and a web server.

The tests share the machines.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import PROGRAM

pytestmark = [pytest.mark.xdist_group("accidents"), pytest.mark.timeout(600)]

FOLDER = "/srv/shop/r1"
_FILE = f"""
source = "shop"

[services.db.run]
command = "{PYTHON} -I {PROGRAM} db"
env = {{ PASSWORD = "$PASSWORD" }}
data = true
version = "7"
drain = "1s"
machines = "$HOST"

[services.gateway]
rollout = {{ automatic = false }}

[services.gateway.run]
command = "{PYTHON} -I {PROGRAM} gateway"
env = {{ PASSWORD = "$PASSWORD" }}
volumes = ["public/uploads"]
temporary = ["tmp"]
drain = "1s"
machines = "$HOST"
"""


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with booted(tmp_path_factory.mktemp("machines"), ["m1"]) as (m1,):
        m1.write(PROGRAM, Path(__file__).with_name("program.py").read_text())
        m1.write(f"{FOLDER}/services.toml", _FILE)
        m1.write(f"{FOLDER}/.env", "HOST=m1\nPASSWORD=secret\nOTHER=hidden\n")
        m1.run(f"waypost serve --install --host {m1.address}; waypost deploy {FOLDER}")
        inside(m1, "gateway", "echo photo >public/uploads/file")
        yield m1


def main_pid(machine: Machine, program: str) -> str:
    return machine.run(f"systemctl show --property=MainPID --value 'shop-{program}@*'")


def inside(machine: Machine, program: str, script: str) -> str:
    """Run a script with the mounts and the working directory of a program's process."""
    pid = main_pid(machine, program)
    return machine.run(f"nsenter --target={pid} --mount --wd sh -ec '{script}'")


def states(machine: Machine) -> dict[tuple[str, str], str]:
    (application,) = json.loads(machine.run("waypost ps --json"))["applications"]
    return {(row["machine"], row["program"]): row["state"] for row in application["placements"]}


def test_replaced_mount_points_are_repaired_without_a_restart(machine: Machine) -> None:
    pids = main_pid(machine, "db"), main_pid(machine, "gateway")
    machine.run(f"cd {FOLDER}; rm -r public tmp; sed -i s/hidden/changed/ .env")
    poll_until(lambda: states(machine)["m1", "gateway"] != "healthy")

    output = machine.run(f"waypost deploy {FOLDER} 2>&1")

    assert "gateway had lost public/uploads, tmp" in output
    assert inside(machine, "gateway", "touch tmp/file; cat public/uploads/file") == "photo"
    for program in "db", "gateway":
        variables = inside(machine, program, "cat .env")
        assert "secret" in variables
        assert "OTHER" not in variables
    assert (main_pid(machine, "db"), main_pid(machine, "gateway")) == pids
    poll_until(lambda: machine.attempt("waypost status").code == 0)


def test_folder_that_is_copied_anew_restarts_its_programs(machine: Machine) -> None:
    machine.run(f"cp -a {FOLDER} /srv/build; rm -r {FOLDER}; cp -a /srv/build {FOLDER}")

    output = machine.run(f"waypost deploy {FOLDER} 2>&1")

    assert output.count(": restarted") == 2
    assert inside(machine, "gateway", "cat public/uploads/file") == "photo"
    assert inside(machine, "db", "cat services.toml")


@pytest.mark.parametrize("removal", ["rm -r {0}", "mv {0} $(mktemp -d -p /var/lib)"])
def test_restored_volume_and_data_folder_are_used(machine: Machine, removal: str) -> None:
    volume = "/var/lib/waypost-volumes/shop/public+uploads"
    for folder in volume, "/var/lib/shop-db":
        machine.run(
            f"cp -a {folder} /srv/backup; {removal.format(folder)}; mv /srv/backup {folder}"
        )

    machine.run(f"waypost deploy {FOLDER}")

    inside(machine, "gateway", "touch public/uploads/new")
    inside(machine, "db", "touch /var/lib/shop-db/new")
    machine.run(f"rm {volume}/new /var/lib/shop-db/new")


def test_renamed_host_keeps_its_programs(machine: Machine) -> None:
    pid = main_pid(machine, "db")
    healthy = {("shop1", "db"): "healthy", ("shop1", "gateway"): "healthy"}
    machine.run(f"echo shop1 >/etc/hostname; hostname shop1; sed -i s/=m1/=shop1/ {FOLDER}/.env")

    assert "m1 is now called shop1." in machine.run(f"waypost deploy {FOLDER}")
    assert main_pid(machine, "db") == pid
    poll_until(lambda: states(machine) == healthy, lambda: states(machine))

    machine.cut_power()
    machine.boot()
    poll_until(lambda: machine.attempt("waypost status").code == 0)
    assert machine.run(f"waypost deploy {FOLDER}").count(": unchanged") == 2
    # The old registration can fall silent just before a slow replica registers again.
    poll_until(lambda: states(machine) == healthy, lambda: states(machine))
