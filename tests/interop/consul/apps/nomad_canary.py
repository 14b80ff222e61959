"""Update the Nomad job of docs/how-to/deploy-versions.md, with the default plan and security on.

python -m tests.interop.consul.apps.nomad_canary good|faulty DIRECTORY
"""

import json
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.interop.consul.apps.machines import WAYPOST, Machine, booted_machines
from tests.interop.consul.apps.nomad import nomad
from tests.support.deploys import GUIDE, PROGRAMS, Call, failures, parse_calls
from tests.support.waiting import poll_until

CONFIG = """
disable_update_check = true
client {
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
"""


def wait(condition: Callable[[], object]) -> None:
    """Poll slowly, because Nomad waits five minutes for a canary."""
    poll_until(lambda: condition() or time.sleep(2), timeout_s=480)


def calls(machine: Machine) -> list[Call]:
    return parse_calls(machine.log("shopper"))


def deploy(machine: Machine, version: str) -> None:
    machine.run(f"nomad job run -detach -var version={version} orders.hcl")


def wait_for_deployments(machine: Machine, *expected: str) -> None:
    """Wait for the statuses of all deployments, and until only two allocations are left."""

    def statuses() -> tuple[str, ...]:
        ordered = sorted(nomad(machine, "deployments") or (), key=lambda each: each["JobVersion"])
        return tuple(each["Status"] for each in ordered)

    def running() -> int:
        return sum(each["ClientStatus"] == "running" for each in nomad(machine, "allocations"))

    wait(lambda: statuses() == expected and running() == 2)


def next_versions(machine: Machine) -> set[str]:
    start = len(calls(machine))
    wait(lambda: len(calls(machine)) > start + 100)
    return {call.version for call in calls(machine)[start:]}


def verdict(node: Machine) -> tuple[str, str]:
    status = json.loads(node.attempt(f"{WAYPOST} rollout status orders --json").stdout)
    return status["state"], status["label"]


def start_first_version(node: Machine, machine: Machine) -> None:
    def allow(name: str) -> str:
        return node.run(f"{WAYPOST} allow {name}").removeprefix("WAYPOST=")

    node.environment["WAYPOST_SERVE_DATA_DIR"] = "data"
    node.start("node", f"{WAYPOST} serve --host {node.host}")
    node.write("orders.toml", GUIDE.files["orders.toml"])
    wait(lambda: node.attempt(f"{WAYPOST} apply orders.toml").returncode == 0)

    machine.write("nomad.hcl", CONFIG)
    machine.start("nomad", "nomad agent -dev -config nomad.hcl", TMPDIR=str(machine.directory))
    wait(lambda: [each["Status"] for each in nomad(machine, "nodes") or ()] == ["ready"])
    machine.run(f"nomad var put nomad/jobs/orders waypost={allow('orders')}")
    home = "/srv/orders/${var.version}"
    job = GUIDE.files["orders.hcl"].replace(f"{home}/.venv", sys.prefix)
    machine.write("orders.hcl", job.replace(home, str(PROGRAMS)))
    deploy(machine, "1.0")
    wait_for_deployments(machine, "successful")

    machine.start("shopper", f"{sys.executable} {PROGRAMS}/shopper.py", WAYPOST=allow("shopper"))
    assert next_versions(machine) == {"1.0"}


def good(node: Machine, machine: Machine) -> None:
    deploy(machine, "1.1")
    wait_for_deployments(machine, "successful", "successful")
    assert verdict(node) == ("completed", "passed")
    assert next_versions(machine) == {"1.1"}

    machine.run(GUIDE.command("nomad job revert"))
    wait_for_deployments(machine, "successful", "successful", "successful")
    assert next_versions(machine) == {"1.0"}
    assert not (failed := failures(calls(machine))), failed


def faulty(node: Machine, machine: Machine) -> None:
    deploy(machine, "faulty")
    wait_for_deployments(machine, "successful", "failed", "successful")

    assert verdict(node) == ("rolled_back", "")
    assert len(nomad(machine, "allocations")) == 3, "an old allocation was replaced"
    assert next_versions(machine) == {"1.0"}
    failed = failures(calls(machine))
    assert all(call.version == "faulty" and call.uptime_s < 30 for call in failed), failed


if __name__ == "__main__":
    with booted_machines(Path(sys.argv[2])) as machines:
        start_first_version(*machines[:2])
        {"good": good, "faulty": faulty}[sys.argv[1]](*machines[:2])
