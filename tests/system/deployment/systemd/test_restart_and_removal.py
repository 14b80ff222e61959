"""A restart under load, and then the end of the application."""

import json
import re
from pathlib import Path

import pytest

from tests.support.systemd_machines import booted
from tests.system.deployment.systemd.shop import Shop

pytestmark = pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")

BLOG = """
source = "blog"
workers.feed = { command = "sleep 1000", calls = ["api"], machines = ["m1"] }
"""


def test_restart_loses_no_request_and_removal_leaves_only_data(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        places = {"db": [m1], "migrate": [m1], "api": [m1, m2], "gateway": [m2], "report": [m2]}
        shop = Shop(m1, [m1, m2], places)
        shop.install_one_node()
        release = shop.release(hold_s=120)
        shop.deploy(release)

        with shop.load() as responses:
            assert ": restarted" in shop.deploy(release, options="--restart api")
        assert {response.split()[0] for response in responses} == {"200"}
        assert len(shop.starts("api", m1)) == len(shop.starts("api", m2)) == 2
        assert shop.deploy(release).count(": unchanged") == 4

        # The rejection of a release is a problem, which must end with the application.
        with shop.load():
            shop.deploy(shop.release("api", fault="errors", hold_s=120), code=5)

        shop.post("db")
        m1.write("/srv/blog/services.toml", BLOG)
        m1.run("waypost apply /srv/blog/services.toml")
        options = "--remove"
        assert "feed of blog" in shop.deploy(release, code=4, options=options)
        shop.deploy(release, options=f"{options} --anyway")

        for machine in m1, m2:
            assert not machine.run("find /etc/systemd/system -name 'shop-*'")
            assert not machine.run("find /var/lib/waypost-deploy -name '*.token'")
        assert m1.run("ls /var/lib/shop-db")
        assert not json.loads(m1.run("waypost ps --json"))["applications"]

        m1.write("/srv/blog/services.toml", 'source = "blog"\n[services]')
        m1.run("waypost apply /srv/blog/services.toml --prune")
        exported = m1.attempt("waypost export")
        assert re.findall(r"^\[(.*)]", exported.out, re.MULTILINE) == ["identities.m2"]
        assert not exported.err
        shop.expect_problems()

        shop.deploy(release)
        shop.expect_responses(release.versions)

        # On a terminal, the command asks first.
        command = f"waypost deploy --ssh m1,m2 {options} {release.folder}"
        on_terminal = f"script -qec '{command}' /dev/null"
        assert "api: would be removed" in m1.attempt(f"echo n | {on_terminal}").out
        shop.expect_responses(release.versions)
        assert "shop is removed" in m1.run(f"echo y | {on_terminal}")
