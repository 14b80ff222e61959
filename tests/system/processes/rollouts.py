"""Run one scenario of the rollout simulation with real processes on three secured nodes.

    python -m tests.system.processes.rollouts SCENARIO DIRECTORY

The nodes, the providers and the consumers run on different machines. Each consumer has its own
identity, starts at another node, and retries as usual. The versions and the load are those of
``tests/unit/server/features/rollouts/test_scenarios.py``. The scenarios check that real
reports carry each signal, and leave the statistics to the simulation. All limits are the defaults.
"""

import json
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.paths import ROOT
from tests.support.processes import Process, Result
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.procedures.guides import GuideMachines
from tests.system.processes import rollout_programs
from tests.system.processes.rollout_programs import NEW, OLD, Consumer, Version

SHORT_PLAN = "--hold", "15s"
"""A hold of three report intervals is enough for a version to pass."""
RUN_S = 600
"""The limit for one scenario. The longest needs about 200 s."""
CANARY = Version(replicas=2)
SHOP, WEB, BILLING = Consumer("shop", 120), Consumer("web", 70), Consumer("billing", 10)


class Scenario(NamedTuple):
    """The programs, and a function that follows their rollout and checks its outcome."""

    check: Callable[[Run], None]
    new: Version = CANARY
    old: Version = Version()
    consumers: tuple[Consumer, ...] = (SHOP, WEB, BILLING)
    has_hook: bool = True
    """Whether the providers report the requests that they serve."""
    plan: tuple[str, ...] = ()


class Cluster:
    """Three secured nodes on the machines a, b and c."""

    def __init__(self, m: GuideMachines) -> None:
        self.m = m
        Path("secret").write_text(m.call("a", "cluster", "secret").out)
        members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
        for name in "abc":
            m.started_with[name] = ["serve", "--name", name, "--secret-file", "secret"]
            m.started_with[name] += ["--host", m.hosts[name], "--cluster", members]
            m.started_with[name] += ["--data-dir", name]
        self.m.start(*"abc")
        poll_until(lambda: all('"ready"' in self.m.log(n) for n in "abc"), "all nodes are ready")

    def allow(self, first: int, *arguments: str) -> str:
        """Create an identity, and return a connection string that begins with one of the nodes."""
        line = self.m.call("a", "allow", *arguments, "--secret-file", "secret").out.strip()
        hosts = (self.m.hosts[name] for name in ("abc" * 2)[first : first + 3])
        return re.sub("@[^#]*", "@" + ",".join(hosts), line)


class Run:
    """The providers on machine d, and the consumers and the rollout command on machine e."""

    def __init__(self, cluster: Cluster, scenario: Scenario) -> None:
        self.m, self.scenario = cluster.m, scenario
        self._operator = cluster.allow(0, "pipeline", "--operate", "orders")
        self._provider = cluster.allow(1, "orders")
        self._replicas: dict[str, list[Process]] = {OLD: [], NEW: []}
        self._scale(OLD, scenario.old.replicas)
        self._wait_for_instances(scenario.old.replicas)
        self.consumers = {
            each.identity: self._launch(
                "e", cluster.allow(at, each.identity, "--resolve", "orders"), "consume", each
            )
            for at, each in enumerate(scenario.consumers)
        }
        for name in self.consumers:
            self.wait_for_only(OLD, name)
        poll_until(self._is_reported, "the registry has traffic reports")
        # A version that started before the command would get its share of the instances.
        plan = "--to", NEW, *scenario.plan
        self.command = self.m.launch("e", "rollout", "orders", *plan, server=self._operator)
        self.status: Any = self.command.read_json()
        self._scale(NEW, scenario.new.replicas)
        self._wait_for_instances(scenario.old.replicas + 1)
        self._began_s, self._calls_before = time.monotonic(), self.calls()

    def _waypost(self, *arguments: str) -> Result:
        return self.m.call("e", *arguments, server=self._operator)

    def _is_reported(self) -> bool:
        return "python" in str(self._waypost("describe", "orders").json["traffic"])

    def _wait_for_instances(self, count: int) -> None:
        def registered() -> int:
            return self.m.call("d", "resolve", "orders", server=self._provider).out.count('"port"')

        poll_until(lambda: registered() >= count, f"{count} instances are registered")

    def _launch(self, machine: str, server: str, role: str, *arguments: object) -> Process:
        command = sys.executable, "-m", rollout_programs.__name__, role, json.dumps(arguments)
        return self.m.launch(machine, command=command, server=server, cwd=ROOT)

    def _scale(self, version: str, count: int) -> None:
        """Restart the replicas that have exited, and start more until there are ``count``."""
        scenario, replicas = self.scenario, self._replicas[version]
        behavior, first_port = (scenario.new, 8100) if version == NEW else (scenario.old, 8000)
        for at in range(count):
            if at == len(replicas) or not replicas[at].is_running:
                zone = behavior.zones[at % len(behavior.zones)]
                place = version, first_port + at, zone, scenario.has_hook
                replicas[at : at + 1] = [
                    self._launch("d", self._provider, "provide", behavior, *place)
                ]

    @property
    def elapsed_s(self) -> float:
        """The time since the new version's first instance registered."""
        return time.monotonic() - self._began_s

    def calls(self, *consumers: str) -> Counter[str]:
        """Return the responses that the consumers have had from each version so far."""
        lines = (self.consumers[name].out.split("\n")[:-1] for name in consumers or self.consumers)
        return sum(
            (Counter[str](json.loads(line)) for each in lines for line in each), Counter[str]()
        )

    def wait_for_only(self, version: str, consumer: str) -> None:
        """Wait until one version has served all of a consumer's calls of two seconds."""
        (rate,) = (c.calls_per_s for c in self.scenario.consumers if c.identity == consumer)
        before = self.calls(consumer)

        def is_alone() -> bool:
            nonlocal before
            now = self.calls(consumer)
            if (now - before).keys() - {version}:
                before = now
            return (now - before)[version] >= 2 * rate

        self.consumers[consumer].expect(is_alone, f"{consumer} calls only {version}")

    def _wait_for_verdict(self) -> Any:
        """Restart the canary's replicas as a supervisor would, until the rollout ends."""
        while self.status["state"] == "running":
            time.sleep(1)  # Nodes decide once a second.
            self._scale(NEW, self.scenario.new.replicas)
            result = self._waypost("rollout", "status", "orders")
            if result.out:
                before, self.status = self.status, result.json
                if any(before[key] != self.status[key] for key in ("state", "step", "waiting")):
                    print(f"{self.elapsed_s:4.0f} s", _summary(self.status), flush=True)
        return self.status

    def ends(self, state: str) -> Any:
        """Check the final state and the command's exit code."""
        status = self._wait_for_verdict()
        calls = self.calls() - self._calls_before
        print(
            f"Outcome: {status['state']} after {self.elapsed_s:.0f} s. The new version had "
            f"{calls[NEW] / calls.total():.1%} of {calls.total()} calls."
        )
        assert status["state"] == state, status
        assert self.command.wait(TIMEOUT_S).code == (0 if state == "completed" else 5)
        return status


