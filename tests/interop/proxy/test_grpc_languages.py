"""Go, Java and Node gRPC services call each other through the proxy, on a secured cluster.

Each language has a service ``web-LANGUAGE`` and a replica of ``catalog``. The test calls the web
services, which return the name of the replica that they have reached.
"""

import contextlib
import os
import signal
import ssl
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import httpx2
import pytest

from tests.interop.proxy.mutual_tls import grpc_commands
from tests.support.clients.xds.secured_cluster import HOSTS, SecuredCluster
from tests.support.ports import free_port
from tests.support.processes import Process
from tests.support.waiting import TIMEOUT_S, poll_until

pytestmark = [
    pytest.mark.outside_gate("It downloads or compiles third-party programs."),
    pytest.mark.timeout(900),  # The first run downloads and compiles the programs.
]

LANGUAGES = ("go", "java", "node")
WAIT_S = 3 * TIMEOUT_S
"""Three nodes and seven programs share the CPU, and some steps need a thousand calls."""
PAUSE_S = 0.01
"""The pause between two calls leaves CPU time for the programs that are starting."""
SHORT_TIMEOUT_S = 2
"""After five seconds, an open call would count as failed even if its caller did not leave."""

Commands = dict[str, list[str]]


class Shop(contextlib.ExitStack):
    """Runs the services, and calls each web service continuously. Leaving the block kills them."""

    def __init__(self, cluster: SecuredCluster, commands: Commands) -> None:
        super().__init__()
        self.cluster, self._commands = cluster, commands
        self._catalog_login = cluster.allow("catalog")
        self.timeout_s = TIMEOUT_S
        self.replicas: dict[str, Process] = {}
        self.webs: dict[str, Process] = {}
        self.results: dict[str, list[str]] = {language: [] for language in LANGUAGES}
        """For each web service, the replica's name or the error of every call."""

    def start_replica(self, name: str, language: str, version: str = "1", **env: str) -> None:
        options = "catalog", "--version", version
        login, port = self._catalog_login, free_port()
        self.replicas[name] = self._start(language, login, port, *options, NAME=name, **env)

    def start_web(self, language: str) -> None:
        service, port = f"web-{language}", free_port()
        login = self.cluster.allow(service, "--calls", "catalog")
        options = service, "--upstream", "CATALOG_ADDR"
        self.webs[language] = self._start(
            language, login, port, *options, CATALOG_ADDR="catalog.waypost:3550"
        )
        is_over = threading.Event()
        thread = threading.Thread(target=self._call, args=(port, self.results[language], is_over))
        thread.start()
        self.callback(thread.join)
        self.callback(is_over.set)

    def freeze(self, name: str) -> None:
        """Suspend a replica's program, but not the ``waypost run`` that renews its lease."""
        pid = int(self.replicas[name].read_line())
        os.kill(pid, signal.SIGSTOP)
        self.callback(os.kill, pid, signal.SIGCONT)

    def next_results(self, count: int) -> dict[str, Counter[str]]:
        """Wait for further calls of every web service, and count their results."""
        starts = {language: len(results) for language, results in self.results.items()}
        poll_until(
            lambda: all(len(self.results[each]) >= starts[each] + count for each in LANGUAGES),
            self._describe,
            timeout_s=WAIT_S,
        )
        return {each: Counter(self.results[each][starts[each] :]) for each in LANGUAGES}

    def expect_calls_to(self, *names: str) -> None:
        """Wait until every web service reaches exactly these replicas."""
        poll_until(
            lambda: all(set(each) == set(names) for each in self.next_results(200).values()),
            self._describe,
            timeout_s=WAIT_S,
        )

    def check_failures(self, *allowed: str) -> None:
        """Check that every failure so far starts with one of these texts."""
        print(self._describe())
        for language, web in self.webs.items():
            failures = set(self.results[language]) - set(self.replicas)
            assert all(failure.startswith(allowed) for failure in failures), (failures, web)
            assert "Traceback" not in web.err, web

    def _describe(self) -> str:
        return str({language: dict(Counter(each)) for language, each in self.results.items()})

    def _start(self, language: str, login: str, port: int, *options: str, **env: str) -> Process:
        options += ("--host", "127.0.0.1", "--port", str(port))
        command = "sh", "-c", 'echo $$; exec "$@"', "sh", *self._commands[language]
        env["PORT"] = str(port)
        process = self.cluster.cli.start(
            "run", *options, "--", *command, server=login, env=env, own_group=True
        )
        self.enter_context(process)
        process.expect(lambda: "Waypost registered" in process.err, "it registers")
        return process

    def _call(self, port: int, results: list[str], is_over: threading.Event) -> None:
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            who = channel.unary_unary("/test.Echo/Who")
            while not is_over.wait(PAUSE_S):
                call = who.future(b"", timeout=self.timeout_s)
                error = call.exception()
                results.append(
                    f"{call.code().name}: {call.details()}" if error else call.result().decode()
                )


