"""Install, scale and upgrade the Helm chart. ``test_chart`` runs this in a network namespace."""

import json
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import dns.message
import dns.query
import httpx2

from tests.interop.containers.kubelet import (
    API,
    GATEWAY,
    MACHINES,
    MERGE,
    NAMESPACE,
    Kubelet,
)
from tests.interop.sync.servers import Etcd, Kubernetes, Provider
from tests.support.namespaces import Network
from tests.support.paths import ROOT
from tests.support.processes import WAYPOST
from tests.support.waiting import poll_until

CHART = ROOT / "deploy/helm"
CONTROLLERS = (
    "statefulset,daemonset,deployment,replicaset,job,serviceaccount,garbagecollector,"
    "pvc-protection,disruption"
)
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
DATA = "/var/lib/waypost/data"
SECRET = "--secret-file /etc/waypost/secret"
TIMEOUT_S = 300
"""Helm's own timeout. On a busy machine, a rolling restart can take two minutes."""
LOGIN = "/var/run/secrets/waypost"
ADD_ONS = "agents.enabled=true,sync.namespaces={default,shop}"


class ApiServer(Kubernetes):
    def command(self) -> list[str]:
        options = f"--bind-address=0.0.0.0 --advertise-address={GATEWAY} --authorization-mode=RBAC"
        issuer = "--service-account-issuer=https://"
        command = [w.replace(f"{issuer}127.0.0.1", issuer + GATEWAY) for w in super().command()]
        return [*command, *options.split()]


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
        """Run the pods until a condition is true."""

        def reconcile() -> object:
            self.kubelet.reconcile()
            return is_done()

        poll_until(reconcile, self.kubelet.describe, timeout_s=TIMEOUT_S)

    def helm(self, *arguments: str) -> None:
        print("helm", *arguments, flush=True)
        options = [f"--kubeconfig={self.api.directory}/kubeconfig", f"--namespace={NAMESPACE}"]
        helm = subprocess.Popen(["helm", *arguments, *options], stdout=subprocess.DEVNULL)
        try:
            self.wait(lambda: helm.poll() is not None)
        finally:
            helm.kill()
        assert helm.wait() == 0

    def upgrade(self, values: str, *, waits: bool = True) -> None:
        options = ["--install", "--reuse-values", f"--set=image.repository=w,{values}"]
        self.helm("upgrade", self.name, str(CHART), *options, *["--wait"] * waits)

    def scale_without_helm(self, replicas: int) -> None:
        path = f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/{self.name}/scale"
        self.api.request("PATCH", path, json={"spec": {"replicas": replicas}}, headers=MERGE)
        self.wait(lambda: len(self.kubelet.pods("node")) == replicas)

    def restart(self) -> None:
        """Delete the pods of all nodes together, and wait until they are gone.

        Their number is no guide to the number of successors, because it can lack a pod that the
        StatefulSet is replacing.
        """

        def uids() -> set[str]:
            return {pod["metadata"]["uid"] for pod in self.kubelet.pods("node").values()}

        old = uids()
        self.api.request("DELETE", f"{API}/pods?labelSelector=app.kubernetes.io/component=node")
        self.wait(lambda: old.isdisjoint(uids()))

    def ready(self) -> set[str]:
        return {
            pod["metadata"]["uid"]
            for pod in self.kubelet.pods("node").values()
            for condition in pod["status"].get("conditions") or ()
            if (condition["type"], condition["status"]) == ("Ready", "True")
        }

    def address(self, ordinal: int = 0) -> str:
        return self.kubelet.pods()[f"{self.name}-{ordinal}"]["status"]["podIP"]

    def waypost(self, command: str, ordinal: int = 0) -> str:
        """Run a command as an admin, and return its output."""
        return self.kubelet.execute(f"{self.name}-{ordinal}", f"waypost {command}").decode()

    def rules(self) -> list[str]:
        rules = json.loads(self.waypost(f"trust list {SECRET}"))["rules"]
        return sorted(rule["name"] for rule in rules)

    def wait_for_members(self, count: int) -> None:
        def members() -> list[Any]:
            status = json.loads(self.waypost("cluster status --json") or '{"members": []}')
            return sorted((member["name"], member["votes"]) for member in status["members"])

        self.wait(lambda: len(self.ready()) == count)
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


def stop_and_start(release: Release) -> None:
    release.upgrade("replicas=3")
    release.waypost("allow orders")
    release.scale_without_helm(0)
    release.scale_without_helm(3)
    release.wait_for_members(3)
    assert "orders" in release.waypost("allow --list"), "scaling to zero deleted the data"


