"""Install, scale, upgrade and restore the Helm chart."""

import json
import re
import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

import dns.message
import pytest

from tests.kubernetes.cluster import SECRET, Namespace, Release, is_ready, wait
from tests.support.downloads import from_conda

pytestmark = [
    pytest.mark.outside_gate("It needs a Kubernetes cluster. See 'make test-kubernetes'."),
    pytest.mark.timeout(1800),
]
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
DATA = "/var/lib/waypost/data"
LOGIN = "/var/run/secrets/waypost"
HOSTS = ("192.0.2.1", "192.0.2.2")
NO_CHECKS = "extraArgs={--check-allow=127.0.0.0/8}"
"""Keeps the nodes from connecting to ``HOSTS``. Kubernetes refuses loopback endpoints."""

# These programs run in a pod.
REQUEST = """
import sys, urllib.request as http
method, url, token, body = sys.argv[1:]
request = http.Request(url, body.encode() or None, {"X-Consul-Token": token}, method=method)
print(http.urlopen(request, timeout=30).read().decode())
"""
LOOKUP = """
import socket, sys
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.settimeout(30)
udp.sendto(bytes.fromhex(sys.argv[1]), ("waypost-agent", 8600))
print(udp.recv(4096).hex())
"""
HANDSHAKES = """
import socket, ssl, sys
context = ssl.create_default_context(cadata=sys.argv[1])
for host in sys.argv[2:]:
    context.wrap_socket(socket.create_connection((host, 8501)), server_hostname=host).close()
"""


def python(*arguments: str) -> str:
    return shlex.join(["python", "-c", *arguments])


def node_uids(release: Release) -> set[str]:
    return {pod["metadata"]["uid"] for pod in release.pods("node").values()}


def readiness(release: Release) -> list[bool]:
    return list(map(is_ready, release.pods("node").values()))


def restart_nodes(release: Release) -> None:
    before = node_uids(release)
    # Unlike kubectl's own wait, this one has a timeout and reads the current state each time.
    release.namespace.run("kubectl delete pods -l app.kubernetes.io/component=node --wait=false")
    wait(lambda: before.isdisjoint(node_uids(release)))


def wait_for_members(release: Release, count: int) -> None:
    def members() -> list[Any]:
        status = json.loads(release.waypost("cluster status --json", check=False) or "{}")
        return sorted((member["name"], member["votes"]) for member in status.get("members", ()))

    wait(lambda: readiness(release) == [True] * count)
    wait(lambda: members() == [(f"waypost-{n}", True) for n in range(count)])


def test_scaling_keeps_the_pods_and_the_data(release: Release) -> None:
    namespace = release.namespace
    release.upgrade("replicas=3")
    wait_for_members(release, 3)
    wait(lambda: namespace.get("pdb/waypost")["status"]["disruptionsAllowed"] == 1)
    first = node_uids(release)
    release.allow("orders")

    for replicas in (5, 3, 4):
        release.upgrade(f"replicas={replicas}")
        wait_for_members(release, replicas)
        wait(lambda count=replicas: len(namespace.get("pvc")["items"]) == count)
    assert first < node_uids(release), "scaling restarted a pod"

    namespace.run("kubectl scale statefulset/waypost --replicas=0")
    wait(lambda: not release.pods("node"))
    namespace.run("kubectl scale statefulset/waypost --replicas=4")
    wait_for_members(release, 4)
    assert "orders" in release.waypost("list identities")


def test_only_the_first_installation_sets_the_secret(release: Release) -> None:
    namespace = release.namespace
    release.upgrade("maintenance=true")
    namespace.run("""kubectl patch secret/waypost --patch='{"stringData": {"secret": "new"}}'""")
    rotated = namespace.get("secret/waypost")["data"]

    release.upgrade("maintenance=true")
    namespace.run("helm rollback waypost 1")
    namespace.run("helm uninstall waypost")
    release.upgrade("maintenance=true", waits=False)
    assert namespace.get("secret/waypost")["data"] == rotated

    for command in ("kubectl delete secret/waypost", "helm uninstall waypost"):
        namespace.run(command)
        with pytest.raises(AssertionError, match="Restore the Secret"):
            release.upgrade("maintenance=true")