@pytest.fixture(scope="module")
def commands(tmp_path_factory: pytest.TempPathFactory) -> Commands:
    return grpc_commands(tmp_path_factory.mktemp("node"))


@pytest.fixture
def shop(commands: Commands, tmp_path: Path) -> Iterator[Shop]:
    """A shop in which every web service reaches all three replicas."""
    with SecuredCluster(tmp_path) as cluster, Shop(cluster, commands) as shop:
        for language in LANGUAGES:
            shop.start_replica(language, language)
        for language in LANGUAGES:
            shop.start_web(language)
        shop.expect_calls_to(*LANGUAGES)
        yield shop


def test_rolling_restart_loses_no_call(shop: Shop) -> None:
    for language in LANGUAGES:
        shop.replicas[language].stop()
        shop.start_replica(language, language)
        shop.expect_calls_to(*LANGUAGES)

    shop.check_failures()


def test_split_holds_within_three_points(shop: Shop) -> None:
    shop.cluster.run("split", "catalog", "1=90", "2=10")
    shop.start_replica("new", "go", "2")
    shop.expect_calls_to(*LANGUAGES, "new")

    results = shop.next_results(1_000)

    shares = {language: 100 * each["new"] / each.total() for language, each in results.items()}
    print(shares)
    assert shares == pytest.approx(dict.fromkeys(LANGUAGES, 10), abs=3)
    shop.check_failures()


@pytest.mark.parametrize("language", LANGUAGES)
def test_faulty_version_is_rejected(shop: Shop, language: str) -> None:
    shop.cluster.run("rollout", "catalog", "--to", "2", "--no-wait")
    shop.start_replica("new", language, "2", FAILS="1")

    ready = "ready", "catalog", "--version", "2", "--timeout", f"{WAIT_S:g}s"
    verdict = shop.cluster.cli.run(*ready, server=shop.cluster.admin)

    assert verdict.code == 5, verdict
    assert "The most frequent status was INTERNAL." in verdict.out, verdict
    shop.expect_calls_to(*LANGUAGES)
    shop.check_failures("INTERNAL: broken")


def test_frozen_replica_is_avoided(shop: Shop) -> None:
    shop.timeout_s = SHORT_TIMEOUT_S
    shop.next_results(2)  # No call with the long timeout is in flight afterwards.

    shop.freeze("node")

    shop.expect_calls_to("go", "java")
    # A web service cancels its call when the deadline expires, and may report that first.
    shop.check_failures("DEADLINE_EXCEEDED", "CANCELLED")


def test_every_arrow_of_the_graph_has_figures(shop: Shop) -> None:
    url = f"https://{HOSTS['a']}:{shop.cluster.https_port}/api/v1/graph"
    headers = {"Authorization": f"Bearer {shop.cluster.admin.partition('@')[0]}"}
    context = ssl.create_default_context(cafile=shop.cluster.ca)

    def arrows() -> dict[tuple[str, str], Any]:
        graph = httpx2.get(url, headers=headers, verify=context).raise_for_status().json()
        return {
            (each["consumer"], each["service"]): each["traffic"] for each in graph["dependencies"]
        }

    assert set(arrows()) == {(f"web-{language}", "catalog") for language in LANGUAGES}
    poll_until(lambda: all(each and each["requests"] >= 200 for each in arrows().values()), arrows)
    for traffic in arrows().values():
        assert (traffic["sources"], traffic["errors"]) == (["proxy"], 0), traffic
        assert traffic["p50_ms"] > 0, traffic
