"""Install, scale and upgrade the Helm chart. ``test_chart`` runs this in a network namespace."""

import base64
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import httpx2
from tests.system.processes.namespaces import Network
from tests.system.real_clients.containers.kubelet import API, GATEWAY, MACHINE, NAMESPACE, Kubelet
from tests.system.real_clients.sync.servers import WAYPOST, Etcd, Kubernetes, Provider

CHART = Path(__file__).parents[4] / "deploy/helm"
CONTROLLERS = "statefulset,daemonset,job,serviceaccount,garbagecollector,pvc-protection,disruption"


class ApiServer(Kubernetes):
    def command(self) -> list[str]:
        options = f"--bind-address=0.0.0.0 --advertise-address={GATEWAY} --authorization-mode=RBAC"
        return [*super().command(), *options.split()]


class TlsEtcd(Etcd):
    """Also listens with mutual TLS. One certificate serves as the CA, the server and the client."""

    def command(self) -> list[str]:
        create = (
            "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=etcd "
            f"-addext subjectAltName=IP:{GATEWAY}"
        )
        subprocess.run(create.split(), cwd=self.directory, capture_output=True, check=True)
        self.endpoint = f"https://{GATEWAY}:{self.ports[1]}"
        options = (
            f"--listen-client-urls=http://127.0.0.1:{self.port},{self.endpoint} --client-cert-auth "
            "--cert-file=tls.crt --key-file=tls.key --trusted-ca-file=tls.crt"
        )
        return [*super().command(), *options.split()]


class Release:
    def __init__(self, name: str, api: Kubernetes, kubelet: Kubelet) -> None:
        self.name, self.api, self.kubelet = name, api, kubelet

    def wait(self, is_done: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not is_done():
            assert time.monotonic() < deadline, "timed out"
            self.kubelet.reconcile()
            time.sleep(0.3)

    def helm(self, *arguments: str) -> None:
        print("helm", *arguments, flush=True)
        options = [f"--kubeconfig={self.api.directory}/kubeconfig", f"--namespace={NAMESPACE}"]
        helm = subprocess.Popen(["helm", *arguments, *options], stdout=subprocess.DEVNULL)
        try:
            self.wait(lambda: helm.poll() is not None)
        finally:
            helm.kill()
        assert helm.wait() == 0

    def upgrade(self, values: str) -> None:
        options = ["--install", "--wait", "--reuse-values", f"--set=image.repository=w,{values}"]
        self.helm("upgrade", self.name, str(CHART), *options)

    def address(self, ordinal: int = 0) -> str:
        return self.kubelet.pods()[f"{self.name}-{ordinal}"]["status"]["podIP"]

    def waypost(self, command: str, ordinal: int = 0) -> str:
        """Run a command as an admin, and return its output."""
        data = self.api.request("GET", f"{API}/secrets/{self.name}")["data"]
        (secret := self.api.directory / "secret").write_bytes(base64.b64decode(data["secret"]))
        options = [f"--server={self.address(ordinal)}:8300", f"--secret-file={secret}"]
        run = [*WAYPOST, *command.split(), *options]
        return subprocess.run(run, stdout=subprocess.PIPE, text=True, check=False).stdout

    def wait_for_members(self, count: int) -> None:
        def members() -> list[Any]:
            status = json.loads(self.waypost("cluster status --json") or '{"members": []}')
            return sorted((member["name"], member["votes"]) for member in status["members"])

        self.wait(lambda: members() == [(f"{self.name}-{n}", True) for n in range(count)])


def scale(release: Release) -> None:
    release.upgrade("replicas=3")
    release.wait_for_members(3)
    budget = f"/apis/policy/v1/namespaces/{NAMESPACE}/poddisruptionbudgets/waypost"
    release.wait(lambda: release.api.request("GET", budget)["status"]["disruptionsAllowed"] == 1)
    address = release.address()
    release.waypost("allow orders")
    for replicas in (5, 3, 4):
        release.upgrade(f"replicas={replicas}")
        release.wait_for_members(replicas)
        claims = f"{API}/persistentvolumeclaims"
        release.wait(
            lambda n=replicas, at=claims: len(release.api.request("GET", at)["items"]) == n
        )
    assert release.address() == address, "scaling restarted a pod"


def add_sync_and_agents(release: Release) -> None:
    token = release.waypost("allow agents --agent *")
    secret = {"metadata": {"name": "agents"}, "stringData": {"token": token}}
    release.api.request("POST", f"{API}/secrets", json=secret)
    release.api.register(Provider("web", 8080))
    address = release.address()
    release.upgrade("sync.namespaces={default},agents.enabled=true,agents.tokenSecret=agents")
    assert release.address() != address
    assert "orders" in release.waypost("allow --list")
    release.wait(lambda: "192.0.2.1" in release.waypost("resolve web"))
    pods = release.kubelet.pods().values()
    (agent,) = [pod["status"]["podIP"] for pod in pods if "agent" in pod["metadata"]["name"]]
    release.wait(lambda: httpx2.get(f"http://{agent}:8500/readyz").is_success)
    headers = {"X-Consul-Token": release.waypost("allow web").partition("=")[2].partition("@")[0]}
    response = httpx2.get(f"http://{agent}:8500/v1/catalog/nodes", headers=headers)
    assert MACHINE in response.text, response.text


def use_etcd(release: Release, etcd: TlsEtcd) -> None:
    files = {name: (etcd.directory / name).read_text() for name in ("tls.crt", "tls.key")}
    secret = {"metadata": {"name": "etcd"}, "stringData": files | {"ca.crt": files["tls.crt"]}}
    release.api.request("POST", f"{API}/secrets", json=secret)
    release.upgrade(f"replicas=2,etcd.endpoints={{{etcd.endpoint}}},etcd.tlsSecret=etcd")
    release.waypost("allow orders")
    release.wait(lambda: "orders" in release.waypost("allow --list", ordinal=1))


def main(directory: Path, storage: str) -> None:
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network([f"pod{n}" for n in range(24)])))
        api = stack.enter_context(ApiServer(directory / "api"))
        stack.enter_context(api.controller(CONTROLLERS))
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": NAMESPACE, "labels": labels}}
        api.request("POST", "/api/v1/namespaces", json=namespace)
        kubelet = stack.enter_context(closing(Kubelet(api, network, directory)))
        release = Release("waypost", api, kubelet)
        if storage == "etcd":
            use_etcd(release, stack.enter_context(TlsEtcd(directory / "etcd")))
        else:
            scale(release)
            add_sync_and_agents(release)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
