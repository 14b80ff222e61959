"""Test whether a provider's health checks can make the nodes connect to a third party.

    python -m tests.system.processes.third_party DIRECTORY

Three nodes, a provider and a victim run on five simulated machines. The program prints, as JSON,
the requests that the victim received and the output of each check. It must run in its own network
namespace, which ``namespaces.enter`` provides.
"""

import json
import re
import subprocess
import sys
import time
import urllib.request
from pathlib import Path
from typing import Any, Final

import msgspec

from tests.system.processes.cluster import ClusterProcesses
from tests.system.processes.namespaces import Network

COUNT: Final = 9
"""Checks of each kind: enough that each of the three nodes runs some."""
WEB_PORT: Final = 7000
PATIENCE_S: Final = 60
_SENDS: Final = """
import sys, urllib.request
for line in sys.stdin:
    url, body = line.split(" ", 1)
    urllib.request.urlopen(urllib.request.Request(url, body.encode(), method="PUT")).read()
"""


class Outcome(msgspec.Struct, frozen=True):
    """What came of it."""

    victim_requests: list[str]
    """The paths for which the victim was asked."""
    outputs: dict[str, str]
    """What each check says, by instance."""


class _Nodes:
    """The machines that run a node."""

    def __init__(self, network: Network) -> None:
        self.hosts = {name: host for name, host in network.hosts.items() if len(name) == 1}
        self.at = network.at


def run(directory: Path) -> Outcome:
    """Register checks from the provider's machine and from the victim's, and wait for results."""
    network = Network(["a", "b", "c", "provider", "victim"])
    cluster = ClusterProcesses(directory, network=_Nodes(network))
    logs = {name: directory / f"{name}-asked.log" for name in ("provider", "victim")}
    servers = list[subprocess.Popen[bytes]]()
    try:
        for name, log in logs.items():
            command = [*network.at(name), sys.executable, "-u", "-m", "http.server", str(WEB_PORT)]
            with log.open("wb") as request:
                servers.append(
                    subprocess.Popen(command, cwd=directory, stderr=request, stdout=request)
                )
        http = cluster.start().nodes["a"].http
        provider, victim = (network.hosts[name] for name in ("provider", "victim"))
        _register(network, "provider", http, "own", provider)
        _register(network, "provider", http, "attack", victim)
        _register(network, "victim", http, "theirs", victim)
        outputs = _outputs(http)
    finally:
        cluster.stop()
        for server in servers:
            server.kill()
            server.wait()
        network.close()
    paths = re.findall(r'"GET (\S+)', logs["victim"].read_text())
    return Outcome(sorted(set(paths)), outputs)


def _register(network: Network, machine: str, http: str, name: str, target: str) -> None:
    """Register instances from a machine, each with a check of ``target``."""
    lines = list[str]()
    for number in range(COUNT):
        url = f"http://{target}:{WEB_PORT}/?{name}"
        check = {"id": "c", "kind": "http", "target": url, "interval": 1}
        body = {"host": target, "port": WEB_PORT, "ttl": 0, "checks": [check]}
        path = f"/api/v1/services/web/instances/{name}-{number}"
        lines.append(f"http://{http}{path} {json.dumps(body)}")
    command = [*network.at(machine), sys.executable, "-c", _SENDS]
    subprocess.run(command, input="\n".join(lines), text=True, check=True)


def _outputs(http: str) -> dict[str, str]:
    """What the checks say once each is decided."""
    until_s = time.monotonic() + PATIENCE_S
    while True:
        outputs = dict[str, str]()
        for name in ("own", "attack", "theirs"):
            for number in range(COUNT):
                path = f"/api/v1/services/web/instances/{name}-{number}/checks/c"
                shown = _get(f"http://{http}{path}")
                if shown["status"] == "passing" or "may not connect" in shown["output"]:
                    outputs[f"{name}-{number}"] = shown["output"]
        if len(outputs) == 3 * COUNT:
            return outputs
        assert time.monotonic() < until_s, f"undecided after {PATIENCE_S} s: {outputs}"
        time.sleep(0.1)


def _get(url: str) -> dict[str, Any]:
    with urllib.request.urlopen(url, timeout=10) as response:
        return dict(json.load(response))


if __name__ == "__main__":
    print(msgspec.json.encode(run(Path(sys.argv[1]))).decode())
