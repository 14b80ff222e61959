"""A machine with a node and a database is lost, returns, and is brought back."""

from pathlib import Path

import pytest

from tests.support.systemd_machines import booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import Shop

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")


@pytest.mark.timeout(600)
def test_returning_machine_runs_nothing_until_a_deploy_names_it(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2", "m3"]) as (m1, m2, m3):
        places = {"db": [m3], "migrate": [m3], "api": [m1, m3], "gateway": [m1], "report": [m3]}
        shop = Shop(m1, [m1, m2, m3], places)
        shop.install_three_nodes()
        shop.deploy(shop.release())

        m3.cut_power()
        shop.expect_problems("MemberDown", "ServiceDown")
        assert "m3" in m1.run("waypost ps")

        shop.machines = [m1, m2]
        shop.places = places | {"db": [m2], "migrate": [m2], "api": [m1], "report": [m2]}
        shop.deploy(shop.release("api", "db"), options="--leave-data db")
        shop.expect_problems("MemberDown")
        assert shop.starts("migrate", m2) == []

        reports = shop.starts("report", m3)
        m3.boot()
        for program in "db", "api", "report":
            log = f"journalctl --boot --identifier shop-{program}"
            poll_until(lambda log=log: "must not run on m3" in m3.run(log))
        shop.expect_problems("ProgramStopped")
        assert shop.starts("db", m3) == ["r1"]
        assert shop.starts("api", m3) == ["r1"]
        assert shop.starts("report", m3) == reports

        shop.machines = [m1, m2, m3]
        shop.places |= {"api": [m1, m3]}
        shop.deploy(shop.release("api"))
        shop.expect_settled()
        assert shop.starts("db", m3) == ["r1"]
        assert (m3.disk / "var/lib/shop-db").is_dir()
