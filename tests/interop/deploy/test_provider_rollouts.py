"""Provider reports alone decide a rollout on three secured nodes, whose only caller is curl."""

import json
import os
import random
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.downloads import installed
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.processes import Process
from tests.support.waiting import poll_until

pytestmark = pytest.mark.outside_gate("It waits for whole rollouts in real time.")

SHARE = 10
"""The new version's percentage in the first step."""
CALLERS, CALLS_PER_CURL = 4, 25


@contextmanager
def calling(old_port: int, new_port: int) -> Iterator[None]:
    """Call both versions with curl, in the proportion of the first step, as a gateway would."""
    curl, done = installed("curl", "curl"), threading.Event()

    def call() -> None:
        while not done.is_set():
            ports = random.choices([old_port, new_port], [100 - SHARE, SHARE], k=CALLS_PER_CURL)
            urls = [f"http://127.0.0.1:{port}/work" for port in ports]
            subprocess.run([curl, "-s", "--noproxy", "*", *urls], capture_output=True, check=True)

    with ThreadPoolExecutor(CALLERS) as threads:
        callers = [threads.submit(call) for _ in range(CALLERS)]
        try:
            yield
        finally:
            done.set()
    for caller in callers:
        caller.result()


@pytest.mark.parametrize(
    ("version", "verdict"), [("failing", "fails more often"), ("slow", "is slower")]
)
def test_bad_version_is_rolled_back_within_a_minute(
    version: str, verdict: str, tmp_path: Path
) -> None:
    old_port, new_port = free_ports(2)
    with SecuredCluster(tmp_path) as cluster:
        provider = cluster.allow("orders")
        for each, port in (("1", old_port), (version, new_port)):
            command = [sys.executable, "-m", "uvicorn", "--port", str(port), "--no-access-log"]
            command += ["--factory", "tests.interop.deploy.reported_apps:asgi"]
            env = os.environ | {"WAYPOST": provider, "VERSION": each}
            cluster.enter_context(Process(command, env=env, cwd=ROOT))
        resolve = "resolve", "orders", "--health", "any"
        poll_until(
            lambda: cluster.cli.run(*resolve, server=cluster.admin).out.count('"port"') == 2,
            "both versions are registered",
        )

        with calling(old_port, new_port):
            began_s = time.monotonic()
            plan = "--to", version, "--steps", f"{SHARE},100", "--hold", "2m"
            with cluster.cli.start("rollout", "orders", *plan, server=cluster.admin) as rollout:
                result = rollout.wait(60)

    last = json.loads(result.out.splitlines()[-1])
    print(f"{version}: rolled back after {time.monotonic() - began_s:.0f} s. {last['why']}")
    assert (result.code, verdict in last["why"]) == (5, True), result
