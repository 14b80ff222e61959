"""Go, Node and Java programs and nginx call a Node service through the proxy.

The three nodes of a secured cluster, the replicas and the callers each have their own machine.
A replica's port identifies it in the callers' output.
"""

import re
import sys
import time
from collections import Counter
from pathlib import Path

from tests.support.downloads import go_program, installed
from tests.support.namespaces import Network
from tests.support.processes import WAYPOST, Cli, Process
from tests.system.deployment.hosts import WAIT_S, Hosts, wait_for
from tests.system.deployment.registries import RaftRegistry

HERE = Path(__file__).parent
NODES, CALLERS = ("a", "b", "c"), ("go", "node", "java", "nginx")
ONE, TWO, NEW = "8001", "8002", "8003"
MACHINES = {ONE: "one", TWO: "two", NEW: "one"}
SUCCESS = re.compile(r"GET 200 (\d+) |POST 200 (\d+) tea")
TIMEOUTS = ("GET timeout", "POST timeout")
SHORT_TIMEOUT_S = 2
"""After five seconds, an open call would count as failed even if its caller did not leave."""
NGINX = """
daemon off; master_process off; pid nginx.pid; events {}
http {
    access_log off;
    server {
        listen 127.0.0.1:8080;
        location / { proxy_pass http://127.0.0.1:9000; }
    }
}
"""


def caller_command(name: str) -> list[str]:
    """Return the command of a caller. The Go program is also the client of nginx."""
    if name == "node":
        return [installed("node", "nodejs"), str(HERE / "caller.mjs")]
    if name == "java":
        return [installed("java", "default-jdk-headless"), str(HERE / "Caller.java")]
    return [go_program(HERE / "caller.go")]


class Shop:
    """Two replicas of version 1, and callers that reach both."""

    def __init__(self, hosts: Hosts, timeout_s: int = 60) -> None:
        self._hosts, self._timeout_s = hosts, timeout_s
        self.registry = registry = RaftRegistry(hosts, "near", NODES)
        registry.start()
        self._logins = {name: registry.allow(name, "--resolve", "orders") for name in CALLERS}
        self._logins |= dict.fromkeys(MACHINES.values(), registry.allow("orders"))
        self.replicas = {port: self.start_replica(port, "1") for port in (ONE, TWO)}
        (hosts.directory / "nginx.conf").write_text(NGINX)
        nginx = installed("nginx", "nginx-light")
        gateway = self._start("nginx", nginx, "-p", ".", "-c", "nginx.conf", "-e", "stderr")
        gateway.expect((hosts.directory / "nginx.pid").exists, "nginx listens")
        self.start_callers()

    def start_replica(self, port: str, version: str) -> Process:
        run = *WAYPOST, "run", "orders", "--version", version, "--"
        replica = self._start(MACHINES[port], *run, "node", str(HERE / "orders.js"), port)
        replica.expect(lambda: port in self.registered(), "it registers")
        return replica

    def start_callers(self) -> None:
        proxy = self._start("nginx", *WAYPOST, "proxy", "orders:9000")
        proxy.read_line()
        self.callers = {name: self._start_caller(name) for name in CALLERS}
        self.proxies = self.callers | {"nginx": proxy}
        self.expect_calls_to(ONE, TWO)

    def registered(self) -> set[str]:
        service = self.registry.api("services/orders?health=any") or {}
        return {str(each["port"]) for each in service.get("instances", ())}

    def results(self, name: str) -> list[str]:
        """Return the replica's port for each successful call, and the line of any other call."""
        return [
            match[1] or match[2] if (match := SUCCESS.fullmatch(line)) else line
            for line in self.callers[name].out.split("\n")[:-1]
        ]

    def next_results(self, count: int) -> dict[str, Counter[str]]:
        """Wait for further calls of every caller, and count their results."""
        starts = {name: len(self.results(name)) for name in CALLERS}
        wait_for(
            lambda: all(self.callers[n].out.count("\n") >= starts[n] + count for n in CALLERS),
            f"every caller has made {count} calls",
        )
        return {name: Counter(self.results(name)[starts[name] :]) for name in CALLERS}

    def expect_calls_to(self, *ports: str) -> None:
        wait_for(
            lambda: all(set(each) == set(ports) for each in self.next_results(100).values()),
            f"every caller reaches exactly {ports}",
        )

    def check_failures(self, *allowed: str) -> None:
        """Check that no call so far has failed in another way."""
        for name, proxy in self.proxies.items():
            results = Counter(self.results(name))
            print(name, dict(results))
            assert set(results) <= {*MACHINES, *allowed}, (results, proxy)
            assert "Traceback" not in proxy.err, proxy

    def expect_rejection(self, fault: str, status: str) -> None:
        """Roll out a faulty version, and wait until the calls have returned to the old one."""
        (self._hosts.directory / f"{NEW}.{fault}").touch()
        self.registry.run("rollout", "orders", "--to", "2", "--no-wait")
        self.start_replica(NEW, "2")
        ready = "ready", "orders", "--version", "2", "--timeout", f"{WAIT_S}s"
        verdict = Cli(self._hosts.directory).run(*ready, server=self.registry.admin)
        print(verdict.out, verdict.err)
        assert verdict.code == 5, verdict
        assert f"The most frequent status was {status}." in verdict.out, verdict
        self.expect_calls_to(ONE, TWO)

    def _start_caller(self, name: str) -> Process:
        run, url = [*WAYPOST, "run", "--upstream", "ORDERS_URL", "--"], "http://orders.waypost/"
        if name == "nginx":
            run, url = [], "http://127.0.0.1:8080/"
        env = {"ORDERS_URL": url, "CALLS": "30000", "TIMEOUT_S": str(self._timeout_s)}
        return self._start(name, *run, *caller_command(name), **env)

    def _start(self, machine: str, *command: str, **env: str) -> Process:
        return self._hosts.start(machine, self._logins[machine], *command, **env)


