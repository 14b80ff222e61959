"""A tenant with 100 subjects takes all that it can get, and no request of another tenant fails.

The node, the agent and nginx are real processes, and every client is on the same address.
``test_hostile_tenant.py`` sends one hostile request at a time instead.
"""

import asyncio
import contextlib
import itertools
import json
import resource
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import aiohttp
import dns.asyncquery
import dns.message
import pytest
from cryptography.hazmat.primitives.asymmetric import ec

from tests.support.processes import FREE_API_PORTS, Cli
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.security.two_tenants import (
    AUDIENCE,
    ISSUER,
    SUBJECTS,
    key_file,
    login_of,
    pooling_proxy,
)
from waypost._base.net.host_port import split_host_port
from waypost._server.pki.cluster_secret import generate_cluster_secret
from waypost._server.registry.views.pull_watch import FEEDS_MAX

LIMITS = {"instances": 400, "checks": 600, "bytes": 8_000_000, "connections": 800}
"""Limits that the test reaches in a few seconds."""
HELD = FEEDS_MAX + 100
"""The number of requests that the tenant tries to keep open, which is more than it may."""
HOST = "127.1.0.1"

# Seven floods follow each other.
pytestmark = [
    pytest.mark.outside_gate("Each case keeps a core busy for a minute or more."),
    pytest.mark.timeout(600),
    pytest.mark.needs("consul"),
]


class Entrance(NamedTuple):
    """The addresses that both tenants use."""

    consul: str
    rest: str
    dns: str


@pytest.fixture(params=["node", pytest.param("agent", marks=pytest.mark.needs("agent")), "proxy"])
def entrance(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Entrance]:
    cli, secret, data = Cli(tmp_path), tmp_path / "secret", ("--data-dir", str(tmp_path / "node"))
    secret.touch(0o600)
    secret.write_text(generate_cluster_secret())
    limits = [word for each in LIMITS.items() for word in ("--limit", "{}={}".format(*each))]
    with contextlib.ExitStack() as stack:
        files = resource.getrlimit(resource.RLIMIT_NOFILE)
        stack.callback(resource.setrlimit, resource.RLIMIT_NOFILE, files)
        resource.setrlimit(resource.RLIMIT_NOFILE, (files[1], files[1]))
        node = stack.enter_context(cli.serve(*data, "--secret-file", str(secret), *limits))
        for rule in ("shop", "guest"):
            result = cli.run(
                *("trust", "add", rule, *data, "--issuer", ISSUER, "--audience", AUDIENCE),
                *("--subject", f"{rule}:{{name}}", "--jwks-file", key_file(tmp_path)),
                *("--register", f"{rule}-{{name}}", "--keys", f"{rule}/"),
            )
            assert result.code == 0, result.err
        assert cli.run("allow", "anyone", "--resolve", "*", *data).code == 0  # DNS has no token.
        if request.param == "agent":
            allowed = cli.run("allow", "m1", "--agent", "m1", "--resolve", "*", *data)
            options = "--name", "m1", "--data-dir", str(tmp_path / "agent"), *FREE_API_PORTS
            agent = stack.enter_context(cli.start("agent", *options, server=allowed.out.strip()))
            ready = agent.read_json()
            yield Entrance(ready["http"], node.http, ready["dns"])
        elif request.param == "proxy":
            proxy = stack.enter_context(pooling_proxy(tmp_path, node.http))
            yield Entrance(proxy, proxy, node.dns)
        else:
            yield Entrance(node.http, node.http, node.dns)


class Tenant:
    def __init__(self, entrance: Entrance, http: aiohttp.ClientSession) -> None:
        self.entrance = entrance
        self.http = http

    async def send(
        self, token: str, method: str, path: str, body: object = None
    ) -> tuple[int, Any]:
        """Send a request to the Consul API, and return the status and the decoded body."""
        url, headers = f"http://{self.entrance.consul}/v1/{path}", {"x-consul-token": token}
        async with self.http.request(method, url, json=body, headers=headers) as response:
            text = await response.text()
        return response.status, json.loads(text) if response.ok and text else text

    async def expect(self, token: str, method: str, path: str, body: object = None) -> Any:
        status, result = await self.send(token, method, path, body)
        assert status == 200, f"{method} {path}: {result}"
        return result

    async def blocking_query(self, token: str, key: str, wait: str) -> str:
        """Return the path of a request that waits for the next change of a key."""
        url = f"http://{self.entrance.consul}/v1/kv/{key}"
        async with self.http.get(url, headers={"x-consul-token": token}) as response:
            await response.read()
            return f"kv/{key}?index={response.headers['x-consul-index']}&wait={wait}"

    async def log_in(self, subject: str) -> str:
        token: str = (await self.expect("", "POST", "acl/login", login_of(subject)))["SecretID"]
        return token


