"""Update the Deployment of docs/integrations/deploy-versions.md, with the script of that guide.

The releases differ only in their ConfigMap.
"""

import json
import shutil
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import uvicorn
import yaml

from tests.kubernetes.cluster import Namespace, Release, is_ready, wait
from tests.support.deploys import GUIDE, PROGRAMS, Call, failures, parse_calls, scripts

pytestmark = [
    pytest.mark.outside_gate("It needs a Kubernetes cluster. See 'make test-kubernetes'."),
    pytest.mark.timeout(1800),
]
STALLED = {1: (1, 1), 4: (3, 2)}
"""The old and new pods at the start of an update, by replicas. A quarter may be unavailable."""
TWO_PROBES = 400
"""The number of calls in two periods of the readiness probe."""


class Shop:
    """The service ``orders`` and its consumer."""

    def __init__(
        self, namespace: Namespace, release: Release, replicas: int, directory: Path
    ) -> None:
        self.namespace, self.release, self.replicas = namespace, release, replicas
        self.directory = directory
        scripts.write_files(directory)

    def _with_code(self, container: Any, command: str) -> dict[str, Any]:
        """Return the fields of a pod that runs the test's programs in Waypost's image."""
        changes = {
            "image": self.namespace.image,
            "command": command.split(),
            # On a busy machine, pods without a request get too little CPU for 20 calls per second.
            "resources": {"requests": {"cpu": "20m"}},
            "env": [*container["env"], {"name": "PYTHONPATH", "value": "/code:/code/uvicorn.zip"}],
            "volumeMounts": [
                *container.get("volumeMounts", ()),
                {"name": "code", "mountPath": "/code"},
            ],
        }
        volume = {"name": "code", "configMap": {"name": "code"}}
        return {"containers": [container | changes], "volumes": [volume]}

    def deploy(self, version: str) -> scripts.Outcome:
        manifest = yaml.safe_load(GUIDE.files["orders.yaml"])
        manifest["spec"]["replicas"] = self.replicas
        pod = manifest["spec"]["template"]["spec"]
        command = "python -m uvicorn asgi:app --host 0.0.0.0 --no-access-log"
        if self.replicas == 1:  # The larger Deployment has only the hook in its code.
            command = f"waypost run orders --port 8000 -- {command}"
        changes = self._with_code(pod["containers"][0], command)
        pod |= changes | {"volumes": pod["volumes"] + changes["volumes"]}
        (self.directory / "orders.yaml").write_text(yaml.safe_dump(manifest))
        (self.directory / "orders.env").write_text(f"RELEASE={version}\n")
        script = self.directory / "deploy-kubernetes.sh"
        remote = f"kubectl exec -n {self.release.namespace.name} waypost-0 -- waypost ready"
        script.write_text(GUIDE.files[script.name].replace("waypost ready", remote))
        return self.namespace.run_script(script)

    def declare(self, plan: str) -> None:
        command = f"cd /tmp; cat > orders.toml; {GUIDE.command('waypost apply')}"
        self.release.namespace.execute("waypost-0", command, plan.encode())

    def undo(self) -> None:
        self.namespace.run(GUIDE.command("kubectl rollout undo"))

    def finish(self, version: str) -> None:
        """Wait until a version has replaced all other pods."""
        wait(lambda: self.census() == {(version, "ready"): self.replicas})

    def _release_of(self, pod_hash: str) -> str:
        pod = self.namespace.get(f"replicaset/orders-{pod_hash}")["spec"]["template"]["spec"]
        name = pod["containers"][0]["envFrom"][0]["configMapRef"]["name"]
        return str(self.namespace.get(f"configmap/{name}")["data"]["RELEASE"])

    def pods(self) -> dict[str, tuple[str, str]]:
        """Return the release and the state of each pod."""
        return {
            name: (
                self._release_of(pod["metadata"]["labels"]["pod-template-hash"]),
                "ready" if is_ready(pod) else pod["status"]["phase"].lower(),
            )
            for name, pod in self.namespace.pods("app=orders").items()
        }

    def census(self) -> dict[tuple[str, str], int]:
        return Counter(self.pods().values())

    def verdict(self) -> tuple[str, str, str]:
        output = self.release.waypost("rollout status orders --json", check=False)
        status = json.loads(output)
        return self._release_of(status["version"]), status["state"], status["label"]

    def start_calls(self) -> None:
        variable = {"name": "WAYPOST", "value": self.release.allow("shopper")}
        spec = self._with_code({"name": "shopper", "env": [variable]}, "python -m shopper")
        # A restart would discard the log with the earlier calls.
        self.namespace.start_pod("shopper", spec | {"restartPolicy": "Never"})
        self.next_versions()

    def calls(self) -> list[Call]:
        return parse_calls(self.namespace.run("kubectl logs shopper"))

    def next_versions(self, count: int = TWO_PROBES) -> set[str]:
        """Wait for more calls, and return the versions that responded to them."""
        start = len(self.calls())
        wait(lambda: len(self.calls()) >= start + count)
        return {call.version for call in self.calls()[start:]}


