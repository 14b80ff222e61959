"""Run one-off commands as deployed programs, and read their logs, through ssh."""

import json
import re
from pathlib import Path

import pytest

from tests.support.systemd_machines import PYTHON, Machine, booted

pytestmark = [
    pytest.mark.outside_gate("It boots machines with systemd, which takes up to minutes."),
    pytest.mark.timeout(400),
]

FILE = f"""
source = "shop"
[services.api.run]
command = "{PYTHON} -m http.server --bind 127.0.0.1 $PORT"
env.KEY = "$KEY"
upstreams.9001 = "http://api.waypost"
[jobs.migrate]
command = "echo migrated"
upstreams.API = "http://api.waypost"
upstreams.9000 = "http://api.waypost"
"""
BROKEN = "[workers.mail]\ncommand = \"sh -c 'echo no-luck; exit 7'\""
TERMINAL = """
import os, pty, termios
pid, terminal = pty.fork()
if not pid:
    os.execvp("waypost", "waypost exec --ssh m1 api -- sh -i".split())

def expect(text, seen=b""):
    while text not in seen:
        seen += os.read(terminal, 1000)

expect(b"$ ")
termios.tcsetwinsize(terminal, (31, 97))
os.write(terminal, b"until stty size | grep '31 9[7]'; do sleep 0.1; done\\n")
expect(b"31 97")
for key, result in (b"\\x1a", b"=148"), (b"\\x03", b"=130"):
    os.write(terminal, b"sh -c 'echo $((6 * 7))up; exec sleep 600'\\n")
    expect(b"42up")
    os.write(terminal, key)
    expect(b"$ ")
    os.write(terminal, b"echo =$?\\n")
    expect(result)
os.write(terminal, b"exit 9\\nexit 9\\n")
print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
NO_COMMAND_LEFT = "while systemctl list-units --all | grep @exec-; do sleep 0.2; done"


def test_exec_and_logs(tmp_path: Path) -> None:
    with booted(tmp_path, ["m1", "m2"]) as (m1, m2):
        m1.run(f"waypost serve --install --host {m1.address}")
        for release, text in ("r1", FILE), ("r2", FILE + BROKEN):
            m1.write(f"/srv/{release}/services.toml", text)
            m1.write(f"/srv/{release}/.env", "KEY=sesame")
        m1.run("waypost deploy /srv/r1")

        _check_surroundings(m2)
        _check_foreign_port(m1)
        _check_streams(m2)
        _check_lifetime(m1, m2)
        _check_logs(m2)
        _check_removal(m1)


def _check_surroundings(laptop: Machine) -> None:
    script = "echo $(id -un) $PWD $KEY; touch /var/x || echo read-only"
    output = laptop.run(f"waypost exec --ssh m2,m1 api -- sh -c '{script}' </dev/null")
    assert output == "shop-api /srv/r1 sesame\nread-only"

    call = 'import os, urllib.request as u; print(u.urlopen(os.environ["API"]).status)'
    assert laptop.run(f"waypost exec --ssh m1 migrate -- {PYTHON} -c '{call}' </dev/null") == "200"


def _check_foreign_port(m1: Machine) -> None:
    """A command must not take another user's port for the upstream of its program."""
    stranger = f"{PYTHON} -u -m http.server --bind 127.0.0.1 9000"
    with m1.start(f"echo $$ >/run/pid; exec {stranger}") as process:
        process.read_line()
        refused = m1.attempt("waypost exec migrate -- true </dev/null")
        m1.run("kill $(cat /run/pid)")

    assert "Another program listens on the port 9000" in refused.err


def _check_streams(laptop: Machine) -> None:
    assert laptop.run("waypost exec --ssh m1 api -- echo '$KEY %n' </dev/null") == "$KEY %n"
    assert laptop.attempt("waypost exec --ssh m1 api -- nothing </dev/null").code == 127

    laptop.run("head -c 20000000 /dev/urandom >/tmp/dump")
    laptop.run("waypost exec --ssh m1 api -- cat </tmp/dump | cmp - /tmp/dump")

    laptop.write("/srv/terminal.py", TERMINAL)
    assert laptop.run(f"timeout 60 {PYTHON} /srv/terminal.py") == "9"


def _check_lifetime(m1: Machine, laptop: Machine) -> None:
    """A command survives a deploy, but not its connection, even with input that it never reads."""
    command = "waypost exec --ssh m1 api -- sh -c 'echo up; setsid sleep 600 & sleep 600'"
    with laptop.start(f"echo $$ >/run/pid; exec {command} </dev/zero") as process:
        process.read_line()
        assert "Log: waypost logs mail" in m1.attempt("waypost deploy /srv/r2").out

        assert "sesame" not in m1.run("systemctl show 'shop-api@exec-*'")
        m1.run("systemctl is-active 'shop-api@exec-*'")
        laptop.run("kill -9 $(cat /run/pid)")
        m1.run(NO_COMMAND_LEFT)


def _check_logs(laptop: Machine) -> None:
    removed = laptop.attempt("waypost logs --ssh m1,m2,nowhere mail")
    assert re.search(r"m1 mail r2-\w+ \| no-luck", removed.out), removed
    assert re.search(r"m1 mail r2-\w+ systemd \| .*status=7", removed.out)
    assert "nowhere: " in removed.err
    assert removed.code == 3

    unknown = laptop.attempt("waypost logs --ssh m1 staging/api")
    assert "Choose from api, mail, migrate" in unknown.err

    with laptop.start("waypost logs --ssh m1 -f --json --grep '^migrated$|waypost exec'") as logs:
        logs.expect(lambda: "migrated" in logs.out, "the earlier lines")
        assert json.loads(logs.out.splitlines()[0])["program"] == "migrate"

        laptop.run("waypost exec --ssh m1 migrate -- true </dev/null")
        logs.expect(lambda: logs.out.count("waypost exec migrate") > 1, "a line of a new unit")


def _check_removal(m1: Machine) -> None:
    """A command does not outlive its program."""
    with m1.start("waypost exec migrate -- sh -c 'echo up; exec sleep 600' </dev/null") as process:
        process.read_line()
        m1.run("waypost deploy --remove /srv/r1 </dev/null")

        assert process.wait().code == 143