class Victim(Tenant):
    """Uses the registry in rounds, and raises ``AssertionError`` at the first failure."""

    token = lock = ""
    rounds = 0

    async def start(self) -> None:
        self.token = await self.log_in("shop:orders")
        check = {"CheckID": "beat", "TTL": "10m", "Status": "passing"}
        service = {"Name": "shop-orders", "Address": HOST, "Port": 80, "Check": check}
        await self.expect(self.token, "PUT", "agent/service/register", service)
        self.lock = (await self.expect(self.token, "PUT", "session/create", {"TTL": "10m"}))["ID"]
        assert await self.expect(self.token, "PUT", f"kv/shop/leader?acquire={self.lock}", "me")

    async def run(self) -> None:
        while True:
            await self._keep_its_state()
            await self._start_another_workload()
            self.rounds += 1

    async def _keep_its_state(self) -> None:
        token, service = self.token, "health/service/shop-orders?passing"
        await self.expect(token, "PUT", "agent/check/pass/beat")
        await self.expect(token, "PUT", f"session/renew/{self.lock}")
        assert len(await self.expect(token, "GET", service)) == 1
        assert (await self.expect(token, "GET", "kv/shop/leader"))[0]["Session"] == self.lock
        await self.expect(token, "GET", await self.blocking_query(token, "shop/leader", "50ms"))
        host, port = split_host_port(self.entrance.dns)
        question = dns.message.make_query("shop-orders.service.consul", "A")
        reply = await dns.asyncquery.tcp(question, host, port=port, timeout=TIMEOUT_S)
        assert [str(record) for records in reply.answer for record in records] == [HOST], reply

    async def _start_another_workload(self) -> None:
        token = await self.log_in("shop:cart")
        service = {"Name": "shop-cart", "Address": HOST, "Port": 81}
        await self.expect(token, "PUT", "agent/service/register", service)
        await self.expect(token, "PUT", "kv/shop/cart", "x" * 20_000)
        url = f"http://{self.entrance.rest}/api/v1/watch?service=shop-cart"
        async with self.http.get(url, headers={"authorization": f"Bearer {token}"}) as stream:
            assert stream.status == 200, await stream.text()
            assert await stream.content.readline()
        await self.expect(token, "PUT", "agent/service/deregister/shop-cart")
        await self.expect(token, "POST", "acl/logout")