@pytest.fixture(params=list(STALLED))
def shop(
    request: pytest.FixtureRequest,
    release: Release,
    new_namespace: Callable[[], Namespace],
    tmp_path: Path,
) -> Shop:
    """A secured registry with the guide's plan, and version 1.0 in one or four pods."""
    release.upgrade("replicas=3")
    namespace, server = new_namespace(), release.allow("orders")
    namespace.run(f"kubectl create secret generic orders --from-literal=waypost={server}")
    # The image has uvicorn's dependencies, so the cluster needs no second image.
    packages = Path(uvicorn.__file__).parents[1]
    archive = shutil.make_archive(f"{tmp_path}/uvicorn", "zip", packages, "uvicorn")
    namespace.run(f"kubectl create configmap code '--from-file={PROGRAMS},{archive}'")
    shop = Shop(namespace, release, request.param, tmp_path)
    shop.declare(GUIDE.files["orders.toml"])
    scripts.expect(shop.deploy, "1.0")
    shop.finish("1.0")
    return shop


@pytest.mark.parametrize("shop", [1], indirect=True)
def test_script_fails_only_for_a_crash_or_a_rejection(shop: Shop) -> None:
    shop.declare(scripts.SHORT_PLAN)
    shop.start_calls()

    scripts.check_releases(shop.deploy, shop.calls)


def test_good_update_and_undo_fail_no_call(shop: Shop) -> None:
    shop.start_calls()

    scripts.expect(shop.deploy, "1.1")
    shop.finish("1.1")
    assert shop.verdict() == ("1.1", "completed", "passed")
    assert shop.next_versions() == {"1.1"}

    shop.undo()
    shop.finish("1.0")
    assert shop.verdict() == ("1.1", "completed", "passed"), "the undo had a canary"
    assert shop.next_versions() == {"1.0"}
    assert not failures(shop.calls())
    print(f"All {len(shop.calls())} calls succeeded.")


def test_update_without_traffic_finishes(shop: Shop) -> None:
    scripts.expect(shop.deploy, "1.1")
    shop.finish("1.1")

    assert shop.verdict() == ("1.1", "completed", "not measured")
    shop.start_calls()
    assert not failures(shop.calls())


def test_faulty_update_stops_at_its_first_pods(shop: Shop) -> None:
    old, new = STALLED[shop.replicas]
    stalled = {("1.0", "ready"): old, ("faulty", "running"): new}
    shop.start_calls()

    scripts.expect(shop.deploy, "faulty", scripts.REJECTED)
    assert shop.verdict()[:2] == ("faulty", "rolled_back")
    assert shop.next_versions(2 * TWO_PROBES) == {"1.0"}
    assert shop.census() == stalled
    failed = failures(shop.calls())
    print(f"{len(failed)} calls failed, and the last was {failed[-1]}.")
    assert all(call.version == "faulty" and call.uptime_s < 30 for call in failed)

    for state in stalled:
        pod = next(name for name, each in shop.pods().items() if each == state)
        shop.namespace.run(f"kubectl delete pod {pod}")
        wait(lambda: shop.census() == stalled)
        assert shop.next_versions() == {"1.0"}
        assert shop.census() == stalled

    if old == 1:  # While the only good pod was replaced, the rejected version got the calls.
        failed = failures(shop.calls())
    shop.undo()
    shop.finish("1.0")
    assert failures(shop.calls()) == failed
