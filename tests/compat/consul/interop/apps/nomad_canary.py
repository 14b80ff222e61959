"""Update the Nomad job of docs/integrations/deploy-versions.md, with its script and security on.

python -m tests.compat.consul.interop.apps.nomad_canary DIRECTORY
"""

import sys
from pathlib import Path

from tests.compat.consul.interop.apps.machines import WAYPOST, Machine, booted_machines
from tests.compat.consul.interop.apps.nomad import nomad
from tests.support.deploys import GUIDE, PROGRAMS, parse_calls, scripts
from tests.support.waiting import poll_until

CONFIG = """
disable_update_check = true
client {
  options = { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
"""


def main(node: Machine, machine: Machine) -> None:
    def allow(name: str) -> str:
        return node.run(f"{WAYPOST} allow {name}").removeprefix("WAYPOST=")

    node.environment["WAYPOST_SERVE_DATA_DIR"] = "data"
    node.start("node", f"{WAYPOST} serve --host {node.host} --with consul")
    node.write("orders.toml", scripts.SHORT_PLAN)
    poll_until(lambda: node.attempt(f"{WAYPOST} apply orders.toml").returncode == 0)

    machine.write("nomad.hcl", CONFIG)
    machine.start("nomad", "nomad agent -dev -config nomad.hcl", TMPDIR=str(machine.directory))
    poll_until(lambda: [each["Status"] for each in nomad(machine, "nodes") or ()] == ["ready"])
    machine.run(f"nomad var put nomad/jobs/orders waypost={allow('orders')}")
    machine.environment["WAYPOST"] = allow("shopper")
    machine.environment["PATH"] = f"{sys.prefix}/bin:{machine.environment['PATH']}"
    scripts.write_files(machine.directory)
    home = "/srv/orders/1.0"
    job = GUIDE.files["orders.hcl"].replace(f"{home}/.venv", sys.prefix)
    job = job.replace(home, str(PROGRAMS))

    def has_settled() -> bool:
        latest = nomad(machine, "job/orders/deployment")
        states = [each["ClientStatus"] for each in nomad(machine, "allocations")]
        return latest["Status"] == "successful" and states.count("running") == 2

    def deploy(release: str) -> scripts.Outcome:
        machine.write("orders.hcl", job.replace("env {", f'env {{\nRELEASE = "{release}"'))
        return machine.attempt("bash deploy-nomad.sh")

    scripts.expect(deploy, "1.0")
    machine.start("shopper", f"{sys.executable} {PROGRAMS}/shopper.py")
    scripts.check_releases(deploy, lambda: parse_calls(machine.log("shopper")))

    scripts.expect(deploy, "faulty", scripts.REJECTED)
    poll_until(has_settled, "Nomad has reverted the job")


if __name__ == "__main__":
    with booted_machines(Path(sys.argv[1])) as machines:
        main(*machines[:2])
