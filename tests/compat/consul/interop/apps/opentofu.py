"""Share an OpenTofu state between three machines, and power off the one that holds the lock.

python -m tests.compat.consul.interop.apps.opentofu DIRECTORY
"""

import sys
from pathlib import Path
from typing import Final

from tests.compat.consul.interop.apps.machines import Machine, waypost_agents
from tests.support.waiting import poll_until

GRANTS: Final = "--keys tofu/"
CONFIG: Final = """
terraform {
  backend "consul" { path = "tofu/shop" }
}
variable "rows" { default = 1 }
variable "command" { default = "true" }

resource "terraform_data" "table" {
  input = [for row in range(var.rows) : join("", [for n in range(100) : sha512("${row} ${n}")])]
}
resource "terraform_data" "step" {
  triggers_replace = var.command
  provisioner "local-exec" { command = var.command }
}
output "rows" { value = length(terraform_data.table.output) }
"""
LARGE: Final = 60
"""The state is then 1.5 MB, so OpenTofu must split it into chunks."""


def run(machines: list[Machine]) -> None:
    first, second, third = machines
    for machine in machines:
        machine.write("main.tf", CONFIG)
        machine.run("tofu init")

    first.run(f"tofu apply -auto-approve -var rows={LARGE}")
    assert second.run("tofu output -json rows") == str(LARGE)
    second.run("tofu apply -auto-approve")
    third.run("tofu plan -detailed-exitcode")

    third.run("tofu workspace new staging")
    assert "staging" in second.run("tofu workspace list")

    first.start("tofu", "tofu apply -auto-approve -var 'command=sleep infinity'")
    poll_until(lambda: "Executing" in first.log("tofu"))
    refusal = second.attempt("tofu apply -auto-approve -no-color").stderr
    assert "Error acquiring the state lock" in refusal, refusal
    assert f"@{first.name}" in refusal, refusal

    first.power_off()
    second.run("tofu apply -auto-approve -lock-timeout=2m -var rows=2")
    third.run("tofu workspace select default")
    assert third.run("tofu output -json rows") == "2"


if __name__ == "__main__":
    with waypost_agents(Path(sys.argv[1]), GRANTS) as started:
        run(started)