def _summary(status: Any) -> str:
    note = status["why"] or status["waiting"]
    # A high latency of the old version shows that the machine is too busy for the scenario.
    old = f" (old p90: {status['old']['p90_ms']} ms)" if status["old"] else ""
    return f"{status['state']} at {status['shares'].get(NEW):g}%{old}. {note}"


# Outcomes


def passes(run: Run) -> None:
    assert run.ends("completed")["label"] == "passed"


def rolls_back(reason: str, last_step: int = 2, witness: str = "") -> Callable[[Run], None]:
    def check(run: Run) -> None:
        status = run.ends("rolled_back")
        assert re.search(reason, status["why"]), status
        assert status["step"] <= last_step, status
        assert not witness or status["decided_by"][0] == witness, status
        for name in run.consumers:
            run.wait_for_only(OLD, name)

    return check


_FAILS_FOR_BILLING = CANARY._replace(fails_for="billing")
SCENARIOS = {
    "failing": Scenario(rolls_back("fails more often", last_step=0), CANARY._replace(errors=0.2)),
    "slow": Scenario(rolls_back("is slower", last_step=0), CANARY._replace(slower=5)),
    "lost-route": Scenario(rolls_back("lost a route"), CANARY._replace(not_found=0.02)),
    "crash-loop": Scenario(
        rolls_back("restarted|status was (connect|reset)"), CANARY._replace(crashes_after_s=15)
    ),
    "one-caller": Scenario(
        rolls_back("fails more often", witness="billing"), _FAILS_FOR_BILLING, has_hook=False
    ),
    "one-silent-caller": Scenario(
        rolls_back("fails more often"),
        _FAILS_FOR_BILLING,
        consumers=(SHOP, WEB, BILLING._replace(reports=False)),
    ),
    "identical": Scenario(passes, has_hook=False, plan=SHORT_PLAN),
    "distant-zone": Scenario(
        passes,
        CANARY._replace(zones="b"),
        Version(zones="ab"),
        (Consumer("shop", 150), Consumer("web", 50, zone="b")),
        has_hook=False,
        plan=SHORT_PLAN,
    ),
}


def main(name: str, directory: str) -> None:
    # End before the test's timeout, so that the logs are shown and the processes are killed.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(RUN_S)
    with GuideMachines(Path(directory)) as m:
        try:
            SCENARIOS[name].check(Run(Cluster(m), SCENARIOS[name]))
        except BaseException:
            for node in m.started_with:
                print(f"--- {node}", *m.log(node).splitlines()[-15:], sep="\n")
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
