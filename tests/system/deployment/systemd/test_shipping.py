"""``waypost deploy --from``, over ssh to two machines whose sudo allows only Waypost."""

import contextlib
import json
import os
import re
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Final

import pytest

from tests.support.downloads import installed
from tests.support.processes import Process
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from tests.system.deployment.systemd.shop import DEPLOY_S
from tests.system.deployment.systemd.sudo import PAM, SUDOERS
from waypost._apps.deploy import units

pytestmark = [pytest.mark.xdist_group("shipping"), pytest.mark.timeout(600)]

_RELEASES: Final = units.releases_folder("shop")
_BUILDER: Final = units.builder_of("shop")
_FILE: Final = f"""
source = "shop"
build = "sh -e build.sh; echo using $BUILD_TOKEN"
build_timeout = "TIMEOUT"

[jobs.migrate]
command = "sh -c 'cat built >>$$CACHE_DIRECTORY/runs'"
env.KEY = "$MIGRATE_KEY"
machines = ["m2"]

[services.api]
rollout = {{ automatic = false }}

[services.api.run]
command = "{PYTHON} -I api.py"
port = 8000
env.PASSWORD = "$PASSWORD"
after = ["migrate"]
machines = ["m1", "m2"]
"""
_API: Final = """
import http.server, os, pathlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(pathlib.Path("built").read_bytes() + os.environb[b"PASSWORD"])

http.server.ThreadingHTTPServer(("", 8000), Handler).serve_forever()
"""
_BUILD: Final = """
cp name built
cat name >>$CACHE_DIRECTORY/builds
echo "the cache has" $(cat $CACHE_DIRECTORY/builds)
echo "the build has ${PASSWORD:-no password}"
while test -e /srv/slow-build; do sleep 0.1; done
"""
_SLOW_SSH: Final = """#!/bin/bash
# Passes the first 2 MB, and the rest once /srv/hold is gone.
exec /usr/bin/ssh "$@" < <(exec 2>/dev/null; stdbuf -o0 head -c 2M
  while test -e /srv/hold; do sleep 0.1; done; exec cat)
"""
_SLOW_RM: Final = f"""#!/bin/sh
# Stops in the middle of a release.
for last; do :; done
case $last in {_RELEASES}/*) /srv/rm "$last/api.py"; touch /run/held; sleep 600; esac
exec /srv/rm "$@"
"""


class Site:
    """A project on ``laptop``, whose ``api`` responds with its release's name and its password."""

    def __init__(self, laptop: Machine, m1: Machine, m2: Machine) -> None:
        installed("sudo", "sudo")
        self.laptop = laptop
        self.machines = m1, m2
        self.password = "first-password"
        self._count = 0

        for machine in self.machines:
            machine.write("/etc/sudoers", SUDOERS, 0o440)
            machine.write("/etc/pam.d/sudo", PAM)
            machine.run("useradd --home-dir / --password '*' ci")
        m1.run(f"waypost serve --install --host {m1.address}")
        m1.run("waypost allow m2 --deploy api --deploy migrate --output /run/m2.token")
        m2.write("/etc/waypost.token", m1.run("cat /run/m2.token"), 0o600)

        laptop.write("/srv/project/api.py", _API)
        laptop.write("/srv/project/.env", "PASSWORD=password-of-the-laptop\n")

    def edit(self, build: str = "", timeout: str = "5m") -> str:
        """Change the project, and return the new name. ``build`` is a last step of the build."""
        self._count += 1
        name = f"r{self._count}"
        self.laptop.write("/srv/project/name", f"{name}\n")
        self.laptop.write("/srv/project/build.sh", _BUILD + build)
        self.laptop.write("/srv/project/services.toml", _FILE.replace("TIMEOUT", timeout))
        return name

    def start(self, options: str = "", *, has_env_file: bool = False) -> Process:
        command = f"waypost deploy --ssh ci@m1,ci@m2 --from . {options} 2>&1"
        if has_env_file:
            variables = f"PASSWORD={self.password}\nBUILD_TOKEN=token-of-build\n"
            self.laptop.write("/opt/vault", f"{variables}MIGRATE_KEY=key-of-job\nX=for-nobody\n")
            command = f"cat /opt/vault | {command} --env-file /dev/stdin"
        return self.laptop.start(f"cd /srv/project; {command}")

    def deploy(self, options: str = "", *, has_env_file: bool = False, code: int = 0) -> str:
        with self.start(options, has_env_file=has_env_file) as command:
            result = command.wait(DEPLOY_S)
        print(result.out)
        assert result.code == code, result.out
        return result.out

    def expect_serving(self, name: str) -> None:
        def responses() -> list[str]:
            return self.laptop.attempt("curl -s m1:8000; echo; curl -s m2:8000").out.split()

        poll_until(lambda: responses() == [name, self.password] * 2, responses, timeout_s=60)

    def job_runs(self) -> list[str]:
        return self.machines[1].run("cat /var/cache/shop-migrate/runs").split()

    def folders(self) -> list[set[str]]:
        """Return the releases on each machine."""
        return [set(machine.run(f"ls -A {_RELEASES}").split()) for machine in self.machines]

    def has(self, machine: Machine, secret: str) -> bool:
        """Return True if a secret is anywhere in a machine's files."""
        return bool(machine.attempt(f"grep -rlD skip {secret} /etc /var /run /tmp").out)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with booted(tmp_path_factory.mktemp("machines"), ["m1", "m2", "laptop"]) as (m1, m2, laptop):
        site = Site(laptop, m1, m2)
        site.edit()
        site.deploy(has_env_file=True)
        yield site


