"""Run one scenario of the rollout simulation with real processes on three secured nodes.

    python -m tests.system.processes.rollouts SCENARIO ENGINE DIRECTORY

The nodes, the providers and the consumers run on different machines. Each consumer has its own
identity, starts at another node, and retries as usual. The versions and the load are those of
``tests/unit/server/features/traffic/test_scenarios.py``. Most plans omit the step of 1%, and
have a shorter hold time. All limits are the defaults.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.namespaces import GATEWAY
from tests.support.paths import ROOT
from tests.support.processes import Process, Result, run_process
from tests.support.waiting import TIMEOUT_S, poll_until
from tests.system.procedures.guides import GuideMachines
from tests.system.processes import rollout_programs
from tests.system.processes.rollout_programs import NEW, OLD, Consumer, Version
from waypost._protocol.rollout_plan import RolloutPlan

HOLD_S = 15
"""A hold of three report intervals is enough for a proof by the providers."""
OUTAGE_S = RolloutPlan().stall_timeout_ms / 1000 + 15
RUN_S = 600
"""The limit for one scenario. The longest needs about 200 s."""
ETCD = f"https://{GATEWAY}:2379"
ETCDCTL = f"etcdctl --endpoints {ETCD} --cacert etcd.pem --cert etcd.pem --key etcd.key"
CANARY = Version(replicas=2)
SHOP, WEB, BILLING = Consumer("shop", 120), Consumer("web", 70), Consumer("billing", 10)


class Scenario(NamedTuple):
    """The programs, and a function that follows their rollout and checks its outcome."""

    check: Callable[["Run"], None]
    new: Version = CANARY
    old: Version = Version()
    consumers: tuple[Consumer, ...] = (SHOP, WEB, BILLING)
    has_hook: bool = True
    """Whether the providers report the requests that they serve."""
    plan: tuple[str, ...] = ("--steps", "10,50,100", "--hold", f"{HOLD_S}s")


def start_etcd(m: GuideMachines) -> list[str]:
    """Start an etcd that requires a client certificate, and return a node's options for it."""
    certify = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=etcd -keyout etcd.key"
    certify += f" -out etcd.pem -addext subjectAltName=IP:{GATEWAY}"
    subprocess.run(certify.split(), check=True, capture_output=True)
    serve = f"etcd --listen-client-urls {ETCD} --advertise-client-urls {ETCD} --client-cert-auth"
    serve += " --cert-file etcd.pem --key-file etcd.key --trusted-ca-file etcd.pem"
    m.enter_context(Process(serve.split(), log=Path("etcd.log")))
    poll_until(lambda: etcdctl("endpoint health").code == 0, "etcd is healthy")
    files = "--etcd-ca", "etcd.pem", "--etcd-cert", "etcd.pem", "--etcd-key", "etcd.key"
    return ["--etcd", ETCD, *files]


def etcdctl(arguments: str) -> Result:
    return run_process(f"{ETCDCTL} {arguments}".split(), env={"PATH": os.environ["PATH"]})


class Cluster:
    """Three secured nodes on the machines a, b and c."""

    def __init__(self, m: GuideMachines, engine: str) -> None:
        self.m, self.engine = m, engine
        Path("secret").write_text(m.call("a", "cluster", "secret").out)
        members = ",".join(f"{name}={m.hosts[name]}:8300" for name in "abc")
        log = ["--cluster", members] if engine == "raft" else start_etcd(m)
        if engine == "etcd":
            assert m.call("a", "cluster", "init", *log).code == 0
        for name in "abc":
            m.started_with[name] = ["serve", "--name", name, "--secret-file", "secret", *log]
            m.started_with[name] += ["--host", m.hosts[name]]
            m.started_with[name] += ["--data-dir", name] if engine == "raft" else []
        self.start()

    def start(self) -> None:
        self.m.start(*"abc")
        poll_until(lambda: all('"ready"' in self.m.log(n) for n in "abc"), "all nodes are ready")

    def allow(self, first: int, *arguments: str) -> str:
        """Create an identity, and return a connection string that begins with one of the nodes."""
        line = self.m.call("a", "allow", *arguments, "--secret-file", "secret").out.strip()
        hosts = (self.m.hosts[name] for name in ("abc" * 2)[first : first + 3])
        return re.sub("@[^#]*", "@" + ",".join(hosts), line)

    def coordinator(self) -> str:
        if self.engine == "raft":
            return str(self.m.call("a", "status", "--secret-file", "secret").json["leader"])
        keys = etcdctl("get --prefix --keys-only /waypost").out.split()
        (expirer,) = (key for key in keys if key.endswith("/expirer"))
        return etcdctl(f"get --print-value-only {expirer}").out.split()[0]


