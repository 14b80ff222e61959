"""The changelog's upgrade of an application that an earlier release has deployed."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import releases
from tests.support.systemd_machines import Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import PROGRAM

pytestmark = pytest.mark.timeout(600)

_SYSTEM_PYTHON = "/usr/bin/python3"
_OLD, _NEW = "/opt/waypost", "/opt/waypost-2"
# Debian has no 'python', so api gets that of Waypost.
_FILE = f"""
source = "shop"

[services.db]
mtls = "enforced"

[services.db.run]
command = "python3 -I {PROGRAM} store"
data = true
version = "7"
drain = "1s"

[jobs.migrate]
command = "python3 -I {PROGRAM} migrate"
upstreams = {{ DB = "http://db.waypost" }}

[jobs.seed]
command = "python3 -I {PROGRAM} migrate"
version = "1"

[services.api]
rollout = {{ automatic = false }}

[services.api.run]
command = "python -I {PROGRAM} gateway"
upstreams = {{ NEXT = "http://db.waypost" }}
drain = "1s"

[workers.customer]
command = ["sh", "-c", "exec python3 -I {PROGRAM} customer $API 15000 >>$HOME/calls"]
upstreams = {{ API = "http://api.waypost" }}
version = "1"

[jobs.report]
command = "true"
schedule = "03:00"
"""


def install_release(machine: Machine, commit: str) -> None:
    """Move this build to its new folder, and install a release as its own guide did."""
    old = machine.disk / _OLD.lstrip("/")
    new = old.rename(machine.disk / _NEW.lstrip("/"))

    if releases.is_before_1_2(commit):
        interpreter = _SYSTEM_PYTHON
        subprocess.run([interpreter, "-m", "venv", "--without-pip", old], check=True)
        parts = [releases.libraries_for(commit, interpreter), releases.installed(commit)]
    else:  # It shares this build's Python and libraries. Its own package precedes the checkout.
        interpreter = sys.executable
        shutil.copytree(new, old, symlinks=True)
        parts = [releases.installed(commit)]

    (packages,) = old.glob("lib/*/site-packages")
    for part in parts:
        subprocess.run(["cp", "--archive", f"{part}/.", packages], check=True)
    subprocess.run([interpreter, "-m", "compileall", "-q", packages / "waypost"], check=True)


def use_build(machine: Machine, folder: str, options: str = "") -> None:
    script = f'#!/bin/sh\nexec {folder}/bin/python -P -m waypost "$@"\n'
    machine.write("/usr/local/bin/waypost", script, 0o755)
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


def main_process(machine: Machine, program: str) -> str:
    return machine.run(f"systemctl show --property=MainPID --value 'shop-{program}@*'")


def build_of(machine: Machine, program: str) -> str:
    command = machine.run(f"tr '\\0' ' ' </proc/{main_process(machine, program)}/cmdline")
    return command.partition("/bin/python")[0]


def interpreter_of_api(machine: Machine) -> str:
    return machine.run("readlink /proc/$(pgrep --newest --full 'program.py gateway$')/exe")


def await_calls(machine: Machine) -> list[str]:
    """Wait for ten more calls of the customer, and return the statuses of all."""
    file = machine.disk / "var/cache/shop-customer/calls"
    count = len(file.read_text().splitlines())
    poll_until(lambda: len(file.read_text().splitlines()) >= count + 10, "the customer calls")
    return [line[:3] for line in file.read_text().split("\n")[:-1]]


@pytest.mark.parametrize("commit", [releases.V1_1, releases.PREVIOUS], ids=releases.short)
def test_upgrade_fails_no_call_and_repeats_no_job(commit: str, tmp_path: Path) -> None:
    with booted(tmp_path, ["m1"]) as (m1,):
        m1.write(PROGRAM, Path(__file__).with_name("program.py").read_text())
        for name in "r1", "r2":
            m1.write(f"/srv/shop/{name}/services.toml", _FILE)

        install_release(m1, commit)
        use_build(m1, _OLD, f"--host {m1.address}")
        m1.run("waypost deploy /srv/shop/r1")
        await_calls(m1)
        assert f"+g{releases.short(commit)}" in m1.run("waypost --version")
        database = main_process(m1, "db")
        old_python = m1.run(f"realpath {_OLD}/bin/python")
        assert interpreter_of_api(m1) == old_python

        m1.run("waypost cluster upgrade")
        use_build(m1, _NEW)
        refused = m1.attempt("waypost serve --install --notify-url-file /dev/null")
        assert "needs cluster version 4" in refused.out + refused.err
        await_calls(m1)
        output = m1.run("waypost deploy /srv/shop/r1")
        assert (output.count(": unchanged"), output.count(": done before")) == (4, 2), output
        assert starts(m1) == {"db": 1, "migrate": 1, "seed": 1}
        assert m1.run("waypost exec seed -- echo entered") == "entered"

        m1.run("waypost cluster upgrade; waypost deploy /srv/shop/r2")
        assert interpreter_of_api(m1) == old_python
        assert "earlier release" in m1.run("waypost deploy /srv/shop/r1")
        assert starts(m1) == {"db": 1, "migrate": 2, "seed": 1}
        assert (main_process(m1, "db"), build_of(m1, "db")) == (database, _OLD)
        assert set(await_calls(m1)) == {"200"}

        # The database's own port is still closed to the other programs.
        port = m1.run("grep -ho 'PORT=[0-9]*' /etc/systemd/system/shop-db@*").removeprefix("PORT=")
        connect = f"bash -c ': </dev/tcp/127.0.0.1/{port}'"
        m1.run(connect)
        assert "refused" in m1.attempt(f"waypost exec api -- {connect}").err

        # The guide's search shows that no unit starts the old build. Only api needs its Python.
        search = f"grep -rl '^Exec.*{_OLD}/' /etc/systemd/system /var/lib/waypost-deploy"
        assert m1.attempt(search).out == ""
        m1.cut_power()
        shutil.rmtree(m1.disk / _OLD.lstrip("/") / "lib")
        m1.boot()
        poll_until(lambda: starts(m1)["db"] == 2 and healthy_programs(m1) >= {"api", "db"})
        poll_until(lambda: await_calls(m1)[-1] == "200", "the calls succeed again")
        assert starts(m1) == {"db": 2, "migrate": 2, "seed": 1}
        assert {build_of(m1, name) for name in ("db", "api", "customer")} == {_NEW}
        assert interpreter_of_api(m1) == old_python


@pytest.mark.parametrize("commit", releases.RELEASES[:2], ids=releases.short)
def test_upgrade_from_the_former_grammar_changes_no_secret(commit: str, tmp_path: Path) -> None:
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
        use_build(m1, _OLD, f"--host {m1.address}")
        m1.run("waypost deploy /srv/shop/r1")
        in_use = m1.run("cat /var/cache/shop-show/got")
        assert in_use == r"it's\$1"

        use_build(m1, _NEW)
        assert "cluster upgrade" in m1.attempt("waypost deploy /srv/shop/r2").err
        m1.run("waypost cluster upgrade")
        assert "another value for A" in m1.attempt("waypost deploy /srv/shop/r1").err
        m1.run("waypost deploy /srv/shop/r2")
        assert m1.run("cat /var/cache/shop-show/got") == in_use

        m1.run("waypost deploy /srv/shop/r3")
        assert m1.run("cat /var/cache/shop-show/got") == r"${x}\\"
