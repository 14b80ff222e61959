"""The programs of a deployment. All of them use Waypost with its default timeouts.

Only the applications are models: a provider responds to every request after a short delay, and a
consumer makes about one call per second to each service.
"""

import asyncio
import json
import math
import re
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Any, Final

import dns.asyncquery
import dns.exception
import dns.message
import dns.rcode
import httpx2
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from jwt.algorithms import OKPAlgorithm

import waypost
from tests.support.access import without_principal
from tests.support.extensions import enabled_apis
from tests.support.jwts import sign
from tests.support.waiting import wait_until
from tests.virtual import etcd
from tests.virtual.world import Process, current_world, inside
from waypost._base.protocol.access.connection_string import parse_connection_string
from waypost._base.protocol.calls.call_settings import PolicyName
from waypost._base.protocol.native.provider_wire import Drained
from waypost._base.protocol.routing.readiness import ReadyRequest
from waypost._base.protocol.routing.rules import RoutingRule
from waypost._client.lifecycle.settings import CONFIRM_S, LINGER_S
from waypost._client.readiness import follow_readiness
from waypost._client.registry import core_of
from waypost._server.app import Server
from waypost._server.cluster.node_config import NodeConfig
from waypost._server.config import NATIVE_PORT, ServerConfig
from waypost._server.etcd_client.settings import EtcdSettings
from waypost.integrations.httpx2 import AsyncTransport

LOGIN_S: Final = 30
"""The lifetime of a JWT and of its token. It is short, so that every scenario renews them."""
CHECK_INTERVAL_S: Final = 10
"""The interval of the HTTP checks, which is the default of Spring Cloud Consul."""
_TIMEOUT_S: Final = 5.0
"""The timeout of the applications' requests, which is the default of httpx and of glibc's DNS."""
_PICKS: Final = 300
"""The picks that measure a share. They are evenly spaced, so the error is at most 0.01."""
_AGENT_URL: Final = "http://127.0.0.1:8500/v1"
_AGENT_DNS: Final = {"where": "127.0.0.1", "port": 8600}


class Program:
    """A program on a machine, which keeps its address and its files across restarts."""

    process: Process

    def __init__(self, name: str, machine: str = "") -> None:
        self.world, self.name, self.machine = current_world(), name, machine or name
        self.ip = self.world.network.machine(self.machine).ip
        self._has_started = False

    def __repr__(self) -> str:
        return self.name

    @property
    def is_ready(self) -> bool:
        return self._has_started and self.process.is_alive

    def launch(self) -> None:
        """Start a new process without waiting for it."""
        self._has_started = False
        self.process = self.world.spawn(self.name, self.machine, self._main)

    async def start(self) -> None:
        self.launch()
        await wait_until(lambda: self.is_ready, lambda: self.world.errors)

    async def _main(self, stop: asyncio.Event) -> None:
        async with self._running():
            self._has_started = True
            await stop.wait()

    def _running(self) -> Any:
        """Return an async context manager that starts and stops the program."""
        raise NotImplementedError


class Node(Program):
    """The equivalent of ``waypost serve``."""

    config: NodeConfig
    server: Server

    def __init__(self, name: str, apis: tuple[str, ...] = ()) -> None:
        """Describe a node that serves ``apis``, or those of the test's marker."""
        super().__init__(name)
        self._apis = apis or enabled_apis()
        self.options: dict[str, Any] = {}
        """Further fields of the ``ServerConfig``."""

    @property
    def address(self) -> str:
        return f"{self.ip}:{NATIVE_PORT}"

    def failures(self) -> list[str]:
        """Return the node's current problems, except for warnings."""
        with inside(self.process):
            return [each.message for each in self.server.node.problems.current() if each.is_failure]

    def instances(self, service: str) -> set[str]:
        """Return the addresses of the instances that are passing and not suspect."""
        return {
            f"{each.instance.host}:{each.instance.port}"
            for each in self.server.node.catalog.records(service)
            if each.health == "passing" and not each.suspect
        }

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        self.server = server = Server(
            ServerConfig(
                node=self.config, host=self.ip, dns_port=8600, apis=self._apis, **self.options
            ),
            on_fatal=lambda error: self.world.note(f"fails with {error!r}", is_error=True),
        )
        with without_principal():
            await server.start()
        try:
            yield
        finally:
            await server.stop()