class Run:
    """The providers on machine d, and the consumers and the rollout command on machine e."""

    def __init__(self, cluster: Cluster, scenario: Scenario) -> None:
        self.cluster, self.m, self.scenario = cluster, cluster.m, scenario
        self.outage_file = self.m.directory / "outage"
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
        # Without a split, a new version that started before the command would get calls.
        plan = "--to", NEW, *scenario.plan
        self.command = self.m.launch("e", "rollout", "orders", *plan, server=self._operator)
        self.status: Any = self.command.read_json()
        self._scale(NEW, scenario.new.replicas)
        self._wait_for_instances(scenario.old.replicas + 1)
        self._began_s, self._calls_before = time.monotonic(), self.calls()

    def _waypost(self, *arguments: str) -> Result:
        return self.m.call("e", *arguments, server=self._operator)

    def _is_reported(self) -> bool:
        return "python" in self._waypost("top", "orders").out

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
        for at in range(max(count, len(replicas))):
            if at == len(replicas) or not replicas[at].is_running:
                zone = behavior.zones[at % len(behavior.zones)]
                place = version, first_port + at, zone, scenario.has_hook, str(self.outage_file)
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

    def until(self, condition: Callable[[Any], object]) -> Any:
        """Act as the supervisor and the autoscaler until the status meets a condition."""
        while True:
            result = self._waypost("rollout", "status", "orders")
            if result.out:
                before, self.status = self.status, result.json
                if any(before[key] != self.status[key] for key in ("state", "step", "waiting")):
                    print(f"{self.elapsed_s:4.0f} s", _summary(self.status), flush=True)
                if condition(self.status):
                    return self.status
                assert self.status["state"] == "running", self.status
                self._scale(NEW, self.status["instances_needed"] * self.scenario.new.scales)
            time.sleep(1)  # Nodes decide once a second.

    def until_step(self, step: int) -> None:
        self.until(lambda status: status["step"] >= step)

    def ends(self, state: str) -> Any:
        """Check the final state, the command's exit code, and that the consumers obey."""
        status = self.until(lambda status: status["state"] != "running")
        calls = self.calls() - self._calls_before
        print(
            f"Outcome: {status['state']} after {self.elapsed_s:.0f} s. The new version had "
            f"{calls[NEW] / calls.total():.1%} of {calls.total()} calls."
        )
        assert status["state"] == state, status
        assert self.command.wait(TIMEOUT_S).code == (0 if state == "completed" else 5)
        for name in self.consumers:
            self.wait_for_only(NEW if state == "completed" else OLD, name)
        return status


def _summary(status: Any) -> str:
    note = status["why"] or status["waiting"]
    # A high latency of the old version shows that the machine is too busy for the scenario.
    old = f" (old p90: {status['old']['p90_ms']} ms)" if status["old"] else ""
    return f"{status['state']} at {status['shares'].get(NEW):g}%{old}. {note}"


# Outcomes


def completes(run: Run) -> None:
    run.ends("completed")


def rolls_back(reason: str, last_step: int = 2) -> Callable[[Run], None]:
    def check(run: Run) -> None:
        status = run.ends("rolled_back")
        assert re.search(reason, status["why"]), status
        assert status["step"] <= last_step, status

    return check


def shields_billing(run: Run) -> None:
    status = run.until(lambda status: status["state"] != "running")
    assert (status["state"], status["disputed_by"]) == ("paused", "billing"), status
    run.wait_for_only(OLD, "billing")
    before = run.calls("shop")[NEW]
    poll_until(lambda: run.calls("shop")[NEW] > before, "the other tenants keep the new version")


def waits_for_instances(run: Run) -> None:
    status = run.until(lambda status: status["instances_needed"] > 1)
    assert (status["instances_needed"], status["shares"][NEW]) == (2, 10), status
    later_s = run.elapsed_s + 2 * HOLD_S
    assert run.until(lambda _: run.elapsed_s > later_s)["shares"][NEW] == 10


def completes_despite_shared_outages(run: Run) -> None:
    """Each outage begins with a step, so one report has calls from before and after both."""
    for step, effect in enumerate([(0.1, 5), (1.0, 1), (0.3, 1)]):
        run.until_step(step)
        draft = run.outage_file.with_suffix(".new")
        draft.write_text(json.dumps(effect))
        draft.replace(run.outage_file)
        time.sleep(HOLD_S)
        run.outage_file.unlink()
    completes(run)


