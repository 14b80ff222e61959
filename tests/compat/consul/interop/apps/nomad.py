"""Run a Nomad cluster on three machines, deploy a job, and power off one machine.

python -m tests.compat.consul.interop.apps.nomad DIRECTORY
"""

import sys
from pathlib import Path
from typing import Any, Final

from tests.compat.consul.interop.apps.machines import Machine, waypost_agents
from tests.support.waiting import poll_until

GRANTS: Final = "--register nomad --register nomad-client --register web"
# There is no `consul` block and no list of servers. The servers find each other through the agents.
CONFIG: Final = """
server {
  enabled          = true
  bootstrap_expect = 3
}
client { enabled = true }
plugin "raw_exec" {
  config { enabled = true }
}
"""
JOB: Final = """
job "web" {
  group "web" {
    count = 3
    constraint { distinct_hosts = true }
    update {
      max_parallel     = 3
      min_healthy_time = "1s"
    }
    network {
      port "http" {}
    }
    service {
      name = "web"
      port = "http"
      tags = ["VERSION"]
      check {
        type     = "http"
        path     = "/peers"
        interval = "1s"
        timeout  = "5s"
      }
      check {
        type     = "script"
        task     = "server"
        command  = "/bin/true"
        interval = "5s"
        timeout  = "5s"
      }
    }
    task "server" {
      driver = "raw_exec"
      config {
        command = "PYTHON"
        args    = ["-m", "http.server", "--directory", "local", "${NOMAD_PORT_http}"]
      }
      env { RELEASE = "VERSION" }
      template {
        destination = "local/peers"
        change_mode = "noop"
        data        = "{{ range service \\"web\\" }}{{ .Node }} {{ end }}"
      }
    }
  }
}
"""


def nomad(machine: Machine, path: str) -> Any:
    return machine.get(f"/v1/{path}", 4646)


def start(machine: Machine) -> None:
    """Start Nomad and wait for its registration. A server that finds no peer pauses for 45 s."""
    machine.write("nomad.hcl", CONFIG)
    machine.start("nomad", f"nomad agent -config nomad.hcl -data-dir {machine.directory}/nomad")
    poll_until(lambda: "serf" in str(machine.get("/v1/agent/services")))


def deploy(machine: Machine, version: str) -> None:
    """Run the job, and wait until Nomad has seen all of its checks pass."""
    machine.write("web.hcl", JOB.replace("VERSION", version).replace("PYTHON", sys.executable))
    machine.run("nomad job run web.hcl")


def peers_file(machine: Machine) -> Path:
    """Return the rendered template of the allocation that runs on a machine."""
    (allocation,) = [
        each["ID"]
        for each in nomad(machine, "job/web/allocations")
        if (each["NodeName"], each["ClientStatus"]) == (machine.name, "running")
    ]
    return machine.directory / "nomad/alloc" / allocation / "server/local/peers"


def run(machines: list[Machine]) -> None:
    first, second, third = machines
    hosts = [machine.host for machine in machines]
    for machine in machines:
        start(machine)
    poll_until(lambda: [node["Status"] for node in nomad(first, "nodes") or []] == ["ready"] * 3)
    # Nomad's checks of itself connect to 0.0.0.0, so they pass only on the same machine.
    poll_until(lambda: first.dig("http.nomad.service.consul") == hosts)
    poll_until(lambda: first.dig("nomad-client.service.consul") == hosts)

    deploy(first, "v1")
    poll_until(lambda: second.dig("v1.web.service.consul") == hosts)
    deploy(first, "v2")
    poll_until(lambda: second.dig("v2.web.service.consul") == hosts)
    poll_until(lambda: len(second.get("/v1/catalog/service/web")) == len(machines))
    for record in second.dig("web.service.consul", "SRV"):
        *_, port, target = record.split()
        (host,) = second.dig(target)
        second.run(f"curl --fail http://{host}:{port}/peers")
    peers = peers_file(first)
    poll_until(lambda: peers.read_text().split() == ["m1", "m2", "m3"])

    # The check fails while its file is missing.
    hidden = (original := peers_file(second)).rename(second.directory / "peers")
    poll_until(lambda: first.dig("web.service.consul") == [first.host, third.host])
    hidden.rename(original)
    poll_until(lambda: first.dig("web.service.consul") == hosts)

    third.power_off()
    for service in ("web", "nomad", "nomad-client"):
        poll_until(lambda: first.dig(f"{service}.service.consul") == hosts[:2])  # noqa: B023
    poll_until(lambda: peers.read_text().split() == ["m1", "m2"])

    poll_until(lambda: first.attempt("nomad job stop -detach web").returncode == 0)
    poll_until(
        lambda: {each["Node"] for each in first.get("/v1/catalog/service/web")} <= {third.name}
    )


if __name__ == "__main__":
    with waypost_agents(Path(sys.argv[1]), GRANTS) as started:
        run(started)
