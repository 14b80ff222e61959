"""Test that a tenant cannot use up the parts of an agent that the others need."""

import asyncio
import contextlib
import socket
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import httpx2
import pytest
from dns.message import from_wire, make_query, make_response
from dns.rrset import from_text

from tests.compat.agent.running import RunningAgent, running
from tests.compat.agent.unit.faults import cut
from tests.support.nodes import LocalServer, running_server, secured_config
from tests.support.secured import allow, connection_string_for
from tests.support.tcp import Relay
from tests.support.waiting import wait_until
from waypost._base.net.host_port import split_host_port
from waypost._base.protocol.health_checks import Check, is_live_agent
from waypost._base.protocol.native import agent_wire, wire
from waypost._client.probes.probe import Probes
from waypost._client.probes.probe_result import ProbeResult
from waypost._compat.agent import (
    accounts,
    cache,
    checks,
    connections,
    consul,
    consul_reads,
    consul_writes,
    dns,
    dns_cache,
    forwarding,
    journal,
    reconciler,
    replay,
    session,
)
from waypost._compat.agent.replay import LOGGED_MAX
from waypost._compat.agent.tunnels import NotSent, Request
from waypost._server.api.dns import forwarder
from waypost._server.api.dns import udp as datagrams
from waypost._server.api.dns.settings import DnsSettings
from waypost._server.api.http_server import open_connections
from waypost._server.api.http_server.connection import HttpConnection
from waypost._server.api.http_server.request import Request as HttpRequest
from waypost._server.api.http_server.responses import BufferedResponse
from waypost._server.features.agents import machine_checks
from waypost._server.listeners import ListenerContext
from waypost._server.registry.auth.limits import UNFINISHED, WATCHED
from waypost._server.runtime.locks import Slots
from waypost._server.runtime.scheduler import ACCOUNT, TIME_SLICE_S, Scheduler
from waypost._server.tenants import SharedLimit, account_at
from waypost.errors import Overloaded, Unavailable

pytestmark = pytest.mark.slow

Start = Callable[[], contextlib.AbstractAsyncContextManager[RunningAgent]]
PROBE = {"TCP": "127.0.0.1:9", "Interval": "1s"}


@pytest.fixture
async def server(tmp_path: Path) -> AsyncIterator[LocalServer]:
    async with running_server(secured_config(tmp_path / "node"), dns_port=0) as server:
        yield server


@pytest.fixture
def start(server: LocalServer, relay: Relay, tmp_path: Path, async_runner: asyncio.Runner) -> Start:
    """Return a function that starts the agent, so that a test can change its limits first."""
    own = connection_string_for(server, async_runner.run(allow(server, "m1", agent=("m1",))))
    return lambda: running(own.replace(server.native_address, relay.address), data_dir=tmp_path)


@pytest.fixture
def web(server: LocalServer, async_runner: asyncio.Runner) -> str:
    return async_runner.run(allow(server, "web", keys=("web",)))


@pytest.fixture
def other(server: LocalServer, async_runner: asyncio.Runner) -> str:
    return async_runner.run(allow(server, "other"))


@pytest.fixture
def probes(monkeypatch: pytest.MonkeyPatch) -> dict[str, ProbeResult]:
    """Return the result for each check name. A probe hangs while its name has no result."""
    results = {"web": ProbeResult("passing", "ok")}

    async def probe(_: Probes, check: Check) -> ProbeResult:
        await wait_until(lambda: check.name in results, "a result is set")
        return results[check.name]

    monkeypatch.setattr(Probes, "probe", probe)
    monkeypatch.setattr(checks, "SOON_S", 0)
    return results


def statuses(server: LocalServer, service: str) -> list[str]:
    return [each.status for each in server.node.catalog.checks.own((service, f"{service}@m1"))]


async def add_checks(
    agent: RunningAgent, name: str, token: str, count: int = 1, **more: Any
) -> None:
    await agent.register(name, token=token, Checks=[PROBE | {"Name": name} | more] * count)


async def hold_queries(
    agent: RunningAgent, service: str, token: str, count: int
) -> tuple[str, Awaitable[object]]:
    """Send blocking queries to the node. Return their path and their future responses."""
    index = (await agent.get(f"health/service/{service}", token=token)).headers["x-consul-index"]
    path = f"health/service/{service}?index={index}"
    tunnels = agent.agent.session.connections.tunnels
    assert tunnels is not None
    held = asyncio.gather(*(agent.get(path, token=token) for _ in range(count)))
    await wait_until(lambda: sum(bool(t.account) for t in tunnels._busy) == count, "all wait")
    return path, held


