"""A release's build on a machine with systemd: what it can do, and what it leaves behind."""

import json
import secrets
import shutil
import sys
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

import pytest

from tests.support.downloads import installed
from tests.support.processes import Process
from tests.support.systemd_machines import PYTHON, Machine, booted
from tests.support.waiting import poll_until
from waypost._apps.deploy import units

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.xdist_group("build"),
    pytest.mark.timeout(300),
]

_USER: Final = units.builder_of("shop")
_CACHE: Final = f"/var/cache/{_USER}"
_CALL: Final = f"{PYTHON} -c 'from waypost._apps.deploy.shipping.build import *; %s'"
_PROCESSES: Final = f"ps -o args= -u {_USER} || true"


@pytest.fixture(scope="module")
def machine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machine]:
    with booted(tmp_path_factory.mktemp("machines"), ["m1"]) as (m1,):
        m1.write("/srv/builder.py", Path(__file__).with_name("builder.py").read_text())
        m1.run(_CALL % 'ensure_builder("shop"); ensure_builder("shop")')
        yield m1


class Release:
    """A new folder on the machine, in which a test builds."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self.folder = f"{units.releases_folder('shop')}/{secrets.token_hex(6)}"
        self.disk = machine.disk / self.folder.lstrip("/")
        self.write("services.toml", 'source = "shop"')

    def write(self, path: str, text: str) -> None:
        self.machine.write(f"{self.folder}/{path}", text)

    def start(
        self, command: str, variables: Mapping[str, str] = {}, timeout_s: float = 100
    ) -> Process:
        settings = {"source": "shop", "folder": self.folder, "command": command}
        settings |= {"variables": dict(variables), "timeout_s": timeout_s}
        self.machine.write("/srv/build.json", json.dumps(settings), 0o600)
        return self.machine.start(
            f"echo $$ >/run/builder.pid; exec {PYTHON} /srv/builder.py /srv/build.json 2>&1"
        )

    def build(
        self, command: str, variables: Mapping[str, str] = {}, timeout_s: float = 100
    ) -> list[str]:
        """Return the lines of the output, followed by the outcome."""
        with self.start(command, variables, timeout_s) as process:
            lines = process.wait(120).out.splitlines()
        assert not self.machine.run(_PROCESSES)
        assert not self.machine.run(f"systemctl list-units --all --no-legend '{_USER}@*'")
        return lines

    def as_program(self, command: str) -> str:
        return self.machine.run(f"cd {self.folder}; setpriv --reuid=sshd {command}")


@pytest.fixture
def release(machine: Machine) -> Release:
    return Release(machine)


def test_build_has_its_own_user_variables_and_cache(machine: Machine, release: Release) -> None:
    command = """
        echo "$$(id -un) $USER $PWD $HOME $CACHE_DIRECTORY $$(umask) $$(nice) $$(wc -c)"
        echo "${PATH%%:*}" >/dev/stderr
        printf %s "$KEY" >key; echo "${ABSENT:-default} $KEY"; echo kept >$HOME/file
    """
    key = "first 'line' $HOME\n\\second \"line\" %n"
    assert release.build(command, {"KEY": key}) == [
        f"{_USER} {_USER} {release.folder} {_CACHE} {_CACHE} 0022 10 0",
        f"{release.folder}/.venv/bin",
        "default ***",
        "***",
        "done: ",
    ]
    assert (release.disk / "key").read_text() == key
    assert Release(machine).build("cat $HOME/file; stat -c %a $HOME") == ["kept", "700", "done: "]

    machine.run(_CALL % 'delete_cache(Path("/"), "shop")')
    assert machine.attempt(f"test -e {_CACHE}").code


def test_builder_of_an_earlier_waypost_gets_its_home(machine: Machine, release: Release) -> None:
    machine.run(f"usermod --home /nonexistent {_USER}")
    assert release.build("getent passwd $USER | cut -d: -f6") == [_CACHE, "done: "]


def test_secret_is_only_in_the_environment(machine: Machine, release: Release) -> None:
    with release.start('echo "$TOKEN"; sleep 100', {"TOKEN": "the-secret"}) as process:
        assert process.read_line().strip() == "***"
        shown = machine.run(f"systemctl show {_USER}@build.service; ps -eww -o args; journalctl")
        assert "the-secret" not in shown
        assert not machine.attempt("grep -rlD skip the-secret /run /tmp /var /etc").out

        # A killed deploy takes its build with it.
        machine.run("kill -9 $(cat /run/builder.pid)")
        poll_until(lambda: not machine.run(_PROCESSES))
    assert Release(machine).build("true") == ["done: "]


def test_build_writes_only_to_its_folder_and_cache(machine: Machine, release: Release) -> None:
    earlier = Release(machine)
    assert earlier.build("echo old >file") == ["done: "]
    unfinished = Release(machine)
    unfinished.build("echo old >file; false")
    machine.run("mkdir -m 777 /srv/open")

    attempts = (
        f"echo new >{earlier.folder}/file",
        f"echo new >{unfinished.folder}/file",
        f"ln {unfinished.folder}/file linked",
        "touch own; ln own $HOME/linked",
        "touch $HOME/own; ln $HOME/own linked",
        "touch /srv/open/file",
        "touch own; chmod u+s own",
    )
    command = "".join(f"if ({each}) 2>/dev/null; then echo '{each}'; fi\n" for each in attempts)
    assert release.build(f"{command} touch /tmp/left /var/tmp/left /dev/shm/left") == ["done: "]
    assert not machine.run("find /tmp /var/tmp /dev/shm -name left")


def test_folder_is_roots_again_and_daemons_are_gone(machine: Machine, release: Release) -> None:
    machine.write("/srv/private", "", 0o600)
    machine.run("chown sshd /srv/private")
    command = """
        (trap '' TERM; setsid sleep 100 &)
        mkdir -m 777 open; mkdir closed; touch closed/file tool; mkfifo pipe; ln tool twin
        chmod 777 tool; chmod 0 closed/file closed; chmod 700 .
        ln -s /srv/private link
    """
    assert release.build(command) == ["done: "]
    assert set(machine.run(f"find {release.folder} -printf '%u:%g %m %P\\n'").splitlines()) == {
        *(f"root:root 755 {name}" for name in ("", "open", "closed", "tool", "twin")),
        *(f"root:root 644 {name}" for name in ("services.toml", "closed/file")),
        "root:root 777 link",
    }
    assert machine.run("stat -c '%U %a' /srv/private") == "sshd 600"


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("exit 3", "exited with code 3"),
        ("false; true", "exited with code 1"),
        ("kill $$$$", "was killed by signal 15"),
        ("no-such-tool", "for all users"),
        ("echo 'admins = 1' >>services.toml", "has written services.toml"),
        ("mv services.toml other; ln -s other services.toml", "has written services.toml"),
        ("rm services.toml; mkfifo services.toml", "has written services.toml"),
        ("ln -s /etc/shadow .env", "has written .env"),
        ("ln -s $HOME/python python", "linked 'python' to its cache"),
    ],
)
def test_failure_says_why(release: Release, command: str, why: str) -> None:
    outcome = release.build(command)[-1]
    assert outcome.startswith("failed: ")
    assert why in outcome


def test_time_limit_ends_a_flood(release: Release) -> None:
    *lines, outcome = release.build("trap '' TERM; yes", timeout_s=1)
    assert "within 1 s" in outcome
    assert "'build_timeout'" in outcome
    assert len(lines) < 6000


def test_stopped_build_is_no_success(machine: Machine, release: Release) -> None:
    with release.start("echo started; exec sleep 100") as process:
        process.read_line()
        machine.run(f"systemctl stop {_USER}@build.service")
        assert "failed: " in process.wait().out


def test_foreign_account_is_refused(machine: Machine) -> None:
    machine.run(f"useradd --system -- {units.builder_of('blog')}")
    assert "for another purpose" in machine.attempt(_CALL % 'ensure_builder("blog")').err


def test_build_cannot_reach_a_private_port(machine: Machine, release: Release) -> None:
    installed("nft", "nftables")
    file = f"""
        source = "blog"
        [services.db]
        mtls = "enforced"
        run = {{ command = "{PYTHON} -I -m http.server $PORT --bind 127.0.0.1", port = 5000 }}
    """
    machine.write("/srv/blog/r1/services.toml", file)
    machine.run(f"waypost serve --install --host {machine.address}; waypost deploy /srv/blog/r1")

    call = "curl -so /dev/null http://127.0.0.1:5000"
    machine.run(call)
    # curl exits with 7 if it cannot connect. The network itself is open, as sshd shows.
    command = f"{call} || echo $?; ssh-keyscan m1 2>/dev/null | grep -c ed25519"
    assert release.build(command) == ["7", "1", "done: "]


def _add_wheel(release: Release) -> None:
    with zipfile.ZipFile(release.disk / "greeting-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("greeting.py", "print('hello')")
        about = "greeting-1.dist-info"
        wheel.writestr(f"{about}/METADATA", "Metadata-Version: 2.1\nName: greeting\nVersion: 1\n")
        wheel.writestr(f"{about}/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{about}/RECORD", "")


def test_pip_installs_into_a_virtual_environment(release: Release) -> None:
    _add_wheel(release)
    lines = release.build("python3 -m venv .venv && pip install --no-index *.whl")
    assert lines[-1] == "done: ", lines
    assert release.as_program(".venv/bin/python -m greeting") == "hello"


def test_uv_copies_from_its_cache_without_a_warning(machine: Machine, release: Release) -> None:
    shutil.copy(Path(sys.executable).with_name("uv"), machine.disk / "usr/local/bin")
    _add_wheel(release)
    project = """
        project = { name = "shop", version = "1", dependencies = ["greeting"] }
        tool.uv.sources.greeting.path = "greeting-1-py3-none-any.whl"
    """
    release.write("pyproject.toml", project)

    release.write("shop/views.py", "")
    release.write("shop/template.py", "{% if %}")

    lines = release.build("uv lock --offline -q && uv sync --frozen")
    assert list(release.disk.glob("shop/__pycache__/views.*.pyc"))
    assert list(release.disk.glob(".venv/**/greeting*.pyc"))
    assert lines[-1] == "done: ", lines
    assert "link" not in "".join(lines)
    assert release.as_program(".venv/bin/python -m greeting") == "hello"


def test_npm_installs_a_package(release: Release) -> None:
    installed("npm", "npm")
    release.write("greeting/package.json", '{"name": "greeting", "version": "1.0.0"}')
    release.write("greeting/index.js", "console.log('hello')")
    release.write("package.json", '{"dependencies": {"greeting": "file:greeting-1.0.0.tgz"}}')

    lines = release.build("npm pack ./greeting && rm -r greeting && npm install --offline")
    assert lines[-1] == "done: ", lines
    assert release.as_program("node -r greeting -e 0") == "hello"
