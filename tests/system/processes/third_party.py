"""Test whether a provider's health checks can make the nodes connect to a third party.

    python -m tests.system.processes.third_party DIRECTORY

Three nodes, a provider and a victim run on five simulated machines. The program prints, as JSON,
the requests that the victim received and the output of each check. It must run in its own network
namespace, which ``run_in_namespace`` provides.
"""

import contextlib
import json
import re
import sys
import urllib.request
from pathlib import Path
from typing import Any, Final

import msgspec

from tests.support.namespaces import Network
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S, poll_until

COUNT: Final = 9
"""The number of checks of each kind, which is enough for each of the three nodes to run some."""
WEB_PORT: Final = 7000


class Outcome(msgspec.Struct, frozen=True):
    victim_requests: list[str]
    """The paths that the victim received."""
    outputs: dict[str, str]
    """The output of each instance's check."""


class _Nodes:
    """The machines that run a node."""

    def __init__(self, network: Network) -> None:
        self.hosts = {name: host for name, host in network.hosts.items() if len(name) == 1}
        self.at = network.at


def run(directory: Path) -> Outcome:
    """Register checks from the provider's machine and from the victim's, and wait for results."""
    with contextlib.ExitStack() as stack:
        network = stack.enter_context(Network(["a", "b", "c", "provider", "victim"]))
        serve = sys.executable, "-u", "-m", "http.server", str(WEB_PORT)
        servers = {
            name: stack.enter_context(Process([*network.at(name), *serve], cwd=directory))
            for name in ("provider", "victim")
        }
        cluster = stack.enter_context(ClusterProcesses(directory, network=_Nodes(network)))
        http = cluster.nodes["a"].http
        provider, victim = (network.hosts[name] for name in servers)
        _register(network, "provider", http, "own", provider)
        _register(network, "provider", http, "attack", victim)
        _register(network, "victim", http, "theirs", victim)
        outputs = poll_until(lambda: _outputs(http), "every check has passed or was refused")
        paths = re.findall(r'"GET (\S+)', servers["victim"].stop().err)
    return Outcome(sorted(set(paths)), outputs)


def _register(network: Network, machine: str, http: str, name: str, target: str) -> None:
    """Register instances from a machine, each with a check of ``target``."""
    for number in range(COUNT):
        url = f"http://{target}:{WEB_PORT}/?{name}"
        check = {"id": "c", "kind": "http", "target": url, "interval": 1}
        body = {"host": target, "port": WEB_PORT, "ttl": 0, "checks": [check]}
        path = f"/api/v1/services/web/instances/{name}-{number}"
        request = urllib.request.Request(
            f"http://{http}{path}", json.dumps(body).encode(), method="PUT"
        )
        with network.inside(machine):
            urllib.request.urlopen(request, timeout=TIMEOUT_S).close()


def _outputs(http: str) -> dict[str, str] | None:
    """Return the output of every check, or None if one has neither passed nor been refused."""
    outputs = dict[str, str]()
    for name in ("own", "attack", "theirs"):
        for number in range(COUNT):
            state = _get(f"http://{http}/api/v1/services/web/instances/{name}-{number}/checks/c")
            if state["status"] != "passing" and "may not connect" not in state["output"]:
                return None
            outputs[f"{name}-{number}"] = state["output"]
    return outputs


def _get(url: str) -> dict[str, Any]:
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response:
        return dict(json.load(response))


if __name__ == "__main__":
    print(msgspec.json.encode(run(Path(sys.argv[1]))).decode())
