"""A deployed program protects itself from copies of its machine, and reports lost mounts."""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.systemd_machines import Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import Shop
from waypost._client.lifecycle.claim import HANDOVER_S

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(600),
]

WORKER = """
source = "shop"
[workers.mail]
command = "sleep 600"
volumes = ["storage"]
temporary = ["tmp"]
"""


def boot_copy(original: Machine, copy: Machine, *, name: str, has_same_id: bool) -> None:
    """Boot a machine from the current disk of another one, but without its journal."""
    copy.cut_power()
    shutil.rmtree(copy.disk)
    subprocess.run(["cp", "--archive", original.disk, copy.disk], check=True)
    for journal in (copy.disk / "var/log/journal").iterdir():
        shutil.rmtree(journal)

    copy.write("/etc/hostname", f"{name}\n")
    if not has_same_id:
        copy.write("/etc/machine-id", f"{'c' * 32}\n")
    copy.boot()


def expect_log(machine: Machine, text: str) -> None:
    def log() -> str:
        return machine.run("journalctl --identifier shop-db")

    poll_until(lambda: text in log(), log, timeout_s=3 * HANDOVER_S)


def database_hosts(node: Machine) -> list[str]:
    result = node.attempt("waypost resolve db --json")
    if result.code != 0:
        return []
    return [instance["host"] for instance in json.loads(result.out)["instances"]]


def test_no_copy_takes_the_place_of_a_live_database(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2", "m3"]) as (m1, m2, m3):
        shop = Shop(m1, [m1, m2], {"db": [m2]})
        shop.install_one_node()
        shop.deploy(shop.release())

        boot_copy(m2, m3, name="m3", has_same_id=False)
        expect_log(m3, "both its name and its machine id differ")
        assert shop.starts("db", m3) == ["r1"]
        assert database_hosts(m1) == [m2.address]

        boot_copy(m2, m3, name="m3", has_same_id=True)
        expect_log(m3, f"The instance at {m2.address}:5000 has its id")
        m2.run("systemctl restart 'shop-db@*'")
        expect_log(m3, f"the original was running at {m2.address}:5000")
        assert "Waypost registered" not in m3.run("journalctl --identifier shop-db")
        assert database_hosts(m1) == [m2.address]

        boot_copy(m2, m3, name="m2", has_same_id=True)
        expect_log(m3, f"The instance at {m2.address}:5000 has its id")
        m2.run("systemctl restart 'shop-db@*'")
        poll_until(lambda: database_hosts(m1))
        assert database_hosts(m1) == [m2.address]

        # An identical machine replaces one that is gone for good.
        m2.run("systemctl stop 'shop-db@*'")
        expect_log(m3, "Waypost registered")
        assert database_hosts(m1) == [m3.address]


def test_replaced_volume_is_a_problem_until_the_next_deploy(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.write("/srv/shop/r1/services.toml", WORKER)
        m1.write("/srv/shop/r1/.env", "")
        m1.run("waypost deploy /srv/shop/r1")

        def messages() -> list[str]:
            problems = json.loads(m1.attempt("waypost status --json").out)["problems"]
            return [problem["message"] for problem in problems]

        m1.run("cd /srv/shop/r1; sed -i '' .env services.toml; rmdir storage")
        poll_until(messages)
        (message,) = messages()
        assert "mail on m1 has lost storage. " in message
        assert "unhealthy" in m1.attempt("waypost ps").out

        m1.run("waypost deploy /srv/shop/r1")
        poll_until(lambda: not messages(), messages)
        assert "unhealthy" not in m1.run("waypost ps")