def restore_and_recover(release: Release) -> None:
    def leave_maintenance() -> None:
        # The hook of this upgrade must succeed although no node is running.
        release.upgrade("maintenance=false", waits=False)
        release.restart()
        release.wait_for_members(3)

    execute = release.kubelet.execute
    backup = execute("waypost-0", "waypost snapshot save /tmp/snap >&2; cat /tmp/snap")
    release.waypost("allow later")
    release.upgrade("maintenance=true")
    for ordinal in range(3):
        execute(f"waypost-{ordinal}", f"mv {DATA} {DATA}.old")
    execute("waypost-0", "cat > /tmp/snap", backup)
    release.waypost(f"snapshot restore /tmp/snap --name waypost-0 --data-dir {DATA} {SECRET}")
    leave_maintenance()
    identities = release.waypost("allow --list", ordinal=2)
    assert ("orders" in identities, "later" in identities) == (True, False)

    release.upgrade("maintenance=true")
    for ordinal in (0, 1):
        execute(f"waypost-{ordinal}", f"rm -r {DATA}")
    release.waypost(f"cluster recover {DATA} --accept-data-loss", ordinal=2)
    leave_maintenance()
    assert "orders" in release.waypost("allow --list")


def log_in(release: Release) -> None:
    api = release.api
    rule = release.waypost(
        f"trust add prod --issuer https://{GATEWAY}:{api.port} --audience waypost "
        "--subject 'system:serviceaccount:default:{name}' --register '{name}' "
        f"--issuer-ca-file {ACCOUNT}/ca.crt --issuer-token-file {ACCOUNT}/token"
    )
    path = "/api/v1/namespaces/default/serviceaccounts/default/token"
    response = api.request("POST", path, json={"spec": {"audiences": ["waypost"]}})
    (file := api.directory / "jwt").write_text(response["status"]["token"])
    fingerprint = json.loads(rule)["waypost"].partition("#")[2]
    server = f"--server=jwt:{file}@{release.address(1)}:8300#{fingerprint}"
    subprocess.run([*WAYPOST, "register", "default", "--port=80", "--ttl=0", server], check=True)


def verify_certificate(release: Release) -> None:
    context = ssl.create_default_context(cadata=release.waypost("ca"))
    for domain in ("", f".{NAMESPACE}", f".{NAMESPACE}.svc", f".{NAMESPACE}.svc.cluster.local"):
        with socket.create_connection((release.address(), 8501)) as connection:
            context.wrap_socket(connection, server_hostname=release.name + domain).close()


def add_sync_and_agents(release: Release) -> None:
    address = release.address()
    release.upgrade(ADD_ONS)
    assert release.address() == address, "agents or syncs restarted a node"
    use_agents(release)
    use_syncs(release)

    release.upgrade("sync.namespaces={shop},podLabels.team=platform")
    assert release.address() != address
    assert "orders" in release.waypost("allow --list")
    release.wait(lambda: release.rules() == ["helm-agents", "helm-sync-shop", "prod"])
    assert "192.0.2.1" not in release.waypost("resolve default/web")
    assert "192.0.2.2" in release.waypost("resolve shop/web")


def wait_for_agents(release: Release) -> None:
    for pod in release.kubelet.pods("agent").values():
        url = f"http://{pod['status']['podIP']}:8500/readyz"
        release.wait(lambda url=url: httpx2.get(url).is_success)


def use_agents(release: Release) -> None:
    """Check that each agent serves its machine, and that its token is useless for the other."""
    wait_for_agents(release)
    token = release.waypost(f"allow web {SECRET}").partition("=")[2].partition("@")[0]
    headers = {"X-Consul-Token": token, "Host": f"waypost-agent.{NAMESPACE}:8500"}
    agents = release.kubelet.pods("agent")
    assert len(agents) == len(MACHINES)
    for name, pod in agents.items():
        machine, url = pod["spec"]["nodeName"], f"http://{pod['status']['podIP']}:8500/v1"
        service = {"Name": "web", "Port": 80}
        httpx2.put(
            f"{url}/agent/service/register", json=service, headers=headers
        ).raise_for_status()
        found = httpx2.get(f"{url}/catalog/service/web", headers=headers).json()
        assert (machine, MACHINES[machine]) in [(each["Node"], each["Address"]) for each in found]

        (other,) = MACHINES.keys() - {machine}
        server = f"--server=@{LOGIN}/server"
        impostor = f"timeout 60 waypost agent {server} --name={other} --http-port=0 --dns-port=0"
        refusal = release.kubelet.execute(name, f"{impostor} 2>&1").decode()
        assert f"'{machine}@helm-agents' lacks permission to run the agent of" in refusal, refusal
        assert b"denied" in release.kubelet.execute(
            name, f"waypost resolve web --json {server} 2>&1"
        )

    # A token that is not bound to a pod names no machine.
    request = {"spec": {"audiences": [f"waypost.{NAMESPACE}.svc"]}}
    unbound = release.api.request(
        "POST", f"{API}/serviceaccounts/waypost-agent/token", json=request
    )
    server = f"--server=jwt:/var/lib/waypost/jwt@$(cut -d@ -f2 {LOGIN}/server)"
    script = f"cat > /var/lib/waypost/jwt; waypost status --json {server} 2>&1"
    output = release.kubelet.execute(min(agents), script, unbound["status"]["token"].encode())
    assert b"unauthenticated" in output, output