class Attacker(Tenant):
    """Each flood proves that it has reached a limit, and keeps what it has taken."""

    def __init__(self, entrance: Entrance, http: aiohttp.ClientSession) -> None:
        super().__init__(entrance, http)
        self.tokens: list[str] = []
        self.held = contextlib.AsyncExitStack()
        self._query = ""

    def floods(self) -> list[Callable[[], Awaitable[None]]]:
        return [
            *(self.forge_logins, self.send_refused_bodies, self.ask_for_unknown_names),
            *(self.report_large_outputs, self.fill_the_catalog),
            *(self.hold_streams, self.hold_blocking_queries),
        ]

    async def start(self) -> None:
        self.tokens = [await self.log_in(f"guest:s{number}") for number in range(SUBJECTS)]
        await self.expect(self.tokens[0], "PUT", "kv/guest/constant", "x")
        self._query = await self.blocking_query(self.tokens[0], "guest/constant", "10m")

    async def repeat(self, count: int, send: Callable[[int], Awaitable[Any]]) -> Counter[int]:
        """Call ``send`` with each number, 16 calls at a time, and count the statuses."""
        numbers, statuses = iter(range(count)), Counter[int]()

        async def work() -> None:
            for number in numbers:
                with contextlib.suppress(aiohttp.ClientConnectionError):
                    statuses[(await send(number))[0]] += 1

        await asyncio.gather(*(work() for _ in range(16)))
        return statuses

    async def forge_logins(self) -> None:
        forged = login_of("shop:cart", ec.generate_private_key(ec.SECP256R1()))
        bodies = forged, {"BearerToken": "x"}
        statuses = await self.repeat(
            400, lambda n: self.send("", "POST", "acl/login", bodies[n % 2])
        )
        assert statuses.total() == 400
        assert 200 not in statuses

    async def send_refused_bodies(self) -> None:
        tokens = "", "unknown", self.tokens[0]
        statuses = await self.repeat(
            300, lambda n: self.send(tokens[n % 3], "PUT", "kv/shop/leader", "x" * 500 * n)
        )
        assert statuses[403]
        assert 200 not in statuses

    async def ask_for_unknown_names(self) -> None:
        with socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.connect(split_host_port(self.entrance.dns))
            for number in range(5_000):
                sender.send(dns.message.make_query(f"n{number}.service.consul", "A").to_wire())
                await asyncio.sleep(0)

    async def report_large_outputs(self) -> None:
        """Register checks whose pages are large, and differ at every probe."""
        pages = itertools.count()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with contextlib.closing(writer), contextlib.suppress(OSError):
                await reader.read(4_096)
                number = next(pages)
                status = 200 if number // 500 % 2 else 500
                head = b"HTTP/1.1 %d OK\r\ncontent-length: 5000\r\n\r\n" % status
                writer.write(head + b"%010d" % number * 500)

        server = await asyncio.start_server(serve, "127.0.0.1", 0, backlog=1_024)
        self.held.callback(server.close)
        port = server.sockets[0].getsockname()[1]
        checks = [{"HTTP": f"http://127.0.0.1:{port}/", "Interval": "5s"}] * 8
        statuses = await self.repeat(SUBJECTS, lambda n: self._register(n, port, checks))
        assert LIMITS["checks"] / 2 < statuses[200] * len(checks) <= LIMITS["checks"]
        await wait_until(lambda: next(pages) > 1_500)

    async def fill_the_catalog(self) -> None:
        statuses = await self.repeat(600, lambda n: self._register(SUBJECTS + n, 1, []))
        assert 0 < statuses[200] < LIMITS["instances"]
        value = "x" * 50_000
        statuses = await self.repeat(
            200, lambda n: self.send(self.tokens[n % SUBJECTS], "PUT", f"kv/guest/{n}", value)
        )
        assert 0 < statuses[200] * len(value) < LIMITS["bytes"]

    def _register(self, number: int, port: int, checks: list[Any]) -> Awaitable[tuple[int, Any]]:
        subject = number % SUBJECTS
        service = {"Name": f"guest-s{subject}", "ID": f"guest-{number}", "Checks": checks}
        service |= {"Address": "127.0.0.1", "Port": port}
        return self.send(self.tokens[subject], "PUT", "agent/service/register", service)

    async def hold_streams(self) -> None:
        await self._hold(self.entrance.rest, "/api/v1/watch?service=nothing")

    async def hold_blocking_queries(self) -> None:
        await self._hold(self.entrance.consul, f"/v1/{self._query}")

    async def _hold(self, address: str, target: str) -> None:
        """Send requests that do not end, and wait until one of them is refused.

        Only the test's timeout limits the wait, because the tenant's own health checks can delay
        its requests for a minute.
        """
        statuses = asyncio.Queue[int]()

        async def hold(token: str) -> None:
            headers = {"authorization": f"Bearer {token}"}
            with contextlib.suppress(aiohttp.ClientConnectionError):
                async with self.http.get(f"http://{address}{target}", headers=headers) as response:
                    await response.read()
                    statuses.put_nowait(response.status)

        for number in range(HELD):
            self.held.push_async_callback(
                cancel, asyncio.create_task(hold(self.tokens[number % SUBJECTS]))
            )
            await asyncio.sleep(0)
        assert await statuses.get() in (429, 503)


async def cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@contextlib.asynccontextmanager
async def http_client(timeout_s: float | None) -> AsyncIterator[aiohttp.ClientSession]:
    connector, timeout = aiohttp.TCPConnector(limit=0), aiohttp.ClientTimeout(timeout_s)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout) as http:
        yield http


async def test_greedy_tenant_fails_no_request_of_another(entrance: Entrance) -> None:
    async with http_client(TIMEOUT_S) as own, http_client(None) as other:
        victim, attacker = Victim(entrance, own), Attacker(entrance, other)
        await victim.start()
        await attacker.start()
        async with attacker.held, asyncio.TaskGroup() as tasks:
            running = tasks.create_task(victim.run())
            for flood in attacker.floods():
                await flood()
                due = victim.rounds + 2  # The first of these rounds began during the flood.
                # Each request has its own timeout. A round can take longer on a busy machine.
                await wait_until(
                    lambda due=due: victim.rounds >= due, flood.__name__, timeout_s=5 * TIMEOUT_S
                )
            running.cancel()
