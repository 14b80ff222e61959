"""Restarts two replicas of a server in turn, while ``caller.py`` calls them by name.

For the kind "sessions", it runs the ``client.py`` in its directory against both replicas instead.

The three nodes of a secured cluster, the replicas and the caller each have their own machine.
"""

import sys
from pathlib import Path
from typing import Any

from tests.support.namespaces import Network
from tests.support.processes import WAYPOST, Process
from tests.system.deployment.hosts import Hosts, poll, wait_for
from tests.system.deployment.registries import RaftRegistry

NODES, REPLICAS = ("a", "b", "c"), ("one", "two")
START_TIMEOUT_S = 400
"""MLflow needs about 15 s of CPU time to start."""
CALLS_PER_STEP = 10
"""Enough calls for the caller to have a connection to every replica."""


class Application:
    def __init__(self, hosts: Hosts, service: str, command: list[str]) -> None:
        self._hosts, self._service, self._command = hosts, service, command
        self._registry = RaftRegistry(hosts, "near", NODES)
        self._registry.start()
        self._login = self._registry.allow(service)

    def check(self, *, has_hook: bool) -> None:
        replicas = {machine: self._start_replica(machine) for machine in REPLICAS}
        login = self._registry.allow("caller", "--resolve", self._service)
        script = str(Path(__file__).with_name("caller.py"))
        caller = self._run("caller", login, "--", sys.executable, script, self._service)
        _wait_for_calls(caller)
        for machine, replica in replicas.items():
            replica.stop()
            assert "Traceback" not in replica.err, replica
            _wait_for_calls(caller)
            assert not self._is_registered(machine, "any"), replica
            self._start_replica(machine)
            _wait_for_calls(caller)
        edges = wait_for(self._edges, "the graph has traffic")
        assert edges == [("caller", self._service, 0)], edges
        if has_hook:
            path = f"traffic/{self._service}"
            wait_for(lambda: self._get(path).get("providers"), "the servers report their traffic")
        print(f"All {_wait_for_calls(caller)} calls to {self._service} succeeded.")

    def check_sessions(self, client: str) -> None:
        """Run a client's sessions in several processes, with one replica for each process."""
        for machine in REPLICAS:
            self._start_replica(machine)
        file = self._hosts.directory / "calls.toml"
        settings = 'policy = "affinity"\nkey = "caller"\n'
        file.write_text(f'source = "shop"\n[services.{self._service}.calls]\n{settings}')
        self._registry.run("apply", str(file))
        login = self._registry.allow("caller", "--resolve", self._service)
        for _ in range(5):
            caller = self._run("caller", login, "--", sys.executable, client, "10")
            assert caller.wait(START_TIMEOUT_S).out.split() == ["A"] * 10, caller
        print(f"All 50 sessions with {self._service} succeeded.")

    def _get(self, path: str) -> Any:
        return self._registry.api(path) or {}

    def _edges(self) -> list[tuple[str, str, int]]:
        return [
            (each["consumer"], each["service"], each["traffic"]["errors"])
            for each in self._get("graph").get("dependencies", ())
            if each["traffic"]
        ]

    def _is_registered(self, machine: str, health: str = "passing") -> bool:
        instances = self._get(f"services/{self._service}?health={health}").get("instances", ())
        return any(each["host"] == self._hosts.ips[machine] for each in instances)

    def _start_replica(self, machine: str) -> Process:
        replica = self._run(machine, self._login, self._service, *self._command)
        poll(lambda: self._is_registered(machine) or not replica.is_running, START_TIMEOUT_S)
        assert self._is_registered(machine), replica
        return replica

    def _run(self, machine: str, login: str, *arguments: str) -> Process:
        return self._hosts.start(machine, login, *WAYPOST, "run", *arguments)


def _wait_for_calls(caller: Process) -> int:
    """Wait for further calls, check all calls so far, and return their number."""
    goal = caller.out.count("\n") + CALLS_PER_STEP
    caller.expect(lambda: caller.out.count("\n") >= goal, "it calls", timeout_s=START_TIMEOUT_S)
    results = caller.out.split("\n")[:-1]
    assert set(results) == {"ok"}, (set(results), caller.err)
    return len(results)


def main() -> None:
    directory, service, kind, *command = sys.argv[1:]
    with (
        Network([*NODES, *REPLICAS, "caller"]) as network,
        Hosts(network, Path(directory)) as hosts,
    ):
        application = Application(hosts, service, command)
        if kind == "sessions":
            application.check_sessions("client.py")
        else:
            application.check(has_hook=kind == "hook")


if __name__ == "__main__":
    main()