def test_node_without_quorum_is_ready_only_if_most_pods_are_down(release: Release) -> None:
    namespace = release.namespace
    # A file on its volume keeps a pod from starting again.
    hold = "name=hold", f"image={namespace.image}", f"command={{test,!,-e,{DATA}.held}}"
    mount = "volumeMounts[0].name=data", "volumeMounts[0].mountPath=/var/lib/waypost"
    namespace.run(f"kubectl label namespace {namespace.name} pod-security.kubernetes.io/enforce-")
    release.upgrade(",".join(f"initContainers[0].{each}" for each in (*hold, *mount)))
    server = re.sub("@.*#", "@waypost:8300#", release.allow("orders"))
    release.waypost(f"register orders --port=80 --ttl=0 --server={server}")

    release.waypost("cluster remove waypost-2")  # It keeps running, without a quorum.
    wait(lambda: readiness(release) == [True, True, False])

    for pod in ("waypost-1", "waypost-2"):
        namespace.execute(pod, f"touch {DATA}.held")
    restart_nodes(release)

    wait(lambda: readiness(release) == [True, False, False])
    wait(lambda: '"orders"' in release.waypost(f"resolve orders --server={server}", check=False))
    assert namespace.get("pdb/waypost")["status"]["disruptionsAllowed"] == 0
    probe = python(REQUEST, "GET", "http://127.0.0.1:8500/readyz", "", "")
    assert "Error 503" in namespace.execute("waypost-0", f"! {probe} 2>&1")


def test_maintenance_allows_restore_and_recovery(release: Release) -> None:
    def leave_maintenance() -> None:
        # The hook of this upgrade must succeed although no node is running.
        release.upgrade("maintenance=false", waits=False)
        restart_nodes(release)
        wait_for_members(release, 3)

    execute = release.namespace.execute
    release.upgrade("replicas=3")
    release.allow("orders")
    backup = execute("waypost-0", "waypost snapshot save /tmp/snap >&2; base64 /tmp/snap")
    release.allow("later")
    release.upgrade("maintenance=true")
    for ordinal in range(3):
        execute(f"waypost-{ordinal}", f"mv {DATA} {DATA}.old")
    execute("waypost-0", "base64 -d > /tmp/snap", backup.encode())
    release.waypost(f"snapshot restore /tmp/snap --name waypost-0 --data-dir {DATA} {SECRET}")
    leave_maintenance()
    identities = release.waypost("list identities", ordinal=2)
    assert ("orders" in identities, "later" in identities) == (True, False)

    release.upgrade("maintenance=true")
    for ordinal in (0, 1):
        execute(f"waypost-{ordinal}", f"rm -r {DATA}")
    release.waypost(f"cluster recover {DATA} --accept-data-loss", ordinal=2)
    leave_maintenance()
    assert "orders" in release.waypost("list identities")


def test_agents_and_syncs_stay_within_their_grants(
    release: Release, new_namespace: Callable[[], Namespace]
) -> None:
    def rules() -> list[str]:
        return sorted(
            rule["name"] for rule in json.loads(release.waypost("list trust-rules"))["rules"]
        )

    shop, pay = new_namespace(), new_namespace()
    release.upgrade(
        f"{NO_CHECKS},apis={{consul}}"
    )  # Agents would add it, which restarts the nodes.
    log_in(release, shop)
    verify_certificate(release)
    first = node_uids(release)

    release.upgrade(add_ons(shop, pay))
    assert node_uids(release) == first, "agents or syncs restarted a node"
    use_agents(release)
    use_syncs(release, shop, pay)

    release.upgrade(f"{add_ons(shop)},podLabels.team=platform")
    assert node_uids(release).isdisjoint(first)
    wait(lambda: rules() == ["helm-agents", f"helm-sync-{shop.name}", "prod"])
    assert HOSTS[0] in release.waypost(f"resolve {shop.name}/web")
    assert HOSTS[1] not in release.waypost(f"resolve {pay.name}/web", check=False)


