"""Two lanes and ordinary traffic in a chain of FastAPI, Node.js, gRPC, Celery and aiohttp."""

import json
import os
import sys
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from time import monotonic

import httpx
import pytest

import waypost
from tests.support.clients.xds.programs import GRPC_JS
from tests.support.downloads import from_pypi, installed, node_command
from tests.support.lanes import Staging, staging_registry
from tests.support.paths import ROOT
from tests.support.ports import free_port, free_ports
from tests.support.processes import WAYPOST, Process, run_process

HERE = Path(__file__).parent
OTEL_JS = (
    "@opentelemetry/api@1.9.1",
    "@opentelemetry/sdk-trace-node@2.12.2",
    "@opentelemetry/instrumentation@0.223.3",
    "@opentelemetry/instrumentation-http@0.223.3",
    "@opentelemetry/instrumentation-grpc@0.223.3",
)
INSTRUMENTED = ("aiohttp-client", "celery", "fastapi", "grpc", "httpx", "requests", "urllib3")
INSTANCES = {
    "front": ("", "", "b"),
    "reviews": ("", "a"),
    "orders": ("", "a", "b"),
    "mailer": ("", "a"),
    "ratings": ("", "", "b", "b"),
}
"""The lanes of each service's instances, in the order of the chain."""
MARKS = ("", "a", "b", "", "a", "b", "absent")
PATHS = ("task", "thread", "executor")
CALLERS = 12
"""The number of concurrent requests, which exceeds the threads of several services."""
START_TIMEOUT_S = 600
"""A dozen programs start at once, which takes minutes on an overloaded machine."""


@pytest.fixture(scope="module")
def otel_path() -> str:
    """Return a ``$PYTHONPATH`` that has OpenTelemetry's instrumentation."""
    packages = (f"opentelemetry-instrumentation-{name}==0.66b2" for name in INSTRUMENTED)
    directory = from_pypi("opentelemetry-sdk==1.45.2", *packages)
    return os.pathsep.join([str(directory), str(ROOT), os.environ.get("PYTHONPATH", "")])


def test_mark_survives_instrumentation_inside_and_outside_of_the_transports(otel_path: str) -> None:
    """OpenTelemetry 0.66b2 replaces the header with the baggage of its own context."""
    env = os.environ | {"PYTHONPATH": otel_path}
    result = run_process([sys.executable, HERE / "traced_calls.py"], env=env)
    calls = [json.loads(line) for line in result.out.splitlines()]

    assert (result.code, len(calls)) == (0, 40), result.err
    for name, lane, sent in calls:
        expected = ["user=7", f"waypost-lane={lane}"] if lane else ["user=7"]
        assert sorted(sent.split(",")) == expected, name


@pytest.fixture
def staging(tmp_path: Path) -> Iterator[Staging]:
    with staging_registry(tmp_path, "--xds-port", str(free_port())) as staging:
        yield staging


def start_agent(staging: Staging, stack: ExitStack) -> Path:
    """Start the agent through which Node.js uses xDS, and return its bootstrap file."""
    staging.allow("machine", "--agent", "machine")
    http, dns, xds = map(str, free_ports(3))
    options = ["--name", "machine", "--data-dir", str(staging.directory / "agent")]
    options += ["--default-token-file", staging.token("staging")[1:]]
    options += ["--http-port", http, "--dns-port", dns, "--xds-port", xds]
    agent = staging.cli.start("agent", *options, server=staging.token("machine"))
    stack.enter_context(agent).wait_for_event("ready")
    bootstrap = staging.directory / "bootstrap.json"
    result = staging.cli.run("xds-bootstrap", "--language", "node", "--server", f"127.0.0.1:{xds}")
    bootstrap.write_text(result.out)
    return bootstrap


def start_chain(staging: Staging, otel_path: str, stack: ExitStack) -> dict[str, list[Process]]:
    reviews = node_command(staging.directory / "js", HERE / "reviews.js", *GRPC_JS, *OTEL_JS)
    broker = str(free_port())
    redis = [installed("redis-server", "redis-server"), "--bind", "127.0.0.1", "--save", ""]
    stack.enter_context(Process([*redis, "--port", broker])).wait_for_stdout("Ready to accept")
    shared = {
        "BROKER": f"redis://127.0.0.1:{broker}",
        "GRPC_XDS_BOOTSTRAP": str(start_agent(staging, stack)),
    }

    def start(service: str, index: int, lane: str) -> Process:
        env, port = staging.env("ann" if lane else "staging") | shared, str(free_port())
        env |= {"WAYPOST_LANE": lane} if lane else {}
        command = [sys.executable, "chain.py", service]
        if service == "front":
            command = [sys.executable, "-m", "uvicorn", "--factory", "chain:front", "--port", port]
            command.append("--no-access-log")
            env |= {"TRACED": "1", "PYTHONPATH": otel_path} if index == 0 else {}
        elif service == "reviews":
            command = [*WAYPOST, "run", service, "--port", port, "--", *reviews, port]
        elif service == "mailer":
            command += ["--concurrency", "2", "--pool", "threads" if lane else "prefork"]
            command += ["--without-mingle", "--without-gossip", "--prefetch-multiplier", "64"]
        return stack.enter_context(Process(command, env=env, cwd=HERE, own_group=True))

    processes = {
        service: [start(service, *each) for each in enumerate(lanes)]
        for service, lanes in INSTANCES.items()
    }
    with waypost.connect(staging.token("staging"), cache_dir=None) as registry:
        for service, lanes in INSTANCES.items():
            for lane, process in zip(lanes, processes[service], strict=True):
                name, count = f"{service}~{lane}".rstrip("~"), lanes.count(lane)
                process.expect(
                    lambda name=name, count=count: len(registry.resolve(name).instances) == count,
                    f"{name} is registered",
                    timeout_s=START_TIMEOUT_S,
                )
    return processes


def expected_path(mark: str) -> str:
    return " ".join(
        f"{service}:{mark if mark in lanes else ''}:{mark}" for service, lanes in INSTANCES.items()
    )


@pytest.mark.timeout(3_000)
@pytest.mark.parametrize("calls", [420, pytest.param(10_000, marks=pytest.mark.prove)])
def test_no_call_reaches_a_wrong_lane(calls: int, staging: Staging, otel_path: str) -> None:
    with ExitStack() as stack:
        processes = start_chain(staging, otel_path, stack)
        registry = stack.enter_context(waypost.connect(staging.token("staging"), cache_dir=None))
        transport = waypost.httpx.Transport(waypost.Balancer(registry))
        client = stack.enter_context(httpx.Client(transport=transport, timeout=START_TIMEOUT_S))

        def call(number: int) -> tuple[str, str]:
            mark = MARKS[number % len(MARKS)]
            baggage = f"user={number},waypost-lane={mark}" if mark else f"user={number}"
            url = f"http://front/{PATHS[number % len(PATHS)]}"
            return mark, client.get(url, headers={"baggage": baggage}).text

        paths, began_s = Counter[tuple[str, str]](), monotonic()
        with ThreadPoolExecutor(CALLERS) as threads:
            for path in threads.map(call, range(calls)):
                paths[path] += 1
                if paths.total() % 1_000 == 0:
                    print(f"After {monotonic() - began_s:.0f} s: {paths}", flush=True)

    retries = {
        service: sum(each.out.count(text) for each in processes[service])
        for service, text in (("mailer", "Retrying a task"), ("ratings", "Rejecting a request"))
    }
    print(*paths.items(), f"retries: {retries}", sep="\n")
    assert set(paths) == {(mark, expected_path(mark)) for mark in MARKS}
    assert all(retries.values())
