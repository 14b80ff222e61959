"""Start a cluster as the README says, and then follow "Run under systemd" on each machine.

    python -m tests.system.procedures.installation DIRECTORY

Each machine has its own system directories, so the commands keep their paths. Two commands are
replaced: pip by a link to the build under test, and systemctl by the unit's command and user.
"""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path

from tests.support.namespaces import Machines
from tests.support.paths import ROOT
from tests.support.processes import Process
from tests.support.terminal import Terminal, start_on_terminal
from tests.support.waiting import poll_until
from tests.system.procedures.guides import blocks

_PRIVATE_DIRECTORIES = """
mount -t tmpfs -o mode=755 none /var/lib
for lower in /etc /opt /usr/local/bin /var/log; do
    mkdir -p /var/lib/upper$lower /var/lib/work$lower
    mount -t overlay none $lower \\
        -o lowerdir=$lower,upperdir=/var/lib/upper$lower,workdir=/var/lib/work$lower
done
echo; exec sleep infinity
"""


class Machine:
    """A machine with a root shell in the clone."""

    def __init__(self, machines: Machines, name: str) -> None:
        self._machines, self._name, self._host = machines, name, machines.hosts[name]
        command = [*machines.network.at(name), "unshare", "-m", "sh", "-ec", _PRIVATE_DIRECTORIES]
        holder = machines.enter_context(Process(command))
        holder.read_line()
        self._at = ["nsenter", f"--target={holder.pid}", "--net", "--mount", f"--wd={ROOT}"]
        self._root = Path(f"/proc/{holder.pid}/root")

    def shell(self, script: str) -> str:
        path = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "WAYPOST": ""}
        command = [*self._at, "sh", "-ec", script]
        return subprocess.check_output(command, env=self._machines.cli.env | path, text=True)

    def serve(self, command: str) -> Terminal:
        command = re.sub(r"10\.0\.0\.\d", self._host, command)
        started = start_on_terminal(self._machines.cli, *shlex.split(command)[1:], at=self._at)
        terminal = self._machines.enter_context(started)
        terminal.wait_for_stdout("Press Ctrl-C to stop.")
        return terminal

    def move_to_unit(self, terminal: Terminal) -> str:
        """Follow the guide, and return the output of its last command."""
        link = f"mkdir /opt/waypost; ln -s {Path(sys.executable).parent} /opt/waypost/bin"
        script = re.sub(r"python3 -m venv /opt/waypost .*", link, blocks("Run under systemd"))
        install, check = script.split("systemctl enable --now waypost\n")
        terminal.type("\x03")
        assert terminal.wait().code == 0
        self.shell(install)
        config = self._root / "etc/waypost/waypost.toml"
        text = config.read_text().replace('"a"', f'"{self._name}"')
        config.write_text(text.replace("10.0.0.1", self._host))
        self._start_unit()
        backups = self._root / "var/lib/waypost/backups"
        poll_until(lambda: any(backups.glob("*.snap")), "a backup exists")
        return self.shell(check)

    def _start_unit(self) -> None:
        text = (self._root / "etc/systemd/system/waypost.service").read_text()
        unit = dict(re.findall(r"(?m)^(\w+)=(.*)", text))
        user = [f"--reuid={unit['User']}", f"--regid={unit['User']}", "--clear-groups"]
        # The build under test may be in root's home directory.
        may_read = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        command = [*self._at, "setpriv", *user, *may_read, *unit["ExecStart"].split()]
        self._machines.launch(self._name, command=command).wait_for_event("ready")


def voters(status: str) -> set[tuple[str, ...]]:
    members = json.loads(status)["members"]
    return {(each["name"], each["address"], each["nid"]) for each in members if each["votes"]}


def main(directory: str) -> None:
    lines = blocks("Run it in production", pages=["README.md"]).splitlines()
    first, other = (line for line in lines if line.startswith("waypost serve"))
    with Machines(Path(directory), "abc") as m:
        machines = {name: Machine(m, name) for name in "abc"}
        terminals = {"a": machines["a"].serve(first)}
        for name, invite in re.findall(r"--name (\w) .* --join (\S+)", terminals["a"].out):
            command = other.replace("--name b", f"--name {name}").replace("wpn_…", invite)
            terminals[name] = machines[name].serve(command)
        admin = machines["a"].shell(f"{sys.executable} -m waypost allow ann --admin").strip()

        def run(command: str) -> str:
            return poll_until(lambda: m.cli.run(*command.split(), server=admin).out, command)

        poll_until(lambda: len(voters(run("cluster status"))) == 3, "all nodes vote")
        before = voters(run("cluster status"))
        run("register orders --id first --host 127.1.0.1 --port 80 --ttl 0")

        for name, machine in machines.items():
            assert voters(machine.move_to_unit(terminals[name])) == before
            assert m.cli.run("list", "services", server=m.hosts[name]).code == 4

        run("register orders --id second --host 127.1.0.2 --port 80 --ttl 0")
        poll_until(lambda: len(json.loads(run("resolve orders"))["instances"]) == 2)


if __name__ == "__main__":
    main(*sys.argv[1:])
