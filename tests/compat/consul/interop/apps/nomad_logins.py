"""Set up Nomad on two machines as docs/how-to/login.md says, and run jobs there.

python -m tests.compat.consul.interop.apps.nomad_logins agent|direct ROUNDS DIRECTORY
"""

import json
import re
import sys
import textwrap
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from tests.compat.consul.interop.apps.machines import WAYPOST, Machine, booted_machines
from tests.support.paths import ROOT
from tests.support.waiting import poll_until

# The settings that do not concern Waypost. The second machine finds the server in the catalog.
PLATFORM: Final = """
disable_update_check = true
server {
  enabled          = IS_SERVER
  bootstrap_expect = 1
}
client {
  enabled = true
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
plugin "raw_exec" {
  config { enabled = true }
}
tls {
  http      = true
  ca_file   = "../m1/nomad-agent-ca.pem"
  cert_file = "../m1/global-server-nomad.pem"
  key_file  = "../m1/global-server-nomad-key.pem"
}
"""
# A task's service is deregistered when the task restarts, and a script check is a TTL check.
JOB: Final = """
job "NAME" {
  group "all" {
    count = 2
    constraint { distinct_hosts = true }
    network {
      port "http" {}
    }
    service {
      name = "NAME"
      port = "http"
    }
    TASK
      driver = "raw_exec"
      config {
        command = "/bin/sleep"
        args    = ["3000"]
      }
      resources {
        cpu    = 10
        memory = 32
      }
      service {
        name = "NAME"
        port = "http"
        check {
          type     = "script"
          command  = "/bin/true"
          interval = "1s"
          timeout  = "5s"
        }
      }
    }
  }
}
"""
_URL: Final = "https://nomad.example.com:4646"
_WAIT_S: Final = 120
"""Longer than the 30 s after which Nomad repeats a search for its servers, or a sync."""


