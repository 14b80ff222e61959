"""Gateways that run with the files of docs/how-to/gateways.md, in front of the service "orders"."""

import contextlib
import http.client
import itertools
import json
import re
import threading
import time
from collections import Counter
from collections.abc import Generator, Mapping
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from tests.support.clients.consul.programs import TRAEFIK
from tests.support.clients.program import SHUTDOWN_POLL_S
from tests.support.clients.xds.programs import envoy_program
from tests.support.clients.xds.secured_cluster import HOSTS, NAME, SecuredCluster
from tests.support.downloads import from_conda, installed
from tests.support.paths import ROOT
from tests.support.ports import free_port, free_ports
from tests.support.processes import WAYPOST, Process
from tests.support.waiting import poll_until

PAGE = (ROOT / "docs/how-to/gateways.md").read_text()
USERS = 4
"""The number of simultaneous requests under load."""


def file_of(title: str, replacements: Mapping[str, object]) -> str:
    """Return a file of the guide, with other addresses."""
    text: str = re.findall(rf'title="{title}"\n(.*?)^```', PAGE, re.MULTILINE | re.DOTALL)[0]
    for old, new in replacements.items():
        assert old in text, old
        text = text.replace(old, str(new))
    return text


def nginx_config(config: str) -> str:
    """Return a whole configuration around the contents of an ``http`` block."""
    modules = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    paths = " ".join(f"{module}_temp_path temp;" for module in modules)
    return (
        f"daemon off; master_process off; pid nginx.pid; events {{}}\nhttp {{ {paths} {config} }}"
    )


class Upstream(ThreadingHTTPServer):
    """An instance that responds with its version."""

    def __init__(self, host: str, port: int, version: str) -> None:
        self.delay_s, self.fails_every = 0.0, 0
        upstream, numbers = self, itertools.count(1)

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def do_GET(self) -> None:
                if self.path in ("/hang", "/reset"):
                    self.rfile.read(self.path == "/hang")
                    self.close_connection = True
                    return
                if self.path == "/upgrade":
                    self.wfile.write(
                        b"HTTP/1.1 101 OK\r\nConnection: upgrade\r\nUpgrade: x\r\n\r\n"
                    )
                    self.close_connection = True
                    return
                time.sleep(upstream.delay_s)
                has_failed = upstream.fails_every and next(numbers) % upstream.fails_every == 0
                self.close_connection |= self.path == "/broken"
                self.send_response(500 if has_failed else 200)
                self.send_header("content-length", str(len(version) + (self.path == "/broken")))
                self.end_headers()
                self.wfile.write(version.encode())

            def log_message(self, format: str, *args: object) -> None:
                pass

        super().__init__((host, port), Handler)
        threading.Thread(target=self.serve_forever, args=(SHUTDOWN_POLL_S,), daemon=True).start()

    def stop(self) -> None:
        self.shutdown()
        self.server_close()


