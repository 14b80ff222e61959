"""Update Go services whose image has no Python, no C library and no shell of its own.

The pod ``shopper`` calls ``web``, which calls ``orders``. Both use ``waypost run --upstream``.
"""

import json
import os
from collections.abc import Callable
from typing import Any

import pytest
import yaml

from tests.kubernetes.cluster import Namespace, Release, is_ready, wait
from tests.support.deploys import GUIDE, Call, failures, parse_calls
from tests.support.go_image import COMMAND

pytestmark = [
    pytest.mark.outside_gate("It needs a Kubernetes cluster. See 'make test-kubernetes'."),
    pytest.mark.timeout(1800),
]
IMAGE = os.environ.get("TEST_GO_IMAGE", "")
REPLICAS = 2
TWO_PROBES = 400
"""The number of calls in two periods of the readiness probe."""


def deployment(name: str, version: str, fields: dict[str, Any], **env: str) -> Any:
    """Return the guide's Deployment, with further fields and variables for its container."""
    text = GUIDE.files["orders.yaml"].replace("orders", name)
    manifest = yaml.safe_load(text)
    manifest["spec"]["replicas"] = REPLICAS
    (container,) = manifest["spec"]["template"]["spec"]["containers"]
    # The Go program responds with its version, so the test chooses a readable one.
    env["WAYPOST_VERSION"] = version
    del container["envFrom"]
    container["env"] = [each for each in container["env"] if each["name"] not in env]
    container["env"] += [{"name": key, "value": value} for key, value in env.items()]
    container |= fields | {
        "image": IMAGE,
        "resources": {"requests": {"cpu": "20m"}},
        "securityContext": {"runAsNonRoot": True, "readOnlyRootFilesystem": True},
    }
    return manifest


def orders(version: str, port: int) -> Any:
    command = f"{COMMAND} run orders -- /server serve".split()
    return deployment("orders", version, {"command": command}, PORT=str(port), ORDERS_URL="")


def finish(shop: Namespace, name: str) -> None:
    """Wait until the new pods of a Deployment are ready, and the old ones are gone."""
    shop.run(f"kubectl rollout status deployment/{name}")
    wait(lambda: len(shop.pods(f"app={name}")) == REPLICAS)


def calls(shop: Namespace) -> list[Call]:
    return parse_calls(shop.run("kubectl logs shopper"))


def next_versions(shop: Namespace) -> set[str]:
    """Wait for more calls, and return the versions of ``orders`` that responded to them."""
    start = len(calls(shop))
    wait(lambda: len(calls(shop)) >= start + TWO_PROBES)
    return {call.version for call in calls(shop)[start:]}


@pytest.fixture
def shop(release: Release, new_namespace: Callable[[], Namespace]) -> Namespace:
    """A secured registry with the guide's plan, both services, and their consumer."""
    assert IMAGE, "TEST_GO_IMAGE is not set. Build that image as design/testing.md describes."
    release.upgrade("replicas=3")
    declare = f"cd /tmp; cat > orders.toml; {GUIDE.command('waypost apply')}"
    release.namespace.execute("waypost-0", declare, GUIDE.files["orders.toml"].encode())
    shop = new_namespace()
    for name in ("orders", "web", "shopper"):
        secret = f"--from-literal=waypost={release.allow(name)}"
        shop.run(f"kubectl create secret generic {name} {secret}")
    shop.apply(orders("1.0", 8000))
    # This service uses the image's entry point.
    shop.apply(deployment("web", "1.0", {"args": ["/server", "serve"]}, PORT="8000"))
    finish(shop, "orders")
    finish(shop, "web")

    command = f"{COMMAND} run --upstream WEB_URL -- /server shop".split()
    fields = {"command": command, "readinessProbe": None}
    shopper = deployment("shopper", "1.0", fields, WEB_URL="http://web.waypost")
    # A restart would discard the log with the earlier calls.
    shop.start_pod("shopper", shopper["spec"]["template"]["spec"] | {"restartPolicy": "Never"})
    assert next_versions(shop) == {"1.0"}
    return shop


def test_only_a_faulty_version_fails_calls_and_it_is_rejected(
    shop: Namespace, release: Release
) -> None:
    def verdict() -> tuple[str, str, str]:
        status = json.loads(release.waypost("rollout status orders --json", check=False) or "{}")
        return status.get("version", ""), status.get("state", ""), status.get("label", "")

    before = set(shop.pods("app"))
    shop.run("kubectl rollout restart deployment/orders deployment/web")
    finish(shop, "orders")
    finish(shop, "web")
    assert before.isdisjoint(shop.pods("app"))
    assert not failures(calls(shop))

    shop.apply(orders("1.1", 9000))
    finish(shop, "orders")
    assert verdict() == ("1.1", "completed", "passed")
    assert next_versions(shop) == {"1.1"}
    assert not failures(calls(shop))
    print(f"All {len(calls(shop))} calls succeeded.")

    good = set(shop.pods("app=orders"))
    shop.apply(orders("faulty", 9000))
    wait(lambda: verdict()[:2] == ("faulty", "rolled_back"))
    assert next_versions(shop) == {"1.1"}
    assert {name for name, pod in shop.pods("app=orders").items() if is_ready(pod)} == good
    failed = failures(calls(shop))
    assert {call.version for call in failed} == {"faulty"}
    print(f"The faulty version failed {len(failed)} calls.")
