"""Secured Waypost, etcd and Consul servers, and the HTTPS requests that load them.

All servers sync every write to the same disk. Waypost and Consul require a token with each request.
etcd has no users, which favors it.
"""

import contextlib
import json
import os
import ssl
import string
import subprocess
import tempfile
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import load, tls
from benchmarks.clusters import NAMES, wait_for
from benchmarks.etcd import base64_of
from waypost._base.net.free_ports import free_ports
from waypost._base.protocol.access.connection_string import parse_connection_string

CONNECTIONS = 100
INSTANCE = '{"host":"127.0.0.1","port":%d,"ttl":600,"tags":["a","b"],"meta":{"v":"1"}}'
_CONSUL_REGISTER = """'PUT', '/v1/agent/service/register', headers, string.format(
    '{"Name":"c%d","ID":"c%d","Address":"127.0.0.1","Port":%d}', k % 100, k, port)"""
_WAYPOST_LOADS = {
    "register": f"""'PUT', '/api/v1/services/s' .. k % 100 .. '/instances/i' .. k, headers,
        string.format('{INSTANCE}', port)""",
    "renew": "'POST', '/api/v1/services/orders/instances/i' .. n % 10 .. '/renew', headers, ''",
    "resolve": "'GET', '/api/v1/services/orders', headers",
    "consul": _CONSUL_REGISTER,
}
UNVERIFIED = ssl.create_default_context()
UNVERIFIED.check_hostname, UNVERIFIED.verify_mode = False, ssl.CERT_NONE


class Endpoint(NamedTuple):
    """The HTTPS address of a server, and the token for it."""

    url: str
    token: str = ""

    def request(self, method: str, path: str, body: str | None = None) -> Any:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        data = None if body is None else body.encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        with urllib.request.urlopen(request, timeout=10, context=UNVERIFIED) as response:
            return json.loads(response.read() or b"null")

    def is_ready(self) -> bool:
        """Request Waypost's ``/readyz``, whose response is plain text for anonymous clients."""
        url = f"{self.url}/readyz"
        with urllib.request.urlopen(url, timeout=10, context=UNVERIFIED) as response:
            return bool(response.read())

    def rates(self, requests: Sequence[str], seconds: int) -> list[float]:
        """Send each kind of request for ``seconds``, and return the requests per second of each.

        Args:
            requests: Lua arguments of ``wrk.format``. They can use the request number ``n``, the
                instance number ``k`` and a ``port`` that differs from the instance's previous port,
                so that each registration is a change.
            seconds: The duration of each load.

        Raises:
            RuntimeError: A request failed.
        """
        headers = f"Authorization = 'Bearer {self.token}'" if self.token else ""
        loads = ", ".join(f"function(n, k, port) return wrk.format({r}) end" for r in requests)
        settings = f"local headers = {{{headers}}}\nlocal seconds, loads = {seconds}, {{{loads}}}\n"
        with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
            script.write(settings + Path(__file__).with_name("loads.lua").read_text())
            script.flush()
            duration_s = 60 + seconds * len(requests)  # The script stops earlier.
            command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{duration_s}s", "--timeout=30s"]
            output = subprocess.check_output([*command, "-s", script.name, self.url], text=True)
        if "Non-2xx" in output or "Socket errors" in output:
            raise RuntimeError(f"Requests to {self.url} failed: {output}")
        return [int(count) / seconds for count in output.splitlines()[-1].split()]


class Server(NamedTuple):
    """The leader of a running cluster, and the request of each load that it supports."""

    endpoint: Endpoint
    loads: dict[str, str]
    options: Sequence[str] = ()
    """For etcd, the options with which a Waypost node stores its log there."""
    native: str = ""
    connection_string: str = ""
    """For Waypost, a token and the addresses of the members."""
    pids: Sequence[int] = ()
    """The ids of the first processes. For Waypost, the leader comes first."""
    nodes: Sequence[Node] = ()
    """For Waypost, the members and then the learners."""