def after_leader_loss(check: Callable[[Run], None]) -> Callable[[Run], None]:
    def kill_and_check(run: Run) -> None:
        run.until(lambda status: status["new"] and status["new"]["requests"])
        run.m.kill(run.cluster.coordinator())
        check(run)

    return kill_and_check


def survives_registry_outage(*, restarts: bool) -> Callable[[Run], None]:
    """Stop or disconnect all nodes for longer than the stall timeout and the hold."""

    def check(run: Run) -> None:
        m = run.m
        run.until_step(1)
        for name in "abc":
            (m.kill if restarts else m.network.unplug)(name)
        before = run.calls()
        time.sleep(OUTAGE_S)
        calls = run.calls() - before
        assert 0.4 < calls[NEW] / calls.total() < 0.6, calls
        if restarts:
            run.cluster.start()
        else:
            for name in "abc":
                m.network.plug(name)
        status = run.until(lambda _: True)
        assert (status["state"], status["step"]) == ("running", 1), status
        assert status["hold_left_ms"] > 0, status
        completes(run)

    return check


_FAILS_FOR_BILLING = CANARY._replace(fails_for="billing")
_LOSES_A_ROUTE = CANARY._replace(not_found=0.02)
_PLAN_FOR_MILD_FAULTS = "--steps", "10,50,100"
"""A plan with the default hold. A hold of 15 s sometimes misses mild faults."""
SCENARIOS = {
    "failing": Scenario(
        rolls_back("fails more often", last_step=0),
        CANARY._replace(errors=0.2),
        plan=(),
    ),
    "slow": Scenario(rolls_back("is slower", last_step=0), CANARY._replace(slower=5), plan=()),
    "slow-tail": Scenario(
        rolls_back("is slower"), CANARY._replace(tail=0.03), plan=_PLAN_FOR_MILD_FAULTS
    ),
    "lost-route": Scenario(rolls_back("lost a route"), _LOSES_A_ROUTE, plan=_PLAN_FOR_MILD_FAULTS),
    "crash-loop": Scenario(
        rolls_back("restarted|status was (connect|reset)"), CANARY._replace(crashes_after_s=HOLD_S)
    ),
    "one-caller": Scenario(shields_billing, _FAILS_FOR_BILLING, has_hook=False),
    "one-silent-caller": Scenario(
        rolls_back("fails more often"),
        _FAILS_FOR_BILLING,
        consumers=(SHOP, WEB, BILLING._replace(reports=False)),
    ),
    "too-few-replicas": Scenario(
        waits_for_instances, Version(replicas=1, capacity=70, scales=False), Version(capacity=70)
    ),
    "weak-replicas": Scenario(
        rolls_back("fails more often"), CANARY._replace(capacity=35), Version(capacity=70)
    ),
    "identical": Scenario(completes, has_hook=False),
    "cold-start": Scenario(completes, CANARY._replace(cold_slower=3)),
    "distant-zone": Scenario(
        completes,
        CANARY._replace(zones="b"),
        Version(zones="ab"),
        (Consumer("shop", 150), Consumer("web", 50, zone="b")),
        has_hook=False,
    ),
    "bug-fix": Scenario(completes, CANARY._replace(tail=0.3, tail_slower=10), Version(errors=0.3)),
    "shared-outage": Scenario(completes_despite_shared_outages),
    "leader-killed": Scenario(after_leader_loss(completes)),
    "leader-killed-lost-route": Scenario(
        after_leader_loss(rolls_back("lost a route")), _LOSES_A_ROUTE, plan=_PLAN_FOR_MILD_FAULTS
    ),
    "registry-stopped": Scenario(survives_registry_outage(restarts=True)),
    "registry-unreachable": Scenario(survives_registry_outage(restarts=False)),
}


def main(name: str, engine: str, directory: str) -> None:
    # End before the test's timeout, so that the logs are shown and the processes are killed.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(RUN_S)
    with GuideMachines(Path(directory)) as m:
        try:
            SCENARIOS[name].check(Run(Cluster(m, engine), SCENARIOS[name]))
        except BaseException:
            for node in m.started_with:
                print(f"--- {node}", *m.log(node).splitlines()[-15:], sep="\n")
            raise


if __name__ == "__main__":
    main(*sys.argv[1:])
