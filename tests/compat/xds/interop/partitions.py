"""Cut each node off from the others, while its clients still reach it. This runs in a namespace."""

import contextlib
import sys
import time
from pathlib import Path

from tests.support.clients.xds.programs import Caller, Envoy, python_client, wait_for_versions
from tests.support.clients.xds.providers import Provider
from tests.support.namespaces import Network
from tests.support.process_cluster import ClusterProcesses
from tests.support.processes import Cli

CHANGE_S = 20
"""Longer than a failover, but shorter than the interval at which a node ends its streams."""


def main(directory: Path, stack: contextlib.ExitStack) -> None:
    cli, network = Cli(directory), stack.enter_context(Network("abc"))
    cluster = stack.enter_context(
        ClusterProcesses(directory, "--xds-port", "8502", network=network)
    )
    everyone = ",".join(cluster.addresses)

    def run(*arguments: str, server: str = everyone) -> None:
        result = cli.run(*arguments, server=server)
        assert result.code == 0, result

    for name in ("old", "new"):
        stack.callback((provider := Provider(name)).stop)
        for service, port in (("rpc", provider.grpc_port), ("web", provider.http_port)):
            where = "--id", name, "--host", "127.0.0.1", "--port", str(port)
            run("register", service, *where, "--version", name, "--ttl", "0")
    agent = stack.enter_context(cli.start("agent", "--xds-port", "0", server=everyone))
    nodes = [f"{host}:8502" for host in network.hosts.values()]
    callers: dict[str, Caller] = {
        "grpcio": stack.enter_context(
            python_client(directory / "grpcio", [agent.read_json()["xds"]], "xds:///rpc")
        ),
        "envoy": stack.enter_context(Envoy(directory / "envoy", nodes, "web", "DELTA_GRPC")),
    }
    wait_for_versions(callers, {"old", "new"}, may_fail=True)

    for (name, node), version in zip(cluster.nodes.items(), ("old", "new", "old"), strict=True):
        network.partition(name)
        lost_s = time.monotonic()
        others = ",".join(each for each in cluster.addresses if each != node.address)
        for service in ("rpc", "web"):
            run("split", service, f"{version}=100", server=others)
        wait_for_versions(callers, {version})
        print(name, elapsed_s := round(time.monotonic() - lost_s, 1), flush=True)
        assert elapsed_s < CHANGE_S
        network.heal(name)
        run("register", "probe", "--port", "1", "--ttl", "0", server=node.address)


if __name__ == "__main__":
    with contextlib.ExitStack() as at_end:
        main(Path(sys.argv[1]), at_end)