def test_agents_and_syncs_follow_a_rotated_secret(
    release: Release, new_namespace: Callable[[], Namespace]
) -> None:
    namespace, shop = release.namespace, new_namespace()

    def logins() -> set[str]:
        pods = release.pods("agent") | release.pods("sync")
        return {namespace.execute(pod, f"cat {LOGIN}/server") for pod in pods}

    release.upgrade(f"{NO_CHECKS},{add_ons(shop)}")
    before = logins()

    release.waypost("cluster rotate")
    secret = namespace.execute("waypost-0", f"cat {DATA}/keys/cluster-secret")
    create = "kubectl create secret generic waypost --from-file=secret=/dev/stdin"
    manifest = namespace.run(f"{create} --dry-run=client --output=json", secret.encode())
    namespace.apply(json.loads(manifest))
    release.upgrade("replicas=4")
    wait(lambda: logins().isdisjoint(before))
    restart_nodes(release)  # A connection with the previous fingerprint blocks the last step.
    wait_for_members(release, 4)
    wait(lambda: release.waypost("cluster rotate --finish >&2 && echo done", check=False))
    restart_nodes(release)

    wait_for_members(release, 4)
    wait_for_agents(release)
    add_endpoint(shop, HOSTS[0])
    wait(lambda: HOSTS[0] in release.waypost(f"resolve {shop.name}/web", check=False))


def test_nodes_share_an_etcd(
    release: Release, new_namespace: Callable[[], Namespace], tmp_path: Path
) -> None:
    shop, pay = new_namespace(), new_namespace()
    endpoint = start_etcd(new_namespace(), tmp_path)
    files = f"{tmp_path}/tls.crt,{tmp_path}/tls.key,ca.crt={tmp_path}/tls.crt"
    release.namespace.run(f"kubectl create secret generic etcd --from-file={files}")

    etcd = f"etcd.endpoints={{{endpoint}}},etcd.tlsSecret=etcd"
    release.upgrade(f"replicas=2,{NO_CHECKS},{etcd},{add_ons(shop, pay)}")

    release.allow("orders")
    wait(lambda: "orders" in release.waypost(f"list identities {SECRET}", ordinal=1))
    use_agents(release)
    use_syncs(release, shop, pay)


def start_etcd(namespace: Namespace, directory: Path) -> str:
    """Run this machine's etcd in a pod, with mutual TLS, and return its URL.

    One certificate in ``directory`` serves as the CA, the server and the client.
    """
    script = (
        "cd /tmp; until [ -e copied ]; do sleep 1; done; exec ./etcd --client-cert-auth "
        "--listen-client-urls=https://0.0.0.0:2379 --advertise-client-urls=https://127.0.0.1:2379 "
        "--cert-file=tls.crt --key-file=tls.key --trusted-ca-file=tls.crt"
    )
    container = {"name": "etcd", "image": namespace.image, "command": ["sh", "-c", script]}
    namespace.start_pod("etcd", {"containers": [container]})
    host = namespace.get("pod/etcd")["status"]["podIP"]
    create = (
        "openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=etcd "
        f"-addext subjectAltName=IP:{host}"
    )
    subprocess.run(create.split(), cwd=directory, capture_output=True, check=True)
    for path in (Path(from_conda("etcd", "etcd")), *directory.glob("tls.*")):
        namespace.execute("etcd", f"cat > /tmp/{path.name}", path.read_bytes())
    namespace.execute("etcd", "chmod +x /tmp/etcd; touch /tmp/copied")
    wait(lambda: "ready to serve client requests" in namespace.run("kubectl logs etcd"))
    return f"https://{host}:2379"


def add_ons(*synced: Namespace) -> str:
    return f"agents.enabled=true,sync.namespaces={{{','.join(each.name for each in synced)}}}"


def add_endpoint(namespace: Namespace, host: str) -> None:
    namespace.apply(
        {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [{"addresses": [host], "conditions": {"ready": True}}],
        }
    )


def log_in(release: Release, shop: Namespace) -> None:
    issuer = json.loads(shop.run("kubectl get --raw /.well-known/openid-configuration"))["issuer"]
    rule = release.waypost(
        f"trust add prod --issuer {issuer} --audience waypost "
        f"--subject 'system:serviceaccount:{shop.name}:{{name}}' --register '{{name}}' "
        f"--issuer-ca-file {ACCOUNT}/ca.crt --issuer-token-file {ACCOUNT}/token"
    )
    jwt = shop.run("kubectl create token default --audience=waypost")
    fingerprint = json.loads(rule)["waypost"].partition("#")[2]
    server = f"--server=jwt:/tmp/jwt@waypost:8300#{fingerprint}"
    script = f"cat > /tmp/jwt; waypost register default --port=80 --ttl=0 {server}"
    release.namespace.execute("waypost-1", script, jwt.encode())
    assert "default@prod" in release.waypost("list identities")


