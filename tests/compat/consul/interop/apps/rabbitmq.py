"""Form a RabbitMQ cluster of three machines through Consul peer discovery.

python -m tests.compat.consul.interop.apps.rabbitmq DIRECTORY
"""

import json
import sys
from pathlib import Path
from typing import Final

from tests.compat.consul.interop.apps.machines import Machine, waypost_agents
from tests.support.waiting import poll_until

BOOT_TIMEOUT_S: Final = 240
"""Three Erlang nodes need over a minute to boot on a busy machine."""
GRANTS: Final = "--register rabbitmq --keys rabbitmq/"
# `localhost` is the default, but the plugin discovers no peers unless one of its options is set.
CONFIG: Final = """
cluster_formation.peer_discovery_backend = consul
cluster_formation.consul.host = localhost
"""
PROGRAMS: Final = Path("/usr/lib/rabbitmq/bin")
"""Debian's wrappers in /usr/sbin would use the host's user, cookie and log directory."""


def start(machine: Machine) -> None:
    machine.write(".erlang.cookie", "shared").chmod(0o400)
    config = machine.write("rabbitmq.conf", CONFIG)
    plugins = machine.write("plugins", "[rabbitmq_peer_discovery_consul].")
    machine.environment |= {
        "RABBITMQ_CONFIG_FILE": str(config),
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(plugins),
        "RABBITMQ_MNESIA_BASE": str(machine.directory),
        "RABBITMQ_LOG_BASE": str(machine.directory),
        "RABBITMQ_LOGS": "-",
    }
    machine.start("rabbitmq", f"{PROGRAMS}/rabbitmq-server")


def registered(machine: Machine) -> list[str]:
    """Return the Consul nodes that have a healthy RabbitMQ."""
    entries = machine.get("/v1/health/service/rabbitmq?passing")
    return sorted(entry["Node"]["Node"] for entry in entries)


def run(machines: list[Machine]) -> None:
    first, second, third = machines
    # The nodes start at the same time, so only the startup lock keeps them in one cluster.
    for machine in machines:
        start(machine)
    poll_until(
        lambda: all("Server startup complete" in each.log("rabbitmq") for each in machines),
        timeout_s=BOOT_TIMEOUT_S,
    )
    status = json.loads(first.run(f"{PROGRAMS}/rabbitmqctl cluster_status --formatter json"))
    members = sorted(status["running_nodes"])
    assert members == [f"rabbit@{each.name}" for each in machines], members
    poll_until(lambda: registered(first) == [each.name for each in machines])

    third.power_off()
    poll_until(lambda: registered(first) == [first.name, second.name])
    second.run(f"{PROGRAMS}/rabbitmqctl stop")
    poll_until(lambda: registered(first) == [first.name])


if __name__ == "__main__":
    with waypost_agents(Path(sys.argv[1]), GRANTS) as started:
        run(started)