def use_syncs(release: Release) -> None:
    """Check that equal names stay apart, and that a sync is confined to its namespace."""
    api, hosts = release.api, {"default": "192.0.2.1", "shop": "192.0.2.2"}
    agent = next(iter(release.kubelet.pods("agent").values()))["status"]["podIP"]

    def lookup(namespace: str) -> list[str]:
        query = dns.message.make_query(f"web.{namespace}.service.consul", "A")
        reply = dns.query.tcp(query, agent, timeout=30, port=8600)
        return [str(record) for records in reply.answer for record in records]

    for namespace, host in hosts.items():
        api.register(Provider("web", 8080, host=host), namespace)
    release.wait(lambda: all(lookup(namespace) == [host] for namespace, host in hosts.items()))

    (sync,) = [name for name in release.kubelet.pods("sync") if "-shop-" in name]
    for command in ("register default/web --port=80 --ttl=0", "resolve default/web"):
        assert b"denied" in release.kubelet.execute(sync, f"waypost {command} --json 2>&1")
    token = release.kubelet.execute(sync, f"cat {ACCOUNT}/token").decode()
    for method, path, status in (
        ("GET", api.slices("shop"), 200),
        ("DELETE", api.slices("shop"), 403),
        ("GET", api.slices("default"), 403),
        ("GET", f"{API}/secrets/waypost", 403),
    ):
        response = api.http.request(method, path, headers={"Authorization": f"Bearer {token}"})
        assert response.status_code == status, (method, path)


def rotate_secret(release: Release) -> None:
    def logins() -> object:
        return release.api.request("GET", f"{API}/configmaps/waypost-logins")["data"]

    before = logins()
    release.waypost("cluster rotate")
    secret = release.kubelet.execute("waypost-0", f"cat {DATA}/keys/cluster-secret").decode()
    change = {"stringData": {"secret": secret}}
    release.api.request("PATCH", f"{API}/secrets/waypost", json=change, headers=MERGE)
    release.upgrade("replicas=4")
    release.wait(lambda: logins() != before)
    for name in release.kubelet.pods("agent") | release.kubelet.pods("sync"):
        release.kubelet.refresh_volumes(name)
    release.waypost("cluster rotate --finish")
    release.restart()
    release.wait_for_members(4)
    wait_for_agents(release)
    release.api.register(Provider("late", 8081), "shop")
    release.wait(lambda: "192.0.2.1" in release.waypost("resolve shop/late"))


def use_etcd(release: Release, etcd: TlsEtcd) -> None:
    files = {name: (etcd.directory / name).read_text() for name in ("tls.crt", "tls.key")}
    secret = {"metadata": {"name": "etcd"}, "stringData": files | {"ca.crt": files["tls.crt"]}}
    release.api.request("POST", f"{API}/secrets", json=secret)
    release.upgrade(f"replicas=2,etcd.endpoints={{{etcd.endpoint}}},etcd.tlsSecret=etcd,{ADD_ONS}")
    release.waypost(f"allow orders {SECRET}")
    release.wait(lambda: "orders" in release.waypost(f"allow --list {SECRET}", ordinal=1))
    use_agents(release)
    use_syncs(release)


def main(directory: Path, scenario: str) -> None:
    with ExitStack() as stack:
        network = stack.enter_context(closing(Network([f"pod{n}" for n in range(50)])))
        api = stack.enter_context(ApiServer(directory / "api"))
        stack.enter_context(api.controller(CONTROLLERS))
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        namespace = {"metadata": {"name": NAMESPACE, "labels": labels}}
        api.request("POST", "/api/v1/namespaces", json=namespace)
        api.request("POST", "/api/v1/namespaces", json={"metadata": {"name": "shop"}})
        kubelet = stack.enter_context(closing(Kubelet(api, network, directory)))
        release = Release("waypost", api, kubelet)
        if scenario == "etcd":
            use_etcd(release, stack.enter_context(TlsEtcd(directory / "etcd")))
        elif scenario == "outages":
            stop_and_start(release)
            restore_and_recover(release)
        else:
            scale(release)
            log_in(release)
            verify_certificate(release)
            add_sync_and_agents(release)
            rotate_secret(release)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