def verify_certificate(release: Release) -> None:
    name = f"waypost.{release.namespace.name}"
    hosts = ("waypost", name, f"{name}.svc", f"{name}.svc.cluster.local")
    release.namespace.execute("waypost-0", python(HANDSHAKES, release.waypost("ca"), *hosts))


def wait_for_agents(release: Release) -> None:
    probe = python(REQUEST, "GET", "http://waypost-agent:8500/readyz", "", "")
    for pod in release.pods("agent"):
        wait(lambda pod=pod: release.namespace.execute(pod, probe, check=False))


def use_agents(release: Release) -> None:
    """Check that each agent serves its machine, and that its token is useless for another."""
    wait_for_agents(release)
    namespace, agents = release.namespace, release.pods("agent")
    execute, token = namespace.execute, release.allow("web").partition("@")[0]
    url, service = f"http://waypost-agent.{namespace.name}:8500/v1", '{"Name": "web", "Port": 80}'
    for name, pod in agents.items():
        machine, host = pod["spec"]["nodeName"], pod["status"]["hostIP"]
        execute(name, python(REQUEST, "PUT", f"{url}/agent/service/register", token, service))
        listed = execute(name, python(REQUEST, "GET", f"{url}/catalog/service/web", token, ""))
        assert (machine, host) in [(each["Node"], each["Address"]) for each in json.loads(listed)]

        server = f"--server=@{LOGIN}/server"
        impostor = f"timeout 60 waypost agent {server} --name=other --http-port=0 --dns-port=0"
        refusal = execute(name, f"! {impostor} 2>&1")
        assert f"'{machine}@helm-agents' lacks permission to run the agent of" in refusal
        assert "denied" in execute(name, f"! waypost resolve web --json {server} 2>&1")

    # A token that is not bound to a pod names no machine.
    audience = f"waypost.{namespace.name}.svc"
    unbound = namespace.run(f"kubectl create token waypost-agent --audience={audience}")
    server = f"--server=jwt:/var/lib/waypost/jwt@$(cut -d@ -f2 {LOGIN}/server)"
    script = f"cat > /var/lib/waypost/jwt; ! waypost status --json {server} 2>&1"
    assert "unauthenticated" in execute(min(agents), script, unbound.encode())


def use_syncs(release: Release, shop: Namespace, pay: Namespace) -> None:
    """Check that equal names stay apart, and that a sync is confined to its namespace."""
    execute, hosts = release.namespace.execute, dict(zip((shop, pay), HOSTS, strict=True))

    def lookup(namespace: Namespace) -> list[str]:
        query = dns.message.make_query(f"web.service.{namespace.name}.ns.consul", "A")
        output = execute("waypost-0", python(LOOKUP, query.to_wire().hex()))
        reply = dns.message.from_wire(bytes.fromhex(output))
        return [str(record) for records in reply.answer for record in records]

    release.waypost(f"allow dns --replace --resolve='*/*' {SECRET}")
    for namespace, host in hosts.items():
        add_endpoint(namespace, host)
    wait(lambda: all(lookup(namespace) == [host] for namespace, host in hosts.items()))

    ((name, pod),) = release.namespace.pods(f"waypost-sync={shop.name}").items()
    for command in (f"register {pay.name}/web --port=80 --ttl=0", f"resolve {pay.name}/web"):
        assert "denied" in execute(name, f"! waypost {command} --json 2>&1")
    account = f"system:serviceaccount:{release.namespace.name}:{pod['spec']['serviceAccountName']}"
    for namespace, action, expected in (
        (shop, "list endpointslices", "yes"),
        (shop, "delete endpointslices", "no"),
        (pay, "list endpointslices", "no"),
        (release.namespace, "get secrets/waypost", "no"),
    ):
        output = namespace.run(f"kubectl auth can-i {action} --as={account}", check=False)
        assert output.startswith(expected), action
