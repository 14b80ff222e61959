"""Three secured nodes count a call once if a real consumer and a real provider both report it."""

import json
import os
import sys
from itertools import combinations
from pathlib import Path

import httpx

import waypost
from tests.support.clients.xds.secured_cluster import SecuredCluster
from tests.support.paths import ROOT
from tests.support.ports import free_ports
from tests.support.processes import Process
from tests.support.waiting import poll_until


def test_every_node_counts_each_call_once_and_shows_the_unaccounted_share(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    with SecuredCluster(tmp_path) as cluster:
        command = [sys.executable, "-m", "uvicorn", "--port", str(port), "--no-access-log"]
        command += ["--factory", "tests.interop.deploy.reported_apps:asgi"]
        env = os.environ | {"WAYPOST": cluster.allow("orders")}
        cluster.enter_context(Process(command, env=env, cwd=ROOT))
        with waypost.connect(cluster.shop, cache_dir=None) as registry:
            poll_until(lambda: registry.resolve("orders").instances, "the provider is registered")
            transport = waypost.httpx.Transport(waypost.Balancer(registry, max_attempts=1))
            with httpx.Client(transport=transport) as shop, httpx.Client(trust_env=False) as direct:
                for _ in range(20):
                    for path in ("200", "200", "404"):
                        shop.get(f"http://orders/{path}")
                    for path in ("500", "healthz"):
                        direct.get(f"http://127.0.0.1:{port}/{path}")
        expected = {
            "requests": 80,
            "statuses": {"500": 20, "404": 20},
            "sources": ["python", "provider"],
            "unaccounted": 0.25,
        }

        def is_shown() -> bool:
            current = json.loads(cluster.run("describe", "orders"))["traffic"]
            return current is not None and {key: current[key] for key in expected} == expected

        for first, second in combinations(cluster.nodes, 2):
            with cluster.without(first), cluster.without(second):
                poll_until(is_shown, "the remaining node shows the merged figures")