def throttle(agent: RunningAgent, token: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reject the writes with a token as a node would, until the patch is undone."""
    tunnels = agent.agent.session.connections.tunnels
    assert tunnels is not None
    send = type(tunnels).send

    async def send_or_reject(self: Any, request: Request, *rest: str) -> BufferedResponse:
        if request.token == token and request.method != "GET":
            return BufferedResponse.of(b"rate limit exceeded", 429)
        return await send(self, request, *rest)

    monkeypatch.setattr(type(tunnels), "send", send_or_reject)


class Steps:
    """The number of steps of some work in each iteration of the event loop."""

    def __init__(self, duration_s: float = TIME_SLICE_S) -> None:
        self.counts = Counter[int]()
        self._duration_s, self._iteration = duration_s, 0

    def take(self) -> None:
        if self._iteration not in self.counts:
            asyncio.get_running_loop().call_soon(self._advance)
        self.counts[self._iteration] += 1
        until_s = time.thread_time() + self._duration_s
        while time.thread_time() < until_s:
            pass

    def _advance(self) -> None:
        self._iteration += 1

    async def most_at_once(self, total: int) -> int:
        await wait_until(lambda: self.counts.total() >= total, "all steps are taken")
        return max(self.counts.values())


def send_queries(agent: RunningAgent, count: int) -> None:
    address = split_host_port(agent.agent.addresses["dns"])
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for number in range(count):
            udp.sendto(make_query(f"n{number}.service.consul", "A").to_wire(), address)


# The heartbeat and the checks


async def test_probes_that_are_due_together_leave_time_for_the_heartbeat(
    start: Start, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def probe(*_: object) -> ProbeResult:
        steps.take()
        return ProbeResult("passing", "ok")

    steps = Steps()
    monkeypatch.setattr(Probes, "probe", probe)
    monkeypatch.setattr(checks, "SOON_S", 0)
    async with start() as agent:
        await add_checks(agent, "other", other, 20)

        assert await steps.most_at_once(20) < 10


async def test_responses_that_arrive_together_leave_time_for_the_heartbeat(
    start: Start, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = Steps()
    async with start() as agent:
        _, held = await hold_queries(agent, "other", other, 12)
        monkeypatch.setattr(cache.Cache, "put", lambda *_: steps.take())

        await agent.register("other", token=other)

        await held
        assert await steps.most_at_once(12) < 6


@pytest.mark.virtual_time
async def test_idle_agent_sends_only_heartbeats_on_one_connection(
    server: LocalServer, start: Start
) -> None:
    async with start() as agent:
        await agent.wait_for_sync()

        present = server.registry.connection_tracker.present
        await wait_until(
            lambda: len(present) == 1,
            "the other connections are closed",
            timeout_s=2 * connections.IDLE_S,
        )
        assert await agent.lookup("m1.node.consul") == ["127.0.0.1"]


async def test_outputs_that_exceed_one_frame_arrive_in_batches(
    server: LocalServer, start: Start, other: str, probes: dict[str, ProbeResult]
) -> None:
    async with start() as agent:
        for number in range(5):
            await agent.register("other", token=other, ID=f"o{number}", Checks=[PROBE] * 64)
        probes["Service 'other' check"] = ProbeResult("passing", "x" * 5_000)

        records = server.node.catalog.records
        await wait_until(
            lambda: all(each.health == "passing" for each in records("other")), "the checks pass"
        )


async def test_result_does_not_wait_for_the_results_of_another_tenant(
    relay: Relay, start: Start, web: str, other: str, probes: dict[str, ProbeResult]
) -> None:
    del probes["web"]
    async with start() as agent:
        await add_checks(agent, "other", other, 64)
        await add_checks(agent, "web", web)
        local = agent.agent.session._checks.local
        await wait_until(lambda: len(local._running) == 65, "the checks run")
        await cut(relay, agent)
        probes.update(other=ProbeResult("passing", "x" * 5_000), web=ProbeResult("passing", "ok"))
        await wait_until(
            lambda: all(c.tracker.latest for c in local._running.values()), "all have results"
        )

        batch = local.take_batch()
        assert batch[0].service == "web"
        assert len(wire.encode(batch)) < 2 * checks.BATCH_BYTES


async def test_hung_probes_delay_only_the_checks_of_their_tenant(
    server: LocalServer,
    start: Start,
    web: str,
    other: str,
    probes: dict[str, ProbeResult],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(checks, "PROBES_MAX", 4)
    async with start() as agent:
        await add_checks(agent, "other", other, 5, Status="passing")
        slots = agent.agent.session._checks.local._probes._slots
        await wait_until(lambda: slots._waiting, "the tenant's slots are taken")

        await add_checks(agent, "web", web)
        await wait_until(lambda: statuses(server, "web") == ["passing"], "the check passes")
        assert statuses(server, "other") == ["passing"] * 5


@pytest.mark.usefixtures("probes")
async def test_checks_that_do_not_fit_into_the_listing_fail(
    server: LocalServer, start: Start, web: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(machine_checks, "PROBED_BYTES_MAX", 1_000)
    async with start() as agent:
        await add_checks(agent, "other", other, 20, Status="passing")
        await wait_until(lambda: "critical" in statuses(server, "other"), "some checks fail")

        await add_checks(agent, "web", web)
        await wait_until(lambda: statuses(server, "web") == ["passing"], "the check passes")


@pytest.mark.parametrize("operation", ["store", "entries"])
@pytest.mark.virtual_time
async def test_checks_fail_without_results_but_the_session_stays(
    server: LocalServer,
    start: Start,
    web: str,
    probes: dict[str, ProbeResult],
    monkeypatch: pytest.MonkeyPatch,
    operation: str,
) -> None:
    async def refuse(_: object) -> None:
        raise Overloaded("The node is busy.")

    async with start() as agent:
        await agent.wait_for_sync()
        with monkeypatch.context() as patch:
            patch.setattr(server.features.agents.machine_checks, operation, refuse)
            await add_checks(agent, "web", web, Status="passing")
            await wait_until(lambda: statuses(server, "web") == ["critical"], "the check fails")
            assert is_live_agent(server.node.catalog.checks.of_node("m1")[0])

        await wait_until(lambda: statuses(server, "web") == ["passing"], "the check recovers")


@pytest.mark.virtual_time
async def test_only_failed_checks_fail_while_no_result_can_be_sent(
    server: LocalServer,
    start: Start,
    web: str,
    other: str,
    probes: dict[str, ProbeResult],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(*_: object) -> bytes:
        raise Unavailable("The node accepts no more connections.")

    probes["other"] = probes["web"]
    async with start() as agent:
        for name, token in ("web", web), ("other", other):
            await add_checks(agent, name, token, FailuresBeforeCritical=1)
        await wait_until(
            lambda: statuses(server, "web") == statuses(server, "other") == ["passing"], "both pass"
        )

        monkeypatch.setattr(connections.ExtraConnection, "request", refuse)
        probes["other"] = ProbeResult("critical", "refused")

        await wait_until(lambda: statuses(server, "other") == ["critical"], "the check fails")
        assert statuses(server, "web") == ["passing"]


@pytest.mark.usefixtures("probes")
@pytest.mark.virtual_time
async def test_checks_fail_if_a_new_process_cannot_list_them(
    server: LocalServer, start: Start, web: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(_: object) -> None:
        raise Overloaded("The node is busy.")

    async with start() as agent:
        await add_checks(agent, "web", web)
        await wait_until(lambda: statuses(server, "web") == ["passing"], "the check passes")
    monkeypatch.setattr(server.features.agents.machine_checks, "entries", refuse)

    async with start():
        await wait_until(lambda: statuses(server, "web") == ["critical"], "the check fails")


@pytest.mark.virtual_time
async def test_returning_machine_does_not_show_its_old_results(
    server: LocalServer, relay: Relay, start: Start, web: str, probes: dict[str, ProbeResult]
) -> None:
    def health() -> str:
        return next(server.node.catalog.records("web")).health

    async with start() as agent:
        await add_checks(agent, "web", web, FailuresBeforeCritical=1)
        await wait_until(lambda: health() == "passing", "the check passes")
        await cut(relay, agent)
        await server.features.checks.report("", "", "serfHealth", "critical", node="m1")
        probes["web"] = ProbeResult("critical", "refused")
        await wait_until(
            lambda: agent.agent.session._checks.local.has_unsent_failures, "a probe fails"
        )
        seen = set[str]()
        server.node.observers.on_applied.append(lambda *_: seen.add(health()))

        relay.switch(server.native_address)
        await agent.wait_for_sync()
        assert seen == {"critical"}


@pytest.mark.usefixtures("probes")
async def test_work_takes_the_turns_of_its_account(
    start: Start, web: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def pause(*_: object) -> None:
        seen.append(ACCOUNT.get())

    seen = list[str]()
    for module in checks, consul, consul_writes, dns, dns:
        monkeypatch.setattr(module, "pause", pause)
    async with start() as agent:
        await agent.lookup("m1.node.consul")
        assert seen[0] == account_at("127.0.0.1")
        agent.agent._lookups.cache.revoke_all()  # Prevent a refresh.
        seen.clear()

        await add_checks(agent, "web", web)
        await wait_until(lambda: len(seen) > 1, "the check is probed")
        assert set(seen) == {"web"}


def connect(sockets: contextlib.ExitStack, agent: RunningAgent, token: str, count: int) -> None:
    """Put connections into the listen backlog, each with one blocking query."""
    address = split_host_port(agent.agent.addresses["http"])
    query = f"GET /v1/health/service/a?index=1 HTTP/1.1\r\nX-Consul-Token: {token}\r\n"
    for _ in range(count):
        client = sockets.enter_context(socket.create_connection(address))
        client.sendall(f"{query}Host: localhost\r\n\r\n".encode())


@pytest.mark.parametrize("account_s", [0, 60], ids=["crowded address", "new token"])
async def test_requests_that_wait_for_their_account_give_way_to_new_connections(
    start: Start, web: str, monkeypatch: pytest.MonkeyPatch, account_s: float
) -> None:
    async with start() as agent:
        await agent.register("web", token=web)
        slots = agent.agent.session.accounts.slots
        slots._limit.add(account_at("127.0.0.1"), accounts.LOOKUPS_MAX)
        monkeypatch.setattr(consul, "ACCOUNT_S", account_s)
        monkeypatch.setattr(consul, "CROWDED", 0)
        monkeypatch.setattr("waypost._compat.agent.forwarding.HOLD_S", 60)
        waiting = asyncio.create_task(agent.register("a", 429, token="invented"))
        await wait_until(lambda: slots._waiting, "the request waits for its account")
        monkeypatch.setattr(open_connections, "CONNECTIONS_MAX", 1)

        await agent.register("web", token=web)

        await waiting
        await wait_until(lambda: not slots._waiting, "the lookup is canceled")


async def test_request_with_a_known_token_outlasts_newer_connections(
    start: Start, web: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def hold(connection: HttpConnection) -> None:
        deferred.append(connection)

    async with start() as agent:
        await agent.register("web", token=web)
        deferred, resume = list[HttpConnection](), HttpConnection._continue
        with monkeypatch.context() as busy, contextlib.ExitStack() as sockets:
            busy.setattr(Scheduler, "has_time", lambda _: False)
            busy.setattr(HttpConnection, "_continue", hold)
            request = asyncio.create_task(agent.register("web", token=web))
            await wait_until(lambda: deferred, "the request waits for its turn")
            busy.setattr(open_connections, "CONNECTIONS_MAX", 3)
            connect(sockets, agent, "invented", 5)
            await wait_until(lambda: len(set(deferred)) >= 3, "the newer connections are read")
        resume(deferred[0])

        await request


async def test_request_overtakes_the_connections_of_another_tenant(
    start: Start, web: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(_: object, request: HttpRequest) -> None:
        steps.take()
        tokens.append(request.headers["x-consul-token"])
        request.respond(BufferedResponse.of())

    steps, tokens = Steps(), list[str]()
    async with start() as agent:
        for token in web, other:
            await agent.get("agent/self", token=token)
        monkeypatch.setattr(consul.ConsulProxy, "serve", serve)
        with contextlib.ExitStack() as sockets:
            connect(sockets, agent, other, 60)
            connect(sockets, agent, web, 1)
            await wait_until(lambda: web in tokens, "the request is served")
            assert tokens.index(web) < 20


async def test_backlog_is_emptied_although_no_work_is_queued(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps, made = Steps(0), HttpConnection.connection_made
    async with start() as agent:
        address = split_host_port(agent.agent.addresses["http"])
        monkeypatch.setattr(Scheduler, "has_time", lambda _: True)
        monkeypatch.setattr(HttpConnection, "connection_made", lambda *x: steps.take() or made(*x))
        with contextlib.ExitStack() as sockets:
            for _ in range(60):
                sockets.enter_context(socket.create_connection(address))
            await steps.most_at_once(60)
            assert len(steps.counts) < 20


async def test_reads_are_repeated_in_slices_after_a_failover(
    start: Start, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send(_: object, request: Request, *__: object) -> BufferedResponse:
        if not is_back.is_set():
            waiting.append(request)
            await is_back.wait()
            raise NotSent("The node is gone.")
        steps.take()
        return BufferedResponse.of(b"[]")

    steps, is_back, waiting = Steps(), asyncio.Event(), list[Request]()
    monkeypatch.setattr(forwarding, "RETRY_S", 0)
    async with start() as agent:
        monkeypatch.setattr(session.AgentSession, "send", send)
        with contextlib.ExitStack() as sockets:
            connect(sockets, agent, other, 30)
            await wait_until(lambda: len(waiting) == 30, "all reads are in progress")
            is_back.set()
            assert await steps.most_at_once(30) < 10


# DNS


async def test_slow_external_names_delay_neither_heartbeats_nor_services(
    server: LocalServer, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer, waiting = ListenerContext.answer_dns, list[bytes]()

    async def hang(
        self: ListenerContext, request: agent_wire.AgentQuery, sender: str, scope: None
    ) -> agent_wire.AgentReply:
        if b"invalid" in request.query:
            if not request.may_forward:
                return agent_wire.AgentReply(b"", needs_upstream=True)
            waiting.append(request.query)
            await asyncio.Event().wait()
        return await answer(self, request, sender, scope)

    monkeypatch.setattr(ListenerContext, "answer_dns", hang)
    monkeypatch.setattr("waypost._server.api.native.requester.TASKS_MAX", 2)
    monkeypatch.setattr(dns, "IN_FLIGHT_MAX", 4)
    monkeypatch.setattr(dns, "WAITING_MAX", 4)
    monkeypatch.setattr(dns, "TIMEOUT_S", 60)
    async with start() as agent:
        await agent.wait_for_sync()
        flood = [asyncio.create_task(agent.lookup(f"n{n}.invalid")) for n in range(2)]
        await wait_until(lambda: len(waiting) == 2, "the queries reach the node")

        ledger = server.registry.connection_tracker._ledger
        assert ledger.resources[WATCHED].held(account_at("127.0.0.1")), "The agent does not pay."
        assert await agent.lookup("more.invalid") == "SERVFAIL"
        assert await agent.lookup("m1.node.consul") == ["127.0.0.1"]
        mark = agent.agent._journal.next_position()
        await wait_until(
            lambda: agent.agent.session.reporter.response_position > mark, "a heartbeat succeeds"
        )
        for task in flood:
            task.cancel()


@pytest.mark.parametrize("slow", ["other.service.{}", "slow.invalid"])
@pytest.mark.parametrize("domain", ["consul", "corp"])
async def test_slow_upstream_names_do_not_fail_the_services_of_other_tenants(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow: str, domain: str
) -> None:
    async def forward(_: object, data: bytes, *_end: int, **_options: bool) -> bytes:
        if b"slow" in data:
            waiting.append(data)
            await asyncio.Event().wait()
        reply = make_response(from_wire(data), recursion_available=True)
        reply.answer.append(from_text(reply.question[0].name, 60, "IN", "A", "127.0.0.9"))
        return reply.to_wire()

    waiting = list[bytes]()
    monkeypatch.setattr(forwarder.Forwarder, "forward", forward)
    monkeypatch.setattr(dns, "WAITING_MAX", 4)
    monkeypatch.setattr(dns, "TIMEOUT_S", 60)
    settings = DnsSettings(domains=(domain,), forward=(("127.0.0.1", 1),))
    async with running_server(secured_config(tmp_path), dns_port=0, dns=settings) as server:
        own = connection_string_for(server, await allow(server, "m1", agent=("m1",)))
        async with running(own) as agent:
            await agent.wait_for_sync()
            for name, host in (
                ("other", "slow.invalid"),
                ("web", "web.invalid"),
                ("db", "127.0.0.2"),
            ):
                await agent.register(name, token=await allow(server, name), Address=host)
            flood = [asyncio.create_task(agent.lookup(slow.format(domain))) for _ in range(2)]
            await wait_until(lambda: len(waiting) == 2, "the queries wait upstream")

            assert await agent.lookup(slow.format(domain)) == "SERVFAIL"
            assert await agent.lookup(f"db.service.{domain}") == ["127.0.0.2"]
            assert "127.0.0.9" in await agent.lookup(f"web.service.{domain}")
            for task in flood:
                task.cancel()


@pytest.mark.parametrize("name", ["n{}.service.consul", "7f0000{:02x}.addr.dc1.consul"])
async def test_made_up_names_do_not_displace_cached_answers(
    relay: Relay, start: Start, web: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    async with start() as agent:
        await agent.register("web", token=web)
        await agent.lookup("web.service.consul")
        for number in range(12):
            await agent.lookup(name.format(number))
        await cut(relay, agent)

        assert await agent.lookup("web.service.consul") == ["127.0.0.1"]


async def test_queries_do_not_wait_in_the_socket(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    steps = Steps(0)
    monkeypatch.setattr(datagrams, "BATCH", 2)
    monkeypatch.setattr(dns, "READING_S", 60)
    monkeypatch.setattr(dns, "_parse", lambda _: steps.take())
    async with start() as agent:
        send_queries(agent, 20)

        assert await steps.most_at_once(20) > 2


@pytest.mark.parametrize("step", ["find", "reply_to"])
async def test_queries_that_start_or_fail_together_leave_time_for_the_heartbeat(
    start: Start, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def fetch(*arguments: object) -> None:
        waiting.append(arguments)
        await has_failed.wait()

    steps, waiting, has_failed = Steps(), list[object](), asyncio.Event()
    function = getattr(dns_cache.DnsCache, step)
    monkeypatch.setattr(dns, "READING_S", 60)
    monkeypatch.setattr(dns.DnsProxy, "_fetch", fetch)
    monkeypatch.setattr(dns_cache.DnsCache, step, lambda *more: steps.take() or function(*more))
    async with start() as agent:
        send_queries(agent, 20)
        await wait_until(lambda: len(waiting) == 20, "the queries wait")
        has_failed.set()

        assert await steps.most_at_once(20) < 10


async def test_query_outlasts_a_failover(start: Start, monkeypatch: pytest.MonkeyPatch) -> None:
    async with start() as agent:
        await agent.wait_for_sync()
        own = agent.agent.session

        async def fail_over(*_: object) -> None:
            patch.undo()
            own._channel._use(await own.connections._connect_again())
            await asyncio.Event().wait()

        old = own.connections.main
        with monkeypatch.context() as patch:
            patch.setattr(ListenerContext, "answer_dns", fail_over)
            assert await agent.lookup("m1.node.consul") == ["127.0.0.1"]
        assert old is not None
        old.abort("replaced")


async def test_oversized_query_is_not_forwarded(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns, "QUERY_BYTES_MAX", 20)
    async with start() as agent:
        assert await agent.lookup("m1.node.consul") == "SERVFAIL"


async def test_names_of_one_tenant_do_not_displace_the_dns_answer_of_another(
    start: Start, web: str, other: str, relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cache, "BYTES_MAX", 10_000)
    tags = [f"t{number}" for number in range(30)]
    async with start() as agent:
        await agent.register("web", token=web, Address="127.0.0.2")
        await agent.register("other", token=other, Address="127.0.0.3", Tags=tags)
        assert await agent.lookup("web.service.consul") == ["127.0.0.2"]
        for tag in tags:
            assert await agent.lookup(f"{tag}.other.service.consul") == ["127.0.0.3"]

        relay.cut()
        await agent.wait_for_sync(is_in_sync=False)
        assert await agent.lookup("web.service.consul") == ["127.0.0.2"]


# Requests and the journal


async def test_failed_refresh_does_not_stop_the_agent(
    start: Start, web: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(*_: object) -> None:
        raise ValueError

    monkeypatch.setattr(consul_reads.ConsulReads, "refresh", fail)
    async with start() as agent:
        await agent.get("health/service/web", token=web)
        await agent.register("web", token=web)

        await wait_until(lambda: "failed unexpectedly" in caplog.text, "the refresh fails")
        assert not any(task.done() for task in agent.agent._tasks)


async def test_upload_counts_toward_its_tenant_and_not_its_address(start: Start, web: str) -> None:
    async with start() as agent:
        await agent.get("health/service/web", token=web)
        _, writer = await asyncio.open_connection(*split_host_port(agent.agent.addresses["http"]))
        head = f"PUT /v1/kv/web?token={web} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 50000"
        writer.write(f"{head}\r\n\r\n".encode() + bytes(40_000))

        resources = agent.agent._tracker._ledger.resources
        await wait_until(
            lambda: UNFINISHED in resources and resources[UNFINISHED].held("web"), "the body counts"
        )
        writer.close()


@pytest.mark.usefixtures("no_hold")
async def test_loopback_addresses_have_one_share(
    relay: Relay, start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def register_from(address: str, number: int) -> int:
        transport = httpx2.AsyncHTTPTransport(local_address=address, verify=False)
        async with httpx2.AsyncClient(
            base_url=agent.client.base_url, transport=transport
        ) as client:
            path = f"agent/service/register?token=invented-{number}"
            return (await client.put(path, json={"Name": f"other-{number}"})).status_code

    monkeypatch.setattr(journal, "BYTES_MAX", 10_000)
    async with start() as agent:
        await cut(relay, agent)
        assert [await register_from("127.0.0.2", number) for number in range(10)][-1] == 429

        assert await register_from("127.0.0.3", 10) == 429
        assert agent.agent._journal._sizes.room(account_at("192.0.2.1")) > 0
        usage_of = agent.agent._tracker.accounts.usage_of_client
        assert (
            usage_of(None, "127.0.0.3") is usage_of(None, "::1") is not usage_of(None, "192.0.2.1")
        )


async def test_blocking_queries_of_one_tenant_leave_room(
    start: Start, web: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consul, "BLOCKING_MAX", 4)
    async with start() as agent:
        path, held = await hold_queries(agent, "web", other, 2)

        assert "the identity 'other'" in (await agent.get(path, 429, other)).text
        await agent.get("health/service/web", token=other)
        await agent.get(f"{path}&wait=1ms", token=web)
        await agent.register("web", token=web)
        await held


@pytest.mark.usefixtures("no_hold")
async def test_no_tenant_or_invented_token_fills_the_journal_even_after_a_restart(
    relay: Relay, start: Start, web: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 10_000)
    monkeypatch.setattr("waypost._compat.agent.app.HOLD_S", 0)
    async with start() as agent:
        await agent.wait_for_sync()
        await agent.get("health/service/web", token=web)
        await agent.register("other", token=other)
    relay.cut()

    async with start() as agent:
        for tokens in ([other] * 10, [f"invented-{number}" for number in range(10)]):
            for number, token in enumerate(tokens):
                body = {"Name": "other", "ID": f"other-{number}"}
                response = await agent.client.put(
                    f"agent/service/register?token={token}", json=body
                )
            assert response.status_code == 429
        await agent.register("web", token=web)


async def test_bodies_that_end_together_leave_time_for_the_heartbeat(
    start: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_body(request: object) -> bytes:
        waiting.append(request)
        await has_ended.wait()
        return b""

    steps, waiting, has_ended = Steps(), list[object](), asyncio.Event()
    monkeypatch.setattr(consul, "read_body", read_body)
    monkeypatch.setattr(consul_writes, "entry_of", lambda *_: steps.take())
    async with start() as agent:
        writes = asyncio.gather(*(agent.put("kv/web", status=403) for _ in range(12)))
        await wait_until(lambda: len(waiting) == 12, "the requests have begun")
        has_ended.set()

        await writes
        assert await steps.most_at_once(12) < 6


async def test_large_headers_count_toward_the_journal(
    start: Start, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 10_000)
    async with start() as agent:
        for headers in {"accept": "x" * 6_000}, {"x-consul-token": "x" * 6_000}:
            response = await agent.client.put(
                "agent/service/register",
                json={"Name": "other"},
                headers={"x-consul-token": other} | headers,
            )
            assert response.status_code == 429


async def test_removals_and_concurrent_registrations_leave_room_in_the_journal(
    start: Start, web: str, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 10_000)
    async with start() as agent:
        await agent.wait_for_sync()
        await add_checks(agent, "other", other, 5)
        for number in range(1, 6):
            path = f"agent/check/deregister/service:other:{number}?unused={'x' * 1_000}"
            await agent.put(path, token=other)
        await agent.register("web", token=web)

        bodies = [{"Name": "other", "ID": f"other-{number}"} for number in range(12)]
        path = f"agent/service/register?token={other}"
        await asyncio.gather(*(agent.client.put(path, json=body) for body in bodies))
        assert agent.agent._journal._sizes.held("other") <= 5_000


def test_confirmed_token_does_not_move_entries_beyond_its_share(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(journal, "BYTES_MAX", 10_000)
    saved = journal.Journal(None)
    for number, account in enumerate(["other"] * 9 + [account_at("127.0.0.1")]):
        saved.add(journal.Entry("service", str(number), Request("PUT", b"/"), account=account))

    replay.update_accounts(saved, b"default", lambda _: "other", ())

    assert len(replay.requests_to_send(saved, b"default", lambda _: "other", ())) == 10
    assert saved._sizes.held("other") <= 5_000


@pytest.mark.usefixtures("no_hold")
async def test_replay_and_refresh_do_not_wait_for_the_handshakes_of_a_tenant(
    server: LocalServer, relay: Relay, start: Start, other: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def take(self: Slots, account: str) -> None:
        await (asyncio.Event().wait() if account == "other" else take_slot(self, account))

    take_slot = Slots.take
    monkeypatch.setattr("waypost._compat.agent.tunnels.IDLE_MAX", 0)
    async with start() as agent:
        await agent.get("health/service/other", token=other)
        await cut(relay, agent)
        await agent.register("other", token=other)

        monkeypatch.setattr(Slots, "take", take)
        relay.switch(server.native_address)

        stored = agent.agent._lookups.cache
        await wait_until(lambda: any(b"other" in each.body for each in stored), "it is refreshed")


@pytest.mark.usefixtures("no_hold")
async def test_throttled_registrations_delay_no_other_tenant(
    server: LocalServer,
    relay: Relay,
    start: Start,
    web: str,
    other: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with start() as agent:
        await agent.wait_for_sync()
        throttle(agent, other, monkeypatch)
        await cut(relay, agent)
        await agent.register("other", token=other)
        await agent.register("web", token=web)

        monkeypatch.setattr(reconciler, "CATCH_UP_S", 3_600)
        relay.switch(server.native_address)
        await wait_until(
            lambda: not agent.agent.session.replay.has_pending(web), "web is registered"
        )
        await agent.put("kv/web", token=web)
        await agent.put("agent/service/deregister/web", token=web)
        assert not server.node.catalog.service("web")

        monkeypatch.setattr(reconciler, "CATCH_UP_S", 0)
        await agent.wait_for_sync()


@pytest.mark.usefixtures("no_hold")
async def test_removal_with_another_token_still_follows_a_delayed_registration(
    server: LocalServer, relay: Relay, start: Start, web: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    remover = await allow(server, "remover", register=("web",))
    monkeypatch.setattr(reconciler, "CATCH_UP_S", 0)
    async with start() as agent:
        await agent.wait_for_sync()
        has_pending = agent.agent.session.replay.has_pending
        with monkeypatch.context() as patch:
            throttle(agent, web, patch)
            await cut(relay, agent)
            await agent.register("web", token=web)
            relay.switch(server.native_address)
            await agent.wait_for_sync()
            await agent.put("agent/service/deregister/web", token=remover)
            await wait_until(lambda: not has_pending(remover), "the removal is sent")

        await wait_until(lambda: not has_pending(), "all requests are sent")
        assert not server.node.catalog.service("web")


@pytest.mark.usefixtures("no_hold")
async def test_rejected_registrations_do_not_flood_the_log(
    server: LocalServer, relay: Relay, start: Start, caplog: pytest.LogCaptureFixture
) -> None:
    async with start() as agent:
        await cut(relay, agent)
        for number in range(3 * LOGGED_MAX):
            await agent.register("other", token=f"invented-{number}")
        relay.switch(server.native_address)
        await wait_until(lambda: not agent.agent._journal, "all are rejected")

    assert 0 < caplog.text.count("rejected the saved") <= 2 * LOGGED_MAX  # A minute may end.
    assert "Further rejections in this minute" in caplog.text


async def test_only_the_latest_tokens_are_remembered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def look_up(_: bytes) -> str:
        return names.pop()

    monkeypatch.setattr(accounts, "TOKENS_MAX", 3)
    names, known = ["web"] * 10, accounts.Accounts(look_up, str)
    requests = [Request("GET", b"/", f"token-{n}", sender="address") for n in range(10)]
    for request in requests:
        await known.confirm(request, 10)

    assert [known.of(each) for each in requests] == ["address"] * 7 + ["web"] * 3


async def test_canceled_waiter_leaves_no_slot_taken() -> None:
    slots = Slots(limit := SharedLimit(2))
    await slots.take("web")
    waiting, granted, last = (asyncio.create_task(slots.take("web")) for _ in range(3))
    await asyncio.sleep(0)

    waiting.cancel()
    await asyncio.wait([waiting])
    slots.release("web")
    granted.cancel()
    await last
    assert limit.total == 1
