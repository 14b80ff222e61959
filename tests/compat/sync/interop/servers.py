"""Run real registries, and access them through their own APIs instead of the sync code."""

import base64
import json
import os
import shlex
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, Self
from urllib.parse import quote_plus, unquote_plus, urlsplit

import consul
import httpx2
import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoNodeError

from tests.support.clients.program import START_TIMEOUT_S, Program
from tests.support.downloads import from_conda, installed, java_class_path
from tests.support.ports import free_ports
from tests.support.processes import WAYPOST

HERE = Path(__file__).parent
JAVA = ["java", "-Xmx300m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]


class Provider(NamedTuple):
    service: str
    port: int
    is_healthy: bool = True
    version: str = "1"
    host: str = "192.0.2.1"
    """Kubernetes rejects loopback addresses. ``--check-allow`` blocks connections to this one."""


class Server:
    scheme = ""
    options = ""
    keeps_data = True

    def __init__(self, directory: Path, *arguments: str) -> None:
        directory.mkdir(exist_ok=True)
        self.directory, self.arguments = directory, arguments
        self.port, *self.ports = free_ports(4)
        self.http = httpx2.Client(
            base_url=f"http://127.0.0.1:{self.port}", verify=False, timeout=30
        )

    @property
    def url(self) -> str:
        return f"{self.scheme}://127.0.0.1:{self.port}{self.options}"

    def command(self) -> list[str]:
        raise NotImplementedError

    def register(self, provider: Provider) -> None:
        raise NotImplementedError

    def deregister(self, provider: Provider) -> None:
        raise NotImplementedError

    def resolve(self, service: str) -> list[int]:
        """Return the ports that a consumer would call."""
        raise NotImplementedError

    def start(self) -> None:
        self.program = Program(self.directory, [*self.command(), *self.arguments]).__enter__()

        def responds() -> bool:
            with suppress(Exception):
                self.probe()
                return True
            return False

        try:
            self.program.process.expect(responds, "it responds", timeout_s=START_TIMEOUT_S)
        except BaseException:
            self.program.process.kill()
            raise

    def probe(self) -> None:
        self.resolve("none")

    def kill(self) -> None:
        self.program.process.kill()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
        self.http.close()

    def request(self, method: str, path: str, **request: Any) -> Any:
        response = self.http.request(method, path, **request)
        assert response.is_success or response.status_code == 404, response.text
        return response.json() if response.is_success and response.text.startswith("{") else {}


class Waypost(Server):
    scheme = "waypost"

    @property
    def url(self) -> str:
        return f"waypost://127.0.0.1:{self.ports[0]}{self.options}"

    def command(self) -> list[str]:
        ports = f"--port {self.ports[0]} --http-port {self.port} --dns-port 0"
        local_only = ("--check-allow", "127.0.0.0/8")
        return [*WAYPOST, "serve", "--data-dir", "data", *ports.split(), *local_only]

    def register(self, provider: Provider, **fields: object) -> None:
        health = "passing" if provider.is_healthy else "critical"
        body = {"host": provider.host, "port": provider.port, "version": provider.version}
        assert self.request(
            "PUT", self._path(provider), json=body | {"ttl": 0, "health": health} | fields
        )

    def deregister(self, provider: Provider) -> None:
        self.request("DELETE", self._path(provider))

    def instances(self, service: str, **query: str) -> list[Any]:
        return self.request("GET", f"/api/v1/services/{service}", params=query).get("instances", [])

    def resolve(self, service: str) -> list[int]:
        return [each["port"] for each in self.instances(service)]

    def _path(self, provider: Provider) -> str:
        return f"/api/v1/services/{provider.service}/instances/p{provider.port}"


class Consul(Server):
    scheme = "consul"

    def command(self) -> list[str]:
        options = (
            "agent -server -bootstrap -node one -bind 127.0.0.1 -data-dir data -dns-port -1 "
            f"-http-port {self.port} -server-port {self.ports[0]} -serf-lan-port {self.ports[1]} "
            "-serf-wan-port -1 -hcl disable_update_check=true -hcl performance{raft_multiplier=1}"
        )
        return [from_conda("consul", "consul=1.7.3"), *options.split()]

    def probe(self) -> None:
        self.client = consul.Consul(port=self.port)
        self.resolve("none")

    def register(self, provider: Provider) -> None:
        name = f"p{provider.port}"
        self.client.agent.service.register(
            provider.service, name, provider.host, provider.port,
            meta={"version": provider.version}, check={"TTL": "1h", "Status": "passing"},
        )  # fmt: skip
        checks = self.client.agent.check
        (checks.ttl_pass if provider.is_healthy else checks.ttl_fail)(f"service:{name}")

    def deregister(self, provider: Provider) -> None:
        self.client.agent.service.deregister(f"p{provider.port}")

    def resolve(self, service: str) -> list[int]:
        _, rows = self.client.health.service(service, passing=True)
        return [row["Service"]["Port"] for row in rows]


class Eureka(Server):
    scheme = "eureka"
    keeps_data = False
    cache_ms = 500

    def command(self) -> list[str]:
        class_path = java_class_path(HERE / "pom.xml", HERE / "EurekaServer.java")
        options = (
            f"--server.port={self.port} --server.address=127.0.0.1 "
            "--eureka.client.register-with-eureka=false --eureka.client.fetch-registry=false "
            "--eureka.server.response-cache-auto-expiration-in-seconds=5 "
            "--eureka.instance.hostname=localhost "
            f"--eureka.client.service-url.defaultZone=http://localhost:{self.port}/eureka/ "
            f"--eureka.server.response-cache-update-interval-ms={self.cache_ms}"
        )
        return [*JAVA, "-cp", class_path, "undertest.EurekaServer", *options.split()]

    def register(self, provider: Provider) -> None:
        instance = {
            "app": provider.service.upper(),
            "instanceId": f"p{provider.port}",
            "hostName": provider.host,
            "ipAddr": provider.host,
            "vipAddress": provider.service,
            "port": {"$": provider.port, "@enabled": "true"},
            "status": "UP" if provider.is_healthy else "DOWN",
            "dataCenterInfo": {"@class": "com.netflix.appinfo.MyDataCenterInfo", "name": "MyOwn"},
            "leaseInfo": {"durationInSecs": 3600},
            "metadata": {"version": provider.version},
        }
        self.request("POST", f"/eureka/apps/{provider.service}", json={"instance": instance})

    def deregister(self, provider: Provider) -> None:
        self.request("DELETE", f"/eureka/apps/{provider.service.upper()}/p{provider.port}")

    def resolve(self, service: str) -> list[int]:
        found = self.request(
            "GET", f"/eureka/vips/{service}", headers={"Accept": "application/json"}
        )
        apps = found["applications"]["application"]
        return [i["port"]["$"] for app in apps for i in app["instance"] if i["status"] == "UP"]


class Nacos(Server):
    """No package registry has Nacos, so ``$NACOS DIRECTORY PORT`` must start one."""

    scheme = "nacos"
    keeps_data = False

    def command(self) -> list[str]:
        if "NACOS" not in os.environ:
            pytest.skip("needs a command in $NACOS that starts a Nacos")
        return [*shlex.split(os.environ["NACOS"]), str(self.directory), str(self.port)]

    def probe(self) -> None:
        self.deregister(Provider("none", 1))

    def register(self, provider: Provider) -> None:
        meta = dict.fromkeys(
            ("preserved.heart.beat.timeout", "preserved.ip.delete.timeout"), "999000"
        )
        meta["version"] = provider.version
        self._change("POST", provider, healthy=provider.is_healthy, metadata=json.dumps(meta))

    def deregister(self, provider: Provider) -> None:
        self._change("DELETE", provider)

    def resolve(self, service: str) -> list[int]:
        found = self.request(
            "GET", "/nacos/v3/client/ns/instance/list", params={"serviceName": service}
        )
        return [host["port"] for host in found["data"] if host["healthy"]]

    def _change(self, method: str, provider: Provider, **more: object) -> None:
        where = {"serviceName": provider.service, "ip": provider.host, "port": provider.port}
        assert (
            self.request(method, "/nacos/v3/client/ns/instance", params=where | more)["code"] == 0
        )


class NacosApi(Nacos):
    """Waypost's Nacos API, which lets the backend be tested without a Nacos server."""

    def command(self) -> list[str]:
        ports = f"--port 0 --dns-port 0 --http-port {self.port}"
        return [*WAYPOST, "serve", "--with", "nacos", *ports.split()]


class Etcd(Server):
    scheme = "etcd"

    def command(self) -> list[str]:
        url, peer = (f"http://127.0.0.1:{port}" for port in (self.port, self.ports[0]))
        urls = f"--listen-client-urls {url} --advertise-client-urls {url} --listen-peer-urls {peer}"
        return [installed("etcd", "etcd-server"), *urls.split()]

    def folder(self, service: str) -> str:
        return service

    def value(self, provider: Provider) -> str:
        meta = {"version": provider.version}
        return json.dumps({"Op": 0, "Addr": f"{provider.host}:{provider.port}", "Metadata": meta})

    def address(self, value: str) -> str:
        return json.loads(value)["Addr"]

    def register(self, provider: Provider) -> None:
        if provider.is_healthy:
            key = f"{self.folder(provider.service)}/{provider.port}"
            self.keys("put", key=key, value=self.value(provider))
        else:
            self.deregister(provider)

    def deregister(self, provider: Provider) -> None:
        self.keys("deleterange", key=f"{self.folder(provider.service)}/{provider.port}")

    def resolve(self, service: str) -> list[int]:
        folder = self.folder(service)
        pairs = self.keys("range", key=f"{folder}/", range_end=f"{folder}0").get("kvs", [])
        values = [base64.b64decode(each["value"]).decode() for each in pairs]
        return [int(self.address(value).split(":")[1]) for value in values]

    def keys(self, operation: str, **texts: str) -> Any:
        body = {name: base64.b64encode(text.encode()).decode() for name, text in texts.items()}
        return self.request("POST", f"/v3/kv/{operation}", json=body)


class GoZero(Etcd):
    options = "?layout=go-zero"

    def value(self, provider: Provider) -> str:
        return f"{provider.host}:{provider.port}"

    def address(self, value: str) -> str:
        return value


class Dynamo(Etcd):
    options = "?layout=dynamo"

    def folder(self, service: str) -> str:
        return f"v1/instances/{service.replace('.', '/')}"

    def value(self, provider: Provider) -> str:
        transport = {"tcp": f"{provider.host}:{provider.port}/{provider.port:x}/generate"}
        return json.dumps(
            {"type": "Endpoint", "instance_id": provider.port, "transport": transport}
        )

    def address(self, value: str) -> str:
        return json.loads(value)["transport"]["tcp"].split("/")[0]


class Zookeeper(Server):
    scheme = "zookeeper"

    def command(self) -> list[str]:
        jar = "/usr/share/java/zookeeper.jar"
        assert Path(jar).exists(), "ZooKeeper is not installed: apt-get install zookeeper"
        main = "org.apache.zookeeper.server.ZooKeeperServerMain"
        return [
            *JAVA,
            "-Dzookeeper.admin.enableServer=false",
            "-cp",
            jar,
            main,
            f"{self.port}",
            "d",
        ]

    def probe(self) -> None:
        self.client = KazooClient(f"127.0.0.1:{self.port}")
        self.client.start(2)

    def kill(self) -> None:
        self.client.stop()
        self.client.close()
        super().kill()

    def node(self, provider: Provider) -> tuple[str, bytes]:
        payload = {"metadata": {"version": provider.version}}
        fields = {"address": provider.host, "port": provider.port, "payload": payload}
        return f"/services/{provider.service}/p{provider.port}", json.dumps(fields).encode()

    def register(self, provider: Provider) -> None:
        path, data = self.node(provider)
        if not provider.is_healthy:
            self.deregister(provider)
        elif self.client.exists(path):
            self.client.set(path, data)
        else:
            self.client.create(path, data, makepath=True)

    def deregister(self, provider: Provider) -> None:
        with suppress(NoNodeError):
            self.client.delete(self.node(provider)[0])

    def children(self, path: str) -> list[str]:
        return self.client.get_children(path) if self.client.exists(path) else []

    def resolve(self, service: str) -> list[int]:
        ports = []
        for name in self.children(f"/services/{service}"):
            with suppress(NoNodeError):
                ports.append(json.loads(self.client.get(f"/services/{service}/{name}")[0])["port"])
        return ports


class Spring(Zookeeper):
    options = "?layout=spring"


class Dubbo(Zookeeper):
    options = "?layout=dubbo"

    def node(self, provider: Provider) -> tuple[str, bytes]:
        name = provider.service
        url = f"dubbo://{provider.host}:{provider.port}/{name}?interface={name}&side=provider"
        return f"/dubbo/{name}/providers/{quote_plus(url)}", b""

    def resolve(self, service: str) -> list[int]:
        urls = self.children(f"/dubbo/{service}/providers")
        return [urlsplit(unquote_plus(url)).port or 0 for url in urls]


class Kubernetes(Server):
    scheme = "kubernetes"
    PACKAGE = "kubernetes-server=1.34.3"

    def __enter__(self) -> Self:
        self.binary, here = from_conda("kube-apiserver", self.PACKAGE), self.directory
        (here / "token").write_text("of-the-test")
        (here / "tokens.csv").write_text("of-the-test,admin,1,system:masters")
        subprocess.run(["openssl", "genrsa", "-out", here / "key"], check=True)
        self.options = f"/default?token-file={here}/token&ca={here}/apiserver.crt&flat=true"
        self.http.base_url = f"https://127.0.0.1:{self.port}"
        self.http.headers["Authorization"] = "Bearer of-the-test"
        self.etcd = Etcd(here / "etcd").__enter__()
        return super().__enter__()

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.etcd.__exit__()

    def command(self) -> list[str]:
        options = (
            f"--etcd-servers=http://127.0.0.1:{self.etcd.port} --secure-port={self.port} "
            "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --cert-dir=. "
            "--endpoint-reconciler-type=none --token-auth-file=tokens.csv "
            "--service-account-key-file=key --service-account-signing-key-file=key "
            f"--service-account-issuer=https://127.0.0.1:{self.port} "
            "--service-cluster-ip-range=10.96.0.0/24,fd00:96::/112"
        )
        return [self.binary, *options.split()]

    def probe(self) -> None:
        self.request("GET", "/readyz")
        assert self.request("GET", "/api/v1/namespaces/default")

    def controller(self) -> Program:
        """Return a controller manager that derives slices from Services and pods."""
        cluster = {"server": str(self.http.base_url), "insecure-skip-tls-verify": True}
        config = {
            "current-context": "test",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": "of-the-test"}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        (self.directory / "kubeconfig").write_text(json.dumps(config))
        binary = from_conda("kube-controller-manager", self.PACKAGE)
        options = "--kubeconfig=../kubeconfig --controllers=endpointslice --leader-elect=false"
        return Program(self.directory / "controller", [binary, *options.split(), "--secure-port=0"])

    def register(self, provider: Provider, namespace: str = "default") -> None:
        body = {
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": f"p{provider.port}",
                "labels": {"kubernetes.io/service-name": provider.service},
            },
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": provider.port}],
            "endpoints": [
                {"addresses": [provider.host], "conditions": {"ready": provider.is_healthy}}
            ],
        }
        path = f"{self.slices(namespace)}/p{provider.port}?fieldManager=test"
        self.request(
            "PATCH", path, json=body, headers={"Content-Type": "application/apply-patch+yaml"}
        )

    def deregister(self, provider: Provider) -> None:
        self.request("DELETE", f"{self.slices()}/p{provider.port}")

    def slices(self, namespace: str = "default") -> str:
        return f"/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"

    def resolve(self, service: str, namespace: str = "default") -> list[int]:
        query = {"labelSelector": f"kubernetes.io/service-name={service}"}
        slices = self.request("GET", self.slices(namespace), params=query)["items"]
        return [s["ports"][0]["port"] for s in slices if s["endpoints"][0]["conditions"]["ready"]]


def sync_of(one: Server, other: Server, *options: str) -> Program:
    directory = one.directory.with_name(f"sync-{one.port}-{other.port}")
    return Program(directory, [*WAYPOST, "sync", "--from", one.url, "--to", other.url, *options])


def run_sync(one: Server, other: Server, *options: str) -> subprocess.CompletedProcess[str]:
    command = [*WAYPOST, "sync", *options, "--from", one.url, "--to", other.url]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