class Setup:
    """A secured cluster, the instances of "orders", and one gateway. The cluster stops them all."""

    def __init__(self, cluster: SecuredCluster) -> None:
        self.cluster, self.directory = cluster, cluster.directory
        self.port, self.upstream_port = free_ports(2)
        self.edge = cluster.allow("edge", "--resolve", "orders")
        (self.directory / "edge.token").touch(0o600)
        (self.directory / "edge.token").write_text(self.edge)
        (self.directory / "waypost-ca.pem").write_text(cluster.ca.read_text())
        self._hosts = (f"127.0.1.{number}" for number in itertools.count(1))
        self.gateway: Process

    def add(self, instance_id: str, version: str, name: str = "orders") -> Upstream:
        """Start and register an instance."""
        host = next(self._hosts)
        upstream = Upstream(host, self.upstream_port, version)
        self.cluster.callback(upstream.stop)
        where = "--host", host, "--port", str(self.upstream_port), "--version", version
        self.cluster.run("register", name, "--id", instance_id, *where, "--ttl", "0")
        return upstream

    def start_envoy(self) -> None:
        """Start Envoy with one name for all nodes."""
        replacements = {
            "port_value: 8080": f"port_value: {self.port}",
            "port_value: 8503": f"port_value: {self.cluster.xds_tls_port}",
            "registry.example.com": NAME,
            "TOKEN": self.edge.partition("@")[0],
        }
        config = file_of("envoy.yml", replacements)
        (self.directory / "envoy.yml").write_text(config)
        self.start(
            envoy_program(), "-c", "envoy.yml", "--concurrency", "1", "--disable-hot-restart"
        )

    def start_traefik(self, *, uses_agent: bool = False) -> None:
        """Start Traefik with one name for all nodes, or with an agent."""
        endpoint = f"https://{NAME}:{self.cluster.https_port}"
        if uses_agent:
            endpoint = f"http://{self.cluster.agent['http']}"
        config = file_of(
            "traefik.yml",
            {
                "8080": self.port,
                "https://registry.example.com:8501": endpoint,
                "TOKEN": self.edge.partition("@")[0],
            },
        )
        if uses_agent:
            config = re.sub(r"    (headers|tls):\n.*\n", "", config)
        (self.directory / "traefik.yml").write_text(config)
        (self.directory / "routes.yml").write_text(file_of("routes.yml", {}))
        self.start(from_conda("traefik", TRAEFIK), "--configfile", "traefik.yml")

    def start_nginx(self) -> None:
        """Start nginx without TLS, which test_https.py covers, and the guide's proxy."""
        port = free_port()
        self._start_command("waypost proxy", PAGE.replace(":9000", f":{port}"))
        replacements = {
            "443 ssl": f"127.0.0.1:{self.port}",
            "listen 80": f"listen 127.0.0.1:{free_port()}",
            "ssl_certificate": "# ssl_certificate",
            ":9000": f":{port}",
        }
        config = file_of("orders.conf", replacements)
        self._start_nginx(f"access_log off; {config}")

    def start_direct_nginx(self, *instances: Upstream) -> None:
        """Start an nginx that connects to the instances, and writes the guide's log."""
        log = file_of("log.conf", {"/var/log/nginx/waypost.log": "access.log"})
        servers = "".join(
            f"server {each.server_address[0]}:{each.server_port} max_fails=0;" for each in instances
        )
        self._start_nginx(
            f"{log} upstream orders {{ {servers} }} server {{ listen 127.0.0.1:{self.port};"
            "location / { set $waypost_service orders; proxy_pass http://orders; } }"
        )

    def _start_nginx(self, config: str) -> None:
        (self.directory / "nginx.conf").write_text(nginx_config(config))
        nginx = installed("nginx", "nginx-light")
        self.start(nginx, "-e", "stderr", "-p", self.directory, "-c", "nginx.conf")

    def start(self, *command: str | Path) -> None:
        """Start a gateway for which ``NAME`` has the addresses of all nodes."""
        hosts = "".join(f"{host} {NAME}\n" for host in HOSTS.values())
        (self.directory / "hosts").write_text(hosts)
        prefix = "unshare", "-m", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "-"
        self.gateway = self.cluster.enter_context(Process([*prefix, *command], cwd=self.directory))
        self.gateway.expect(lambda: self.get() in ("1", "2"), "it forwards a request")

    def start_report(self) -> Process:
        """Start the guide's pipeline."""
        return self._start_command("tail", PAGE)

    def _start_command(self, start: str, page: str) -> Process:
        (line,) = re.findall(rf"^{start} .*", page, re.MULTILINE)
        command = ["sh", "-c", line.replace("waypost", " ".join(WAYPOST))]
        process = Process(command, cwd=self.directory, env=self.cluster.cli.env, own_group=True)
        return self.cluster.enter_context(process)

    def get(self, path: str = "/", timeout_s: float = 30, **headers: str) -> str:
        """Return the version that has responded, or else the status or the error."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=timeout_s)
        try:
            connection.request("GET", path, headers=headers)
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else str(response.status)
        except (OSError, http.client.HTTPException) as error:
            return type(error).__name__
        finally:
            connection.close()

    def sample(self, count: int) -> Counter[str]:
        """Return the results of some requests."""
        return Counter(self.get() for _ in range(count))

    def wait_for_only(self, version: str, timeout_s: float = 30) -> None:
        """Wait until one version gets all requests."""
        poll_until(
            lambda: set(self.sample(30)) == {version},
            lambda: f"only {version} responds: {self.sample(30)} {self.gateway}",
            timeout_s=timeout_s,
        )

    @contextlib.contextmanager
    def load(self) -> Generator[None]:
        """Send requests during the block."""
        has_ended = threading.Event()

        def send() -> None:
            while not has_ended.wait(0.005):
                self.get()

        with ThreadPoolExecutor(USERS) as pool:
            users = [pool.submit(send) for _ in range(USERS)]
            try:
                yield
            finally:
                has_ended.set()
        for user in users:
            user.result()

    def rollout(self) -> dict[str, str]:
        """Return the status of the rollout."""
        result = self.cluster.cli.run("rollout", "status", "orders", server=self.cluster.admin)
        status: dict[str, str] = json.loads(result.out)
        return status
