"""A deployed service can no longer start, and exits before it registers."""

import json
from pathlib import Path

import pytest

from tests.support.systemd_machines import booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import Shop


@pytest.mark.timeout(300)
def test_service_that_never_registers_is_crashing_until_it_does(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        shop = Shop(m1, [m1], {"db": [m1]})
        shop.install_one_node()
        shop.deploy(shop.release())

        def shown(command: str) -> str:
            return m1.attempt(f"waypost {command} --json").out

        def state() -> tuple[str, bool]:
            [placement] = json.loads(shown("ps"))["applications"][0]["placements"]
            return placement["state"], placement["is_crashing"]

        m1.run("touch /srv/broken-db; systemctl restart 'shop-db@*'")
        poll_until(lambda: state() == ("unhealthy", True), state)
        cause = "keeps crashing before it registers (exit code 1)"
        poll_until(lambda: cause in shown("status"), lambda: shown("status"))
        shop.expect_problems("ServiceDown")
        print(shown("status"))

        m1.run("rm /srv/broken-db")
        shop.expect_problems()
        poll_until(lambda: state() == ("healthy", False), state)