class Etcd(Program):
    """A model of etcd, which requires a login."""

    def __init__(self) -> None:
        super().__init__("etcd")
        self.store = etcd.Store()
        endpoint = f"https://{self.ip}:{etcd.PORT}"
        self.settings = EtcdSettings(endpoints=(endpoint,), user="waypost", password="password")

    def _running(self) -> Any:
        return etcd.Server(self.store).running()


class Agent(Program):
    """The equivalent of ``waypost agent``.

    It imports the agent late, because the tests of the core use this module without ``_compat/``.
    """

    def __init__(self, machine: str, registry: str, data_dir: Path, default_token: Path) -> None:
        from waypost._compat.agent import app as agent_app

        super().__init__(f"agent@{machine}", machine)
        data_dir.mkdir()
        self._config = agent_app.AgentConfig(
            registry=parse_connection_string(registry),
            name=machine,
            data_dir=data_dir,
            default_token_file=default_token,
        )

    async def _main(self, stop: asyncio.Event) -> None:
        from waypost._compat.agent import app as agent_app

        agent = agent_app.Agent(self._config)
        try:
            await agent.start()
            self._has_started = True
            await agent.run_until(stop)
        finally:
            await agent.stop()


class Issuer(Program):
    """Keeps a valid JWT in the file of each subject, as the kubelet does."""

    URL: Final = "https://issuer.invalid"
    AUDIENCE: Final = "waypost"

    def __init__(self, directory: Path) -> None:
        super().__init__("issuer")
        self._key = Ed25519PrivateKey.from_private_bytes(self.world.main.rng.randbytes(32))
        self._files: dict[str, Path] = {}
        self.keys_file = directory / "jwks.json"
        public = OKPAlgorithm.to_jwk(self._key.public_key(), as_dict=True)
        self.keys_file.write_text(json.dumps({"keys": [public]}))

    def file_of(self, subject: str) -> Path:
        if subject not in self._files:
            self._files[subject] = self.keys_file.with_name(f"{subject}.jwt")
            self._issue(subject)
        return self._files[subject]

    def _issue(self, subject: str) -> None:
        expiry = int(time.time()) + LOGIN_S
        claims = {"iss": self.URL, "aud": self.AUDIENCE, "sub": subject, "exp": expiry}
        self._files[subject].write_text(sign(claims, self._key, "EdDSA"))

    async def _main(self, stop: asyncio.Event) -> None:
        self._has_started = True
        while not stop.is_set():
            for subject in self._files:
                self._issue(subject)
            await asyncio.sleep(LOGIN_S / 6)


