"""Third-party DNS clients and proxies, and the backends that the proxies forward to."""

import http.client
import re
import subprocess
import threading
from collections import Counter
from collections.abc import Coroutine
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from tests.interop.lifecycle import INSTANCE_IDS, SERVICE
from tests.support.clients.program import SHUTDOWN_POLL_S, Program
from tests.support.downloads import conda_environment, installed
from tests.support.ports import free_ports
from waypost._base.net.event_loop import new_event_loop
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.app import ServerThread
from waypost._server.config import ServerConfig
from waypost._server.registry.auth.principals import using_principal
from waypost.model import Health, Instance

HOSTS = {instance_id: f"127.0.0.{at}" for at, instance_id in enumerate(INSTANCE_IDS, 2)}
"""The address of each instance of the lifecycle scenario."""


class Registry:
    """A context manager that runs an in-memory registry with the DNS API."""

    def __init__(self, settings: DnsSettings | None = None, *, dns_port: int = 0) -> None:
        self._thread = ServerThread(
            ServerConfig(
                native_port=0, http_port=None, dns_port=dns_port, dns=settings or DnsSettings()
            ),
            loop_factory=new_event_loop,
        )

    def __enter__(self) -> Self:
        self._thread.start()
        self.dns = self._thread.server.addresses["dns"]
        self.port = self.dns.rpartition(":")[2]
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._thread.stop()

    def register(
        self, instance_id: str, host: str, port: int = 80, service: str = SERVICE, **fields: Any
    ) -> None:
        instance = Instance(service, instance_id, host, port, **fields)
        self._run(self._thread.server.registry.register(instance, ttl_ms=0))

    def set_health(self, instance_id: str, health: Health) -> None:
        self._run(self._thread.server.registry.set_health(SERVICE, instance_id, health))

    def deregister(self, instance_id: str) -> None:
        self._run(self._thread.server.registry.deregister(SERVICE, instance_id))

    def _run(self, operation: Coroutine[Any, Any, object]) -> None:
        with using_principal(None):  # Other threads and processes lack the test's context.
            self._thread.submit(operation).result()


class Backends:
    """A context manager that runs HTTP servers, which respond with their own address."""

    def __init__(self, *addresses: tuple[str, int]) -> None:
        """By default, run one server on each of ``HOSTS``, all on the same ``port``."""
        if not addresses:
            (port,) = free_ports(1)
            addresses = tuple((host, port) for host in HOSTS.values())
        self._addresses = addresses
        self.port = addresses[0][1]

    def __enter__(self) -> Self:
        self._servers = [
            ThreadingHTTPServer(address, _AddressHandler) for address in self._addresses
        ]
        self._threads = [
            threading.Thread(target=each.serve_forever, args=(SHUTDOWN_POLL_S,))
            for each in self._servers
        ]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        for server, thread in zip(self._servers, self._threads, strict=True):
            server.shutdown()
            thread.join()
            server.server_close()


class _AddressHandler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        host, port = self.server.server_address[:2]
        body = f"{host} {port}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Proxy(Program):
    """A third-party proxy that finds its backends through DNS."""

    def __init__(self, directory: Path, command: list[str], port: int) -> None:
        super().__init__(directory, command)
        self._port = port

    def seen(self) -> set[str]:
        """Send a few requests, and return the hosts of the backends that served them."""
        return {host for host, _ in self.calls(16)}

    def calls(self, count: int) -> Counter[tuple[str, int]]:
        """Count the requests that each backend serves. The result is empty if one fails."""
        found = Counter(self._get() for _ in range(count))
        if None in found:
            return Counter()
        addresses = {each: each.split() for each in found if each is not None}
        return Counter({(host, int(port)): found[each] for each, (host, port) in addresses.items()})

    def _get(self) -> str | None:
        connection = http.client.HTTPConnection("127.0.0.1", self._port, timeout=20)
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            return response.read().decode() if response.status == 200 else None
        finally:
            connection.close()

    def is_ready(self) -> bool:
        """Return True once the proxy accepts requests."""
        try:
            self._get()
        except OSError:
            return False
        return True


def nginx(directory: Path, backend_port: int, *resolvers: str) -> Proxy:
    """Start an nginx that reads address records."""
    location = f"set $name {SERVICE}.service.waypost; proxy_pass http://$name:{backend_port};"
    return _nginx(installed("nginx", "nginx-light"), directory, resolvers, location)


def nginx_with_srv(directory: Path, *resolvers: str) -> Proxy:
    """Start an nginx that reads SRV records, which the nginx of Debian 12 cannot do."""
    program = str(conda_environment("nginx=1.31.1") / "bin/nginx")
    upstream = (
        f"upstream srv {{ zone srv 256k; server service.waypost service={SERVICE} resolve; }}"
    )
    return _nginx(program, directory, resolvers, "proxy_pass http://srv;", upstream)


def _nginx(
    program: str, directory: Path, resolvers: tuple[str, ...], location: str, upstream: str = ""
) -> Proxy:
    directory.mkdir()
    (port,) = free_ports(1)
    config = directory / "nginx.conf"
    config.write_text(
        f"""daemon off; master_process off; user root; pid {directory}/pid; error_log stderr;
        events {{}}
        http {{
            access_log off; client_body_temp_path {directory}; proxy_temp_path {directory};
            fastcgi_temp_path {directory}; uwsgi_temp_path {directory}; scgi_temp_path {directory};
            resolver {" ".join(resolvers)} valid=1s ipv6=off;
            {upstream}
            server {{
                listen 127.0.0.1:{port};
                location / {{ {location} }}
            }}
        }}"""
    )
    return Proxy(directory, [program, "-p", str(directory), "-c", str(config)], port)


def haproxy(directory: Path, *resolvers: str) -> Proxy:
    directory.mkdir()
    (port,) = free_ports(1)
    config = directory / "haproxy.cfg"
    servers = "\n".join(f"    nameserver n{at} {each}" for at, each in enumerate(resolvers))
    config.write_text(
        f"""
defaults
    mode http
    timeout connect 1s
    timeout client 5s
    timeout server 5s
resolvers waypost
{servers}
    accepted_payload_size 8192
    timeout resolve 200ms
    timeout retry 200ms
    hold valid 200ms
    hold nx 200ms
    hold obsolete 200ms
listen web
    bind 127.0.0.1:{port}
    http-reuse never
    server-template web 8 _{SERVICE}._tcp.service.consul resolvers waypost init-addr none
"""
    )
    return Proxy(directory, [installed("haproxy", "haproxy"), "-f", str(config), "-db"], port)


def dig(port: str, *words: str, at: str = "127.0.0.1") -> list[str]:
    """Return the answer records that dig prints."""
    return _lookup(installed("dig", "bind9-dnsutils"), port, at, *words)


def kdig(port: str, *words: str, at: str = "127.0.0.1") -> list[str]:
    """Return the answer records that kdig prints."""
    return _lookup(installed("kdig", "knot-dnsutils"), port, at, *words)


def code(port: str, *words: str) -> str:
    """Return the response code that dig prints."""
    command = [installed("dig", "bind9-dnsutils"), "@127.0.0.1", "-p", port, "+tries=1", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=30, check=True)
    found = re.search(r"status: (\w+)", done.stdout)
    assert found is not None, done.stdout
    return found[1]


def _lookup(command: str, port: str, at: str, *words: str) -> list[str]:
    done = subprocess.run(
        [command, f"@{at}", "-p", port, "+short", *words],
        capture_output=True,
        text=True,
        timeout=30,
        check=True,
    )
    return [line for line in done.stdout.splitlines() if line]
