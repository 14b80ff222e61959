"""Run Vault with Consul storage on three machines, and power off the active Vault's machine.

    python -m tests.compat.consul.interop.apps.vault waypost|consul DIRECTORY

The program prints the duration of the failover in seconds.
"""

import sys
import time
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import httpx2

from tests.compat.consul.interop.apps.machines import (
    COMMAND_TIMEOUT_S,
    Machine,
    consul_agents,
    waypost_agents,
)
from tests.support.waiting import poll_until

GRANTS: Final = "--register vault --keys vault/"
CONFIG: Final = """
storage "consul" {}
listener "tcp" {
  address     = "0.0.0.0:8200"
  tls_disable = true
}
disable_mlock = true
"""
SECRETS: Final = {"password": "hunter2", "a b/100%": "odd name", "large": "x" * 300_000}


def request(machine: Machine, method: str, path: str, body: object = None, token: str = "") -> Any:
    url, headers = f"http://{machine.host}:8200/v1/{path}", {"X-Vault-Token": token}
    with httpx2.Client(timeout=COMMAND_TIMEOUT_S, trust_env=False, verify=False) as client:
        response = client.request(method, url, json=body, headers=headers)
    assert response.is_success, response.text
    return response.json() if response.content else None


def is_active(machine: Machine) -> bool:
    """Return True if Vault is unsealed and active, which is when its health check succeeds."""
    return machine.get("/v1/sys/health", 8200) is not None


def has_roles(active: Machine, standbys: list[Machine]) -> bool:
    """Return True if DNS lists exactly these machines in these roles."""
    return all(
        standbys[0].dig(f"{role}.vault.service.consul") == [each.host for each in machines]
        for role, machines in (("active", [active]), ("standby", standbys))
    )


def measure_failover(machines: list[Machine]) -> float:
    """Return the seconds until a standby is active and DNS names only that Vault as active."""
    first, *others = machines
    for machine in machines:
        machine.write("vault.hcl", CONFIG)
        machine.start("vault", "vault server -config vault.hcl")
    poll_until(lambda: all(machine.get("/v1/sys/init", 8200) for machine in machines))
    keys = request(first, "PUT", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    token = keys["root_token"]
    for machine in machines:
        request(machine, "PUT", "sys/unseal", {"key": keys["keys"][0]})
        poll_until(lambda: is_active(first))
    poll_until(lambda: has_roles(first, others))

    # A standby finds the active Vault in the key-value store, and forwards these requests.
    request(others[0], "POST", "sys/mounts/kv", {"type": "kv"}, token)
    for name, value in SECRETS.items():
        request(others[0], "PUT", f"kv/{quote(name)}", {"value": value}, token)

    failed_at = time.monotonic()
    first.power_off()
    (successor,) = poll_until(lambda: [machine for machine in others if is_active(machine)])
    others.remove(successor)
    poll_until(lambda: others[0].dig("active.vault.service.consul") == [successor.host])
    failover_s = time.monotonic() - failed_at

    poll_until(lambda: has_roles(successor, others))
    for name, value in SECRETS.items():
        assert request(successor, "GET", f"kv/{quote(name)}", None, token)["data"]["value"] == value
    request(successor, "PUT", "sys/step-down", None, token)
    poll_until(lambda: is_active(others[0]) and has_roles(others[0], [successor]))
    return failover_s


def main(registry: str, directory: Path) -> None:
    agents = consul_agents(directory) if registry == "consul" else waypost_agents(directory, GRANTS)
    with agents as machines:
        print(measure_failover(machines))


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