class Chat(Program):
    """A webhook that keeps the text of each message. It writes its URL to ``url_file``."""

    def __init__(self, url_file: Path) -> None:
        super().__init__("chat")
        self.url_file = url_file
        self.status = 200
        self.texts: list[str] = []
        url_file.write_text(f"http://{self.ip}/hook\n")

    async def _respond(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        (length,) = re.findall(rb"content-length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
        body = json.loads(await reader.readexactly(int(length)))
        if self.status == 200:
            self.texts.append(body["text"])
        writer.write(b"HTTP/1.1 %d Status\r\ncontent-length: 0\r\n\r\n" % self.status)
        writer.close()

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        async with await asyncio.start_server(self._respond, self.ip, 80):
            yield


class Provider(Program):
    """An HTTP server for one instance. Its response names the provider. Subclasses register.

    Attributes:
        error_rate: The fraction of the calls that get status 500.
        latency_s: The mean time for a response.
        hangs: Whether calls get no response. Health checks and renewals still succeed.
        is_lost: Whether its machine has died for good, so that it never deregisters.
        added_s: When the deployment first found the provider ready.
        stopping_s: When the deployment began to remove the provider.
        removed_s: When the removed provider had exited.
    """

    def __init__(self, name: str, machine: str, service: str, version: str, port: int) -> None:
        super().__init__(name, machine)
        self.service, self.version, self.port = service, version, port
        self.address = f"{self.ip}:{port}"
        self.error_rate, self.latency_s = 0.0, 0.005
        self.hangs = self.is_lost = False
        self.added_s = self.stopping_s = self.removed_s = math.inf

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[None]:
        await asyncio.start_server(self._serve, "0.0.0.0", self.port)
        async with self._registered():
            yield

    def _registered(self) -> Any:
        """Return an async context manager in which the instance is registered."""
        return nullcontext()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        rng, body = self.process.rng, self.name.encode()
        with closing(writer), suppress(OSError, EOFError):
            while request := await reader.readuntil(b"\r\n\r\n"):
                await asyncio.sleep(rng.expovariate(1 / self.latency_s))
                is_call = b" /health " not in request
                if is_call and self.hangs:
                    continue
                fails = is_call and rng.random() < self.error_rate
                head = b"HTTP/1.1 %d \r\ncontent-length: %d\r\n\r\n"
                writer.write(head % (500 if fails else 200, len(body)) + body)


class PythonProvider(Provider):
    """Registers with the Python client, and becomes ready and stops as the server hooks do."""

    registry: Callable[[], str]
    """Returns the current connection string."""
    on_drained: Callable[[PythonProvider, Drained], None]

    @property
    def is_ready(self) -> bool:
        return super().is_ready and self.registration.state == "registered"

    @property
    def passes_probe(self) -> bool:
        """Whether the readiness port would return 200."""
        return super().is_ready and self._polling.done() and self._polling.result()

    async def _poll_until_ready(self, registry: waypost.Registry) -> bool:
        await wait_until(lambda: self.is_ready, timeout_s=math.inf)
        request = ReadyRequest(self.service, self.version, self.registration.instance.id)
        async for _ in follow_readiness(core_of(registry), request):
            pass
        self.world.note("is ready")
        return True

    @asynccontextmanager
    async def _registered(self) -> AsyncIterator[None]:
        async with waypost.connect(self.registry(), cache_dir=None) as registry:
            self.registration = await registry.register(
                self.service, host=self.ip, port=self.port, version=self.version
            )
            self._polling = asyncio.create_task(self._poll_until_ready(registry))
            yield
            self._polling.cancel()
            with suppress(waypost.WaypostError):
                self.on_drained(self, await self.registration.drain(CONFIRM_S))
            await asyncio.sleep(LINGER_S)


class ConsulProvider(Provider):
    """Registers once with its machine's agent, which checks it over HTTP."""

    @asynccontextmanager
    async def _registered(self) -> AsyncIterator[None]:
        url = f"http://127.0.0.1:{self.port}/health"
        check = {"HTTP": url, "Interval": f"{CHECK_INTERVAL_S}s", "Status": "passing"}
        service = {"ID": self.name, "Name": self.service, "Port": self.port, "Check": check}
        await self._put("register", service | {"Meta": {"version": self.version}})
        yield
        await self._put(f"deregister/{self.name}")
        await asyncio.sleep(2)  # The Consul API has no drain, so such programs wait for a while.

    async def _put(self, path: str, body: object = None) -> None:
        async with _http_client() as client:
            while True:
                with suppress(httpx2.TransportError):
                    response = await client.put(f"{_AGENT_URL}/agent/service/{path}", json=body)
                    self.world.note(f"{path}: {response.status_code} {response.text}")
                    if response.status_code in (200, 404):
                        return
                await asyncio.sleep(1)


@dataclass
class Call:
    """One call by name, including its lookup and its retries."""

    consumer: Consumer
    service: str
    method: str
    began_s: float
    ended_s: float = math.inf
    host: str = ""
    """The host of the URL, which is an address or the service's name."""
    provider: str = ""
    """The name of the provider that responded."""
    error: str = ""
    found_none: bool = False
    """Whether the call failed before it had an address."""

    @property
    def is_misdirected(self) -> bool:
        """Whether a program of another service responded."""
        return bool(self.provider) and self.provider.rpartition("-")[0] != self.service

    def __str__(self) -> str:
        outcome = f"failed with {self.error}" if self.error else f"reached {self.provider}"
        return (
            f"{self.consumer}'s {self.method} to {self.service} at {self.began_s:.3f} s {outcome}"
        )


class LookupFailed(Exception):
    """A lookup through an agent returned no address."""


class Consumer(Program):
    """Calls services at random times, and records the calls that it completes."""

    def __init__(self, name: str, machine: str, services: Sequence[str]) -> None:
        super().__init__(name, machine)
        self.services, self.calls_per_s = services, 1.0
        self.methods: Sequence[str] = ("GET", "POST")
        self.is_idle = False
        self.calls: list[Call] = []
        # With its own generator, a consumer makes the same calls after a change to the package.
        self._rng = Random(f"{self.world.seed} {name}")

    async def _main(self, stop: asyncio.Event) -> None:
        rng = self._rng
        async with self._running() as client, asyncio.TaskGroup() as calls:
            for service in self.services:
                await self._call(client, service, "GET")
            self._has_started = True
            while not stop.is_set():
                service, method = rng.choice(self.services), rng.choice(self.methods)
                if not self.is_idle:
                    calls.create_task(self._call(client, service, method))
                await asyncio.sleep(rng.expovariate(self.calls_per_s * len(self.services)))

    def _running(self) -> Any:
        return _http_client()

    async def _call(self, client: httpx2.AsyncClient, service: str, method: str) -> None:
        call = Call(self, service, method, self.world.elapsed_s)
        choice = self._rng.random()
        try:
            hosts = sorted(await self._look_up(client, service))
            call.host = hosts[int(choice * len(hosts))]
            response = await client.request(method, f"http://{call.host}/")
            call.provider = response.text
            call.error = "" if response.is_success else f"status {response.status_code}"
        except (httpx2.TransportError, LookupFailed) as error:
            call.error = repr(error)
            cause = error.__cause__ or error
            call.found_none = isinstance(cause, LookupFailed | waypost.WaypostError)
        call.ended_s = self.world.elapsed_s
        self.calls.append(call)
        if call.error or call.is_misdirected:
            self.world.note(str(call))

    async def _look_up(self, client: httpx2.AsyncClient, service: str) -> list[str]:
        """Return the hosts for the URL of a call, or raise ``LookupFailed``."""
        raise NotImplementedError


class PythonConsumer(Consumer):
    """Calls by name, with the real balancer, retries, traffic reports and disk cache."""

    registry: Callable[[], str]
    cache_dir: Path
    policy: PolicyName | None

    def may_call(self, instance: waypost.Instance) -> bool:
        """Return True if the consumer's copy of a service lists an instance as passing."""
        records = self._copies[instance.service].records
        return any(each.instance.id == instance.id and each.health == "passing" for each in records)

    def rule_of(self, service: str) -> RoutingRule:
        """Return the consumer's copy of a service's routing rule."""
        return self._copies[service].live_view.rule or RoutingRule()

    def shares(self, service: str) -> dict[str, float]:
        """Return the fraction of the picks that each address gets now.

        The calls are too few to measure a share. The picks come from a second view, which takes
        the instances of a version in turn, and does not learn from the calls.
        """
        pool = self._copies[service].pool
        with inside(self.process):
            picks = Counter(pool.pick() for _ in range(_PICKS) if pool.endpoints)
        return {f"{e.instance.host}:{e.instance.port}": n / _PICKS for e, n in picks.items()}

    @asynccontextmanager
    async def _running(self) -> AsyncIterator[httpx2.AsyncClient]:
        async with waypost.connect(self.registry(), cache_dir=self.cache_dir) as registry:
            views = [registry.service(name, "round_robin") for name in self.services]
            self._copies = {view.name: view._live for view in views}
            balancer = waypost.Balancer(registry, services=self.services, policy=self.policy)
            async with _http_client(transport=AsyncTransport(balancer)) as client:
                yield client

    async def _look_up(self, client: httpx2.AsyncClient, service: str) -> list[str]:
        return [service]


class ConsulConsumer(Consumer):
    """Requests the passing instances from its machine's agent before each call."""

    async def _look_up(self, client: httpx2.AsyncClient, service: str) -> list[str]:
        try:
            response = await client.get(f"{_AGENT_URL}/health/service/{service}?passing")
        except httpx2.TransportError as error:
            raise LookupFailed(repr(error)) from None
        if not (entries := response.is_success and response.json()):
            raise LookupFailed(f"{response.status_code} {response.text}")
        return [
            f"{each['Service']['Address'] or each['Node']['Address']}:{each['Service']['Port']}"
            for each in entries
        ]


class DnsConsumer(Consumer):
    """Requests the SRV records from its machine's agent before each call."""

    async def _look_up(self, client: httpx2.AsyncClient, service: str) -> list[str]:
        query = dns.message.make_query(f"{service}.service.waypost", "SRV", use_edns=0)
        try:
            reply = await dns.asyncquery.udp(query, timeout=_TIMEOUT_S, **_AGENT_DNS)
        except (OSError, dns.exception.Timeout) as error:
            raise LookupFailed(repr(error)) from None
        if not reply.answer:
            raise LookupFailed(dns.rcode.to_text(reply.rcode()))
        ips = {records.name: records[0].address for records in reply.additional}
        return [f"{ips[each.target]}:{each.port}" for each in reply.answer[0]]


def _http_client(**options: Any) -> httpx2.AsyncClient:
    return httpx2.AsyncClient(timeout=_TIMEOUT_S, verify=False, trust_env=False, **options)