def deploys(hosts: Hosts) -> None:
    shop = Shop(hosts)
    for port in ONE, TWO:
        shop.replicas[port].stop()
        shop.replicas[port] = shop.start_replica(port, "1")
        shop.expect_calls_to(ONE, TWO)

    shop.registry.run("split", "orders", "1=90", "2=10")
    shop.start_replica(NEW, "2")
    shop.expect_calls_to(ONE, TWO, NEW)
    shares = {name: each[NEW] / each.total() for name, each in shop.next_results(500).items()}
    print(shares)
    assert all(0.07 <= share <= 0.13 for share in shares.values()), shares

    shop.registry.run("split", "orders", "--remove")
    for replica in shop.replicas.values():
        replica.stop()
    shop.expect_calls_to(NEW)
    shop.check_failures()

    def edges() -> set[tuple[str, str]]:
        found = (shop.registry.api("graph") or {}).get("dependencies", ())
        return {(each["consumer"], each["service"]) for each in found if each["traffic"]}

    wait_for(lambda: edges() == {(name, "orders") for name in CALLERS}, "the graph is complete")


def outage(hosts: Hosts) -> None:
    shop = Shop(hosts)
    for node in shop.registry.nodes.values():
        node.kill()
    time.sleep(15)  # The outage must outlast the replicas' leases.
    shop.expect_calls_to(ONE, TWO)
    shop.check_failures()

    for process in *shop.callers.values(), shop.proxies["nginx"]:
        process.stop()
    shop.start_callers()
    shop.check_failures()


def faulty_canary(hosts: Hosts) -> None:
    shop = Shop(hosts)
    shop.expect_rejection("fails", "500")
    shop.check_failures(f"GET 500 {NEW} ", f"POST 500 {NEW} tea")


def hung_canary(hosts: Hosts) -> None:
    shop = Shop(hosts, SHORT_TIMEOUT_S)
    shop.expect_rejection("hangs", "timeout")
    shop.check_failures(*TIMEOUTS)


def hung_replica(hosts: Hosts) -> None:
    shop = Shop(hosts, SHORT_TIMEOUT_S)
    (hosts.directory / f"{TWO}.hangs").touch()
    ejection = re.compile(rf"orders-{TWO}-\w+ was ejected because it failed")
    wait_for(
        lambda: all(ejection.search(proxy.err) for proxy in shop.proxies.values()),
        "every proxy has ejected the replica",
    )
    shop.expect_calls_to(ONE)
    shop.check_failures(*TIMEOUTS)


def main() -> None:
    directory, scenario = sys.argv[1:]
    with (
        Network([*NODES, "one", "two", *CALLERS]) as network,
        Hosts(network, Path(directory)) as hosts,
    ):
        globals()[scenario](hosts)


if __name__ == "__main__":
    main()