@pytest.fixture
def current(site: Site) -> str:
    """The name of the release that serves when a test begins."""
    return site.laptop.run("curl -s m1:8000").split()[0]


def test_project_is_shipped_built_and_deployed(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2", "laptop"]) as (m1, m2, laptop):
        site = Site(laptop, m1, m2)
        site.edit()
        output = site.deploy(has_env_file=True)
        site.expect_serving("r1")
        for machine in "m1", "m2":
            assert f"{machine}: using ***" in output
            assert f"{machine}: the build has no password" in output

        assert site.has(m2, "key-of-job")
        assert not site.has(m1, "key-of-job")
        for machine in m1, m2:
            assert not site.has(machine, "for-nobody")
            assert not site.has(machine, "password-of-the-laptop")
            journal = machine.run("journalctl --all --output=export | tr -d '\\0\\200-\\377'")
            assert not re.search("first-password|token-of-build|key-of-job", journal + output)

        assert "the cache has" not in site.deploy()
        assert site.job_runs() == ["r1"]


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_release_has_the_cache_and_the_variables_of_the_last(site: Site, current: str) -> None:
    name = site.edit()
    assert re.search(rf"m2: the cache has .*\b{current} .*{name}\b", site.deploy())
    site.expect_serving(name)

    site.deploy()
    assert site.job_runs().count(name) == 1


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
@pytest.mark.parametrize(
    ("build", "timeout", "why"),
    [
        ("test $(hostname) = m1 || exit 3", "5m", "m2: The build exited with code 3"),
        ("test $(hostname) = m1 || exit 4; sleep 600", "5m", "m2: The build exited with code 4"),
        ("setsid sleep 600 & sleep 600", "1s", "'build_timeout'"),
        ("no-such-tool", "5m", "for all users"),
        ("echo '[workers.other]' >>services.toml", "5m", "has written services.toml"),
        ("ln -s $HOME/builds link", "5m", "to its cache"),
        (f"for file in {_RELEASES}/*/built; do echo bad >$file; done", "5m", "Read-only"),
    ],
    ids=["one-done", "one-running", "slow", "missing", "file", "cache", "earlier-release"],
)
def test_failed_build_changes_nothing(
    site: Site, current: str, build: str, timeout: str, why: str
) -> None:
    def state() -> object:
        units = "systemctl show --property=Id,MainPID 'shop-*'"
        return site.folders(), site.job_runs(), [each.run(units) for each in site.machines]

    before = state()
    site.edit(build, timeout)
    password, site.password = site.password, "refused-password"
    try:
        assert why in site.deploy(has_env_file=True, code=5)
    finally:
        site.password = password

    assert state() == before
    site.expect_serving(current)
    for machine in site.machines:
        assert not machine.attempt(f"ps -o args= -u {_BUILDER}").out
        assert not machine.run("systemctl list-units --failed --no-legend")
        assert not site.has(machine, "refused-password")


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_rollback_has_todays_password(site: Site, current: str) -> None:
    name = site.edit()
    earlier_password, site.password = site.password, "second-password"
    site.deploy(has_env_file=True)
    site.expect_serving(name)

    site.deploy("--rollback")
    site.expect_serving(current)
    assert not any(site.has(machine, earlier_password) for machine in site.machines)

    (shop,) = json.loads(site.machines[0].run("waypost ps shop --json"))["applications"]
    site.deploy(f"--rollback --to {shop['release']}")
    site.expect_serving(current)


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
def test_other_application_cannot_read_a_release(site: Site) -> None:
    m1 = site.machines[0]
    folder = m1.run("systemctl show --property=WorkingDirectory --value 'shop-api@*'")
    read = f"cat {folder}/api.py"
    m1.write("/srv/blog/r1/services.toml", 'source = "blog"\nworkers.blog.command = "sleep 600"')
    m1.run("waypost deploy /srv/blog/r1")

    assert "Handler" in m1.run(f"waypost exec api -- {read} </dev/null")
    assert "Permission denied" in m1.run(f"waypost exec blog -- {read} </dev/null 2>&1 || true")
    assert m1.attempt(f"waypost exec api -- touch {folder}/new </dev/null").code


@contextlib.contextmanager
def _power_cut(site: Site, machine: Machine) -> Generator[Process]:
    """Start a deploy, and cut a machine's power after the block, which waits for the moment."""
    with site.start() as command:
        try:
            yield command
            machine.cut_power()
            machine.boot()
        finally:
            site.laptop.run("rm -f /srv/hold /usr/local/bin/ssh")
            for each in site.machines:
                (each.disk / "srv/slow-build").unlink(missing_ok=True)
        result = command.wait(DEPLOY_S)
    print(result.out)
    assert "Traceback" not in result.out


def _expect_second_run_to_converge(site: Site, name: str) -> None:
    site.deploy()
    site.expect_serving(name)
    assert site.job_runs().count(name) == 1

    first, second = site.folders()
    assert first == second
    for machine in site.machines:
        assert not machine.run(f"find {_RELEASES} ! -user root")
        machine.run(f"for each in {_RELEASES}/*; do cat $each/built $each/api.py; done")


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
@pytest.mark.parametrize("victim", [0, 1], ids=["lead", "other"])
def test_power_cut_during_the_copy(site: Site, current: str, victim: int) -> None:
    machine = site.machines[victim]
    name = site.edit()
    large = site.laptop.disk / f"srv/project/large-{name}"
    large.write_bytes(contents := os.urandom(6 * 2**20))
    site.laptop.write("/usr/local/bin/ssh", _SLOW_SSH, 0o755)
    site.laptop.write("/srv/hold", "")

    def copies() -> list[bytes]:
        files = (machine.disk / _RELEASES.relative_to("/")).glob(f"*/{large.name}")
        return [file.read_bytes() for file in files]

    with _power_cut(site, machine) as command:
        command.expect(lambda: any(copies()), "a part of the file arrives")
    assert copies() != [contents]
    site.expect_serving(current)

    _expect_second_run_to_converge(site, name)
    assert copies() == [contents]
    large.unlink()


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
@pytest.mark.parametrize("victim", [0, 1], ids=["lead", "other"])
def test_power_cut_during_the_build(site: Site, current: str, victim: int) -> None:
    machine = site.machines[victim]
    name = site.edit("echo end >ended")
    machine.write("/srv/slow-build", "")

    with _power_cut(site, machine) as command:
        command.wait_for_stdout(f"{machine.name}: the build has")
    site.expect_serving(current)
    assert name not in site.job_runs()

    _expect_second_run_to_converge(site, name)
    machine.run("cd $(systemctl show -p WorkingDirectory --value 'shop-api@*'); cat ended")


@pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes.")
@pytest.mark.parametrize("victim", [0, 1], ids=["lead", "other"])
def test_power_cut_during_the_pruning(site: Site, victim: int) -> None:
    machine = site.machines[victim]
    while True:  # From then on, each success deletes a release.
        site.edit()
        if "Deleted old releases" in site.deploy():
            break

    name = site.edit()
    machine.write("/srv/slow-rm", _SLOW_RM, 0o755)
    machine.run("cp /usr/bin/rm /srv/rm; mount --bind /srv/slow-rm /usr/bin/rm")  # Until the boot.
    with _power_cut(site, machine) as command:
        command.expect(lambda: machine.attempt("test -e /run/held").code == 0, "the pruning")
    site.expect_serving(name)

    _expect_second_run_to_converge(site, name)
    assert len(site.folders()[victim]) == 5