class Node:
    """A Waypost node that can be killed and started again."""

    def __init__(self, processes: Processes, name: str) -> None:
        self.name = name
        self._processes = processes
        port, https = free_ports(2)
        self.native, self.url = f"127.0.0.1:{port}", f"https://127.0.0.1:{https}"
        self.options = [f"--name={name}", f"--port={port}", f"--https-port={https}"]
        self.process: subprocess.Popen[bytes]

    def start(self, python: str) -> None:
        self.process = self._processes.start(python, "-m", "waypost", "serve", *self.options)

    def wait_until_ready(self) -> None:
        _eventually(Endpoint(self.url).is_ready, f"node {self.name}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()


class Processes(contextlib.ExitStack):
    """Server processes that share a temporary directory and are killed on exit."""

    def __init__(self) -> None:
        super().__init__()
        disk = os.environ.get("WAYPOST_BENCH_DIR") or None
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory(dir=disk)))
        self._log = self.enter_context((self.directory / "log").open("ab"))
        self.push(self._show_log)

    def start(self, *command: str) -> subprocess.Popen[bytes]:
        process = subprocess.Popen(command, stdout=self._log, stderr=self._log, cwd=self.directory)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def certificate(self, alt_names: str = "IP:127.0.0.1") -> tuple[str, str]:
        """Create a self-signed certificate, and return its path and the path of its key."""
        certificate, key = str(self.directory / "certificate"), str(self.directory / "key")
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        names = f"-subj /CN=bench -addext subjectAltName={alt_names}"
        files = ("-keyout", key, "-out", certificate)
        subprocess.run([*command.split(), *names.split(), *files], check=True, capture_output=True)
        return certificate, key

    def _show_log(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            print(Path(self._log.name).read_text(errors="replace")[-3000:])


def _eventually(attempt: Callable[[], Any], what: str) -> Any:
    """Repeat an attempt until it returns a true value, and return that value."""
    results: list[Any] = [None]

    def succeeds() -> bool:
        with contextlib.suppress(OSError):
            results[0] = attempt()
        return bool(results[0])

    wait_for(succeeds, what)
    return results[0]


@contextlib.contextmanager
def waypost(
    python: str,
    members: int,
    *options: str,
    learners: int = 0,
    limits: Sequence[str] = tls.HIGH_LIMITS,
    grants: Sequence[str] = (),
    instances: int = 10,
) -> Iterator[Server]:
    """Run a registry that enforces authentication.

    With ``--etcd``, the nodes have no disks, and ``learners`` are further members. ``limits`` are
    options of the nodes, and ``grants`` are further options of the token's ``waypost allow``.
    The service "orders" gets ``instances`` instances, whose addresses the nodes test.
    """
    has_disk = "--etcd" not in options
    with Processes() as processes:
        nodes = [Node(processes, name) for name in string.ascii_lowercase[: members + learners]]
        first, cluster = nodes[0], ",".join(f"{n.name}={n.native}" for n in nodes[:members])
        (processes.directory / "secret").touch(0o600)
        (processes.directory / "secret").write_text(os.urandom(32).hex())
        secret = ("--secret-file", str(processes.directory / "secret"))
        if not has_disk:
            # A baseline without this command creates the registry itself.
            init = python, "-m", "waypost", "cluster", "init", *options
            subprocess.run(init, capture_output=True, check=False)
        for node in nodes:
            node.options += (*secret, *limits, "--http-port=0", "--dns-port=0")
            node.options += options
            if has_disk:
                node.options += ("--data-dir", node.name)
                if node not in nodes[:members]:
                    node.options += ("--learner", "--join", first.native)
                elif members > 1:
                    node.options += ("--cluster", cluster)
        for group in (nodes[:members], nodes[members:]):
            for node in group:
                node.start(python)
            for node in group:
                node.wait_until_ready()

        def run(*arguments: str) -> str:
            command = [python, "-m", "waypost", *arguments, *secret, "--server", first.native]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            if done.returncode:
                raise RuntimeError(f"'waypost {arguments[0]}' failed: {done.stderr}")
            return done.stdout.strip()

        run("secure", "--enforce", *(() if has_disk else ("--anyway",)))  # etcd has no users.
        connection_string = run("allow", "load", "--register=*", "--resolve=*", *grants)
        token = parse_connection_string(connection_string).token
        status = Endpoint(first.url, token).request("GET", "/api/v1/status")
        leader = next((node for node in nodes if node.name == status["leader"]), first)
        endpoint = Endpoint(leader.url, token)
        for number in range(instances):
            endpoint.request("PUT", f"/api/v1/services/orders/instances/i{number}", INSTANCE % 80)
        _require_rejection(endpoint.url, "/api/v1/services/orders/instances/i0", INSTANCE % 80)
        pids = [node.process.pid for node in sorted(nodes, key=lambda node: node is not leader)]
        yield Server(endpoint, _WAYPOST_LOADS, (), leader.native, connection_string, pids, nodes)


def _require_rejection(url: str, path: str, body: str) -> None:
    try:
        Endpoint(url).request("PUT", path, body)
    except urllib.error.HTTPError as error:
        if error.code in (401, 403):
            return
        raise
    raise RuntimeError(f"{url} accepted a write without a token, so it is not secured.")


def native_rate(server: Server, seconds: int) -> float:
    """Return the registrations per second over the native protocol, with TLS and a token."""
    shape = load.Shape(CONNECTIONS, 1, 1)
    loaded = load.registrations(server.native, shape, seconds, token=server.endpoint.token)
    server.endpoint.request("GET", "/api/v1/services/bench-0")  # Fails if writes were rejected.
    return loaded.per_second


@contextlib.contextmanager
def etcd(program: str, members: int) -> Iterator[Server]:
    """Run an etcd cluster that uses TLS for clients and between members."""
    urls = [f"https://127.0.0.1:{port}" for port in free_ports(2 * members)]
    clients, peers = urls[:members], dict(zip(NAMES, urls[members:], strict=False))
    with Processes() as processes:
        certificate, key = processes.certificate()
        pids = [
            processes.start(
                *(program, f"--name={name}", f"--data-dir={name}", "--log-level=error"),
                *(f"--cert-file={certificate}", f"--key-file={key}", "--peer-auto-tls"),
                *(f"--listen-client-urls={client}", f"--advertise-client-urls={client}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                f"--initial-cluster={','.join(map('='.join, peers.items()))}",
            ).pid
            for client, (name, peer) in zip(clients, peers.items(), strict=True)
        ]

        def find_leader() -> Endpoint | None:
            for endpoint in map(Endpoint, clients):
                status = endpoint.request("POST", "/v3/maintenance/status", "{}")
                if status.get("leader") == status["header"]["member_id"]:
                    return endpoint
            return None

        def put(key: str) -> str:
            value = base64_of((INSTANCE % 80).encode())
            return json.dumps({"key": base64_of(key.encode()), "value": value})

        leader: Endpoint = _eventually(find_leader, "an etcd leader")
        for number in range(10):
            leader.request("POST", "/v3/kv/put", put(f"/svc/orders/i{number}"))
        lease = leader.request("POST", "/v3/lease/grant", '{"TTL":600}')["ID"]
        prefix = {"key": base64_of(b"/svc/orders/"), "range_end": base64_of(b"/svc/orders0")}
        posts = {
            "register": ("kv/put", put("/svc/s/i1")),
            "renew": ("lease/keepalive", json.dumps({"ID": lease})),
            "resolve": ("kv/range", json.dumps({**prefix, "serializable": True})),
        }
        loads = {
            name: f"'POST', '/v3/{path}', headers, '{body}'" for name, (path, body) in posts.items()
        }
        options = "--etcd", ",".join(clients), "--etcd-ca", certificate
        yield Server(leader, loads, options, pids=pids)


@contextlib.contextmanager
def consul(program: str) -> Iterator[Server]:
    """Run one Consul server with TLS and ACLs."""
    token = os.urandom(16).hex()
    ports = dict(zip(("https", "serf_lan", "server"), free_ports(3), strict=True))
    with Processes() as processes:
        certificate, key = processes.certificate()
        config = {
            "ports": ports | dict.fromkeys(("http", "dns", "serf_wan", "grpc", "grpc_tls"), -1),
            "tls": {"https": {"cert_file": certificate, "key_file": key}},
            "acl": {"enabled": True, "default_policy": "deny"}
            | {"tokens": {"initial_management": token, "agent": token}},
            "performance": {"raft_multiplier": 1},
            # On a busy machine, 100 handshakes can exceed the default timeout of 5 s.
            "limits": {
                "http_max_conns_per_client": 4 * CONNECTIONS,
                "https_handshake_timeout": "1m",
            },
            "disable_update_check": True,
        }
        (processes.directory / "consul.json").write_text(json.dumps(config))
        processes.start(
            *(program, "agent", "-server", "-bootstrap-expect=1", "-data-dir=data", "-node=a"),
            *("-bind=127.0.0.1", "-log-level=error", "-config-file=consul.json"),
        )
        endpoint = Endpoint(f"https://127.0.0.1:{ports['https']}", token)
        _eventually(lambda: endpoint.request("PUT", "/v1/kv/up", "1"), "Consul")
        for number in range(10):
            service = {"Name": "orders", "ID": f"i{number}", "Address": "127.0.0.1", "Port": 80}
            service |= {"Tags": ["a", "b"], "Meta": {"v": "1"}}
            endpoint.request("PUT", "/v1/agent/service/register", json.dumps(service))
        _require_rejection(endpoint.url, "/v1/kv/up", "1")
        resolve = "'GET', '/v1/health/service/orders?stale', headers"
        yield Server(endpoint, {"resolve": resolve, "consul": _CONSUL_REGISTER})