def guide_blocks() -> list[str]:
    """Return the code blocks about Nomad. Unpack the list, to notice new blocks."""
    page = (ROOT / "docs/how-to/login.md").read_text()
    text = page.partition("\n## Nomad\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"```\w+\n(.*?) *```", text, re.DOTALL)
    return [re.sub(r"\\\n *", "", textwrap.dedent(each)).strip() for each in blocks]


def wait(condition: Callable[[], object], what: str) -> None:
    poll_until(condition, what, timeout_s=_WAIT_S)


class Site:
    """A Waypost node and two Nomad machines, of which the first is also the server."""

    def __init__(self, machines: list[Machine], *, has_agents: bool) -> None:
        self.node, self.server = machines[0], machines[3]
        self.clients = machines[3:5]
        self._names = {each: each.name if has_agents else each.host for each in self.clients}
        self._has_agents = has_agents
        self._curl = ""
        """The start of a command that sends an admin's request to the node."""
        self._ca = self.server.directory / "nomad-agent-ca.pem"

    def admin(self, command: str) -> str:
        return self.node.run(f"{WAYPOST} {command.removeprefix('waypost ')} --data-dir data")

    def nomad(self, command: str) -> str:
        return self.server.run(f"env NOMAD_CACERT={self._ca} NOMAD_ADDR={_URL} nomad {command}")

    def request(self, path: str, *options: str) -> Any:
        """Send a request to Nomad's API, and return None after an error."""
        curl = f"curl --silent --fail --cacert {self._ca} {' '.join(options)}"
        result = self.server.attempt(f"{curl} {_URL}/v1/{path}")
        return None if result.returncode else json.loads(result.stdout)

    def set_up(self) -> None:
        allow, settings, trust, task, save_ca, direct = guide_blocks()
        with (self.node.directory.parent / "hosts").open("a") as hosts:
            hosts.write(f"{self.server.host} nomad.example.com\n")
        self.server.run("nomad tls ca create")
        self.server.run("nomad tls cert create -server -additional-dnsname nomad.example.com")
        options = f"--data-dir data --host {self.node.host} --with consul"
        self.node.start("node", f"{WAYPOST} serve {options}")
        wait(lambda: '"ready"' in self.node.log("node"), "the node is ready")
        token = self.admin("allow ann --admin --token-only")
        self._curl = f"curl --silent -H 'Authorization: Bearer {token}' 127.0.0.1:8500"
        if not self._has_agents:
            command, _, path = save_ca.partition(" > ")
            ca = self.node.write("waypost.pem", self.admin(command))
            direct = direct.replace(path, str(ca)).replace("10.0.0.1", self.node.host)
            settings = settings.replace("consul {", f"consul {{\n{direct}")
        for machine, name in self._names.items():
            if self._has_agents:
                self.admin(f"allow {name} --agent {name} --output {machine.directory}/agent.token")
                machine.start("agent", f"{WAYPOST} agent --server @agent.token --data-dir agent")
                wait(lambda: '"ready"' in machine.log("agent"), "the agent is ready")  # noqa: B023
            own = allow if machine is self.server else allow.replace("--register nomad ", "")
            saved = self.node.directory / "nomad.token"
            self.admin(own.replace("web-1", name))
            machine.write("waypost.hcl", settings.replace("TOKEN", saved.read_text().strip()))
            is_server = str(machine is self.server).lower()
            machine.write("platform.hcl", PLATFORM.replace("IS_SERVER", is_server))
            self.start_nomad(machine)
            wait(lambda: self.passing("nomad"), "Nomad's server is in the catalog")
        wait(
            lambda: [each["Status"] for each in self.request("nodes") or []] == ["ready"] * 2,
            "both clients are ready",
        )
        for command in trust.splitlines():
            self.admin(f"{command} --issuer-ca-file {self._ca}")
        self.node.run(f"{self._curl}/v1/kv/web/color -X PUT -d red")
        for name, start in ("web", task.removesuffix("}")), ("api", 'task "server" {'):
            self.server.write(f"{name}.hcl", JOB.replace("NAME", name).replace("TASK", start))

    def start_nomad(self, machine: Machine) -> None:
        options = f"-config platform.hcl -config waypost.hcl -data-dir {machine.directory}/nomad"
        machine.start("nomad", f"sh -c 'echo $$ > nomad.pid; exec nomad agent {options}'")

    def restart_nomad(self, machine: Machine, signal: str) -> None:
        """Restart Nomad, whose tasks keep running."""
        pid = (machine.directory / "nomad.pid").read_text().strip()
        ready = machine.log("nomad").count("node registration complete")
        machine.run(f"sh -c 'kill -{signal} {pid}'")
        wait(lambda: machine.attempt(f"sh -c 'kill -0 {pid}'").returncode, "Nomad has exited")
        self.start_nomad(machine)
        wait(
            lambda: machine.log("nomad").count("node registration complete") > ready,
            "Nomad has restarted",
        )

    def instances(self, name: str) -> list[Any]:
        listed = json.loads(self.node.run(f"{self._curl}/api/v1/services/{name}?health=any"))
        return [] if listed.get("status") == 404 else list(listed["instances"])

    def passing(self, name: str) -> bool:
        return any(each["health"] == "passing" for each in self.instances(name))

    def allocations(self, job: str) -> list[Any]:
        found = self.request(f"job/{job}/allocations") or []
        return [each for each in found if each["ClientStatus"] in ("pending", "running")]

    def require_match(self, job: str, count: int) -> None:
        """Wait until the catalog has exactly the two services of each of ``count`` allocations."""

        def matches() -> bool:
            running = [self.request(f"allocation/{each['ID']}") for each in self.allocations(job)]
            if len(running) != count or not all(running):
                return False
            ports = [each["AllocatedResources"]["Shared"]["Ports"][0] for each in running]
            expected = [(each["HostIP"], each["Value"], "passing") for each in ports] * 2
            listed = [(each["host"], each["port"], each["health"]) for each in self.instances(job)]
            return sorted(listed) == sorted(expected)

        wait(matches, f"the catalog lists {count} allocations of {job}")

    def start(self, job: str) -> None:
        self.nomad(f"job run -detach {job}.hcl")
        self.require_match(job, 2)

    def restart(self, job: str) -> None:
        """Restart one allocation's task in place, and replace the other allocation."""
        before = {each["incarnation"] for each in self.instances(job)}
        kept, replaced = (each["ID"] for each in self.allocations(job))
        self.nomad(f"alloc restart {kept}")
        self.nomad(f"alloc stop -detach {replaced}")
        wait(lambda: all(each["ID"] != replaced for each in self.allocations(job)), "one has ended")
        self.require_match(job, 2)
        assert len(before & {each["incarnation"] for each in self.instances(job)}) < len(before)

    def stop(self, job: str) -> None:
        self.nomad(f"job stop -detach {job}")
        self.require_match(job, 0)

    def colors(self, job: str) -> list[str]:
        """Return the rendered templates of a job's running allocations.

        Nomad deletes the files of a stopped allocation at once if the disk is over 80 % full.
        """
        return [
            file.read_text()
            for each in self.allocations(job)
            for machine in self.clients
            for file in machine.directory.glob(f"nomad/alloc/{each['ID']}/server/local/color")
        ]

    def tokens(self, job: str) -> int:
        identities = json.loads(self.admin("list identities"))["identities"]
        return sum(each["tokens"] for each in identities if each["name"].startswith(f"{job}@"))


def run(site: Site, rounds: int) -> None:
    site.set_up()
    site.start("api")
    for _ in range(rounds):
        site.start("web")
        assert site.colors("web") == ["red", "red"]
        site.restart("web")
        site.stop("web")
        site.require_match("api", 2)
    wait(lambda: not site.tokens("web"), "Nomad has logged out")

    site.start("web")
    for machine, signal in zip(site.clients, ("INT", "KILL"), strict=True):
        site.restart_nomad(machine, signal)
    for job in "web", "api":
        site.require_match(job, 2)
        site.restart(job)
        site.stop(job)
    for machine in site.clients:
        refusals = re.findall(r".*code: 403.*", machine.log("nomad"))
        assert not refusals, refusals


if __name__ == "__main__":
    with booted_machines(Path(sys.argv[3])) as booted:
        run(Site(booted, has_agents=sys.argv[1] == "agent"), int(sys.argv[2]))
