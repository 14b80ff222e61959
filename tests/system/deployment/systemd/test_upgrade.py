"""An application that an earlier release has deployed, after the upgrade of Waypost."""

import json
import shutil
from pathlib import Path

import pytest

from tests.support import releases
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import PROGRAM

pytestmark = pytest.mark.timeout(600)

_OLD_PYTHON = "/opt/old/bin/python"
_FILE = f"""
source = "shop"

[services.db]
mtls = "enforced"

[services.db.run]
command = "{PYTHON} -I {PROGRAM} store"
data = true
version = "7"
drain = "1s"

[jobs.migrate]
command = "{PYTHON} -I {PROGRAM} migrate"
upstreams = {{ DB = "http://db.waypost" }}

[jobs.seed]
command = "{PYTHON} -I {PROGRAM} migrate"
version = "1"

[services.api]
rollout = {{ automatic = false }}

[services.api.run]
command = "{PYTHON} -I {PROGRAM} api"
drain = "1s"

[jobs.report]
command = "true"
schedule = "03:00"
"""


def install_release(machine: Machine, commit: str) -> None:
    """Put a release into /opt/old, beside this build in /opt/waypost."""
    old = machine.disk / "opt/old"
    shutil.copytree(machine.disk / "opt/waypost", old, symlinks=True)
    shutil.copytree(releases.installed(commit), old / "sources")
    (paths,) = old.glob("lib/*/site-packages/checkout.pth")
    paths.write_text(paths.read_text().replace("/opt/sources", "/opt/old/sources"))
    shutil.copy(old / "sources/waypost.pth", paths.with_name("waypost.pth"))


def use_build(machine: Machine, python: str, options: str = "") -> None:
    machine.write("/usr/local/bin/waypost", f'#!/bin/sh\nexec {python} -P -m waypost "$@"\n', 0o755)
    machine.run(f"waypost serve --install {options}")


def starts(machine: Machine) -> dict[str, int]:
    files = {name: f"var/cache/shop-{name}/starts" for name in ("db", "migrate", "seed")}
    return {name: len((machine.disk / file).read_text().split()) for name, file in files.items()}


def healthy_programs(machine: Machine) -> set[str]:
    listed = machine.attempt("waypost ps --json")
    if listed.code:
        return set()

    (application,) = json.loads(listed.out)["applications"]
    return {row["program"] for row in application["placements"] if row["state"] == "healthy"}


def build_of_database(machine: Machine) -> str:
    pid = machine.run("systemctl show --property=MainPID --value 'shop-db@*'")
    return machine.run(f"tr '\\0' '\\n' </proc/{pid}/cmdline").split()[0]


@pytest.mark.parametrize("commit", releases.RELEASES, ids=releases.short)
def test_upgrade_changes_no_version_and_repeats_no_job(commit: str, tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.write(PROGRAM, Path(__file__).with_name("program.py").read_text())
        for name in "r1", "r2", "r3":
            m1.write(f"/srv/shop/{name}/services.toml", _FILE)

        install_release(m1, commit)
        use_build(m1, _OLD_PYTHON, f"--host {m1.address}")
        m1.run("waypost deploy /srv/shop/r1; waypost deploy /srv/shop/r2")
        assert starts(m1) == {"db": 1, "migrate": 2, "seed": 1}

        use_build(m1, PYTHON)
        output = m1.run("waypost deploy /srv/shop/r2")
        assert (output.count(": unchanged"), output.count(": done before")) == (3, 2), output
        assert m1.run("waypost exec seed -- echo entered") == "entered"
        assert "/opt/old" not in m1.run("cat /etc/systemd/system/shop-*.*")

        # The database still runs the earlier build, also under the rules of the new version.
        m1.run("waypost cluster upgrade; waypost deploy /srv/shop/r3")
        assert "earlier release" in m1.run("waypost deploy /srv/shop/r1")
        assert starts(m1) == {"db": 1, "migrate": 3, "seed": 1}
        assert build_of_database(m1) == _OLD_PYTHON

        # Its own port is closed to the other programs, although it has not restarted.
        port = m1.run("grep -ho 'PORT=[0-9]*' /etc/systemd/system/shop-db@*").removeprefix("PORT=")
        connect = f"bash -c ': </dev/tcp/127.0.0.1/{port}'"
        m1.run(connect)
        assert "refused" in m1.attempt(f"waypost exec api -- {connect}").err

        m1.cut_power()
        shutil.rmtree(m1.disk / "opt/old")
        m1.boot()
        poll_until(lambda: starts(m1)["db"] == 2 and healthy_programs(m1) == {"api", "db"})
        assert starts(m1) == {"db": 2, "migrate": 3, "seed": 1}
        assert build_of_database(m1) == PYTHON


@pytest.mark.parametrize("commit", releases.RELEASES, ids=releases.short)
def test_upgrade_changes_no_secret(commit: str, tmp_path: Path) -> None:
    file = """
source = "shop"
[jobs.show]
command = ["sh", "-c", "printenv A >$HOME/got"]
env = { A = "$A" }
"""
    lines = {"r1": r'''A="it's\$1"''', "r2": r'''A="it's\\\$1"''', "r3": r"A='${x}\\'"}

    with booted(tmp_path, ["m1"]) as (m1,):
        for name, line in lines.items():
            m1.write(f"/srv/shop/{name}/services.toml", file)
            m1.write(f"/srv/shop/{name}/.env", line, 0o600)

        install_release(m1, commit)
        use_build(m1, _OLD_PYTHON, f"--host {m1.address}")
        m1.run("waypost deploy /srv/shop/r1")
        in_use = m1.run("cat /var/cache/shop-show/got")
        assert in_use == r"it's\$1"

        use_build(m1, PYTHON)
        assert "another value for A" in m1.attempt("waypost deploy /srv/shop/r1").err
        m1.run("waypost deploy /srv/shop/r2")
        assert m1.run("cat /var/cache/shop-show/got") == in_use

        m1.run("waypost deploy /srv/shop/r3")
        assert m1.run("cat /var/cache/shop-show/got") == r"${x}\\"
