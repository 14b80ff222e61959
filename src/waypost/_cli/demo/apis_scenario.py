"""What happens in the demo of all doors, and what is claimed of it.

One registry; three providers of one service, each registered through another door; and at every
door a client of the kind that is used there.  Each act changes something, and is over when every
client would call whom it should, or has been waited for in vain.
"""

import asyncio
import importlib
import json
import shutil
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, distribution
from typing import IO, Any, Final

import httpx2
import msgspec

from waypost._cli.demo.agents_scenario import run_agents_scenario
from waypost._cli.demo.api_clients import WHO
from waypost._cli.demo.processes import DemoFailure, DemoProcess, DemoProcesses
from waypost._cli.demo.screen import SEEN, DemoScreen, ms_since
from waypost._protocol.host_port import split_host_port

SERVICE: Final = "orders"
SEEN_S_MAX: Final = 15.0
LOOK_S: Final = 0.002
CALL_S_MAX: Final = 5.0
TTL_S: Final = 5
"""How long a provider may be silent: its lease, or the TTL of its check."""
LINE_MAX: Final = 100
NEXT: Final = """
Next:
  waypost serve                            every door but xDS, on its usual port
  waypost register orders --port 8000 -- python3 -m http.server 8000
  dig @127.0.0.1 -p 8600 SRV orders.service.waypost
  curl 'http://127.0.0.1:8500/v1/health/service/orders?passing'      as Consul
  curl http://127.0.0.1:8500/v0.1/servers                            as an MCP registry
  curl http://127.0.0.1:8500/eureka/apps/ORDERS                      as Eureka
  curl '127.0.0.1:8500/nacos/v1/ns/instance/list?serviceName=orders' as Nacos
  curl 'http://127.0.0.1:8500/prometheus/sd?service=orders'          as Prometheus
  waypost serve --xds-port 8502            gRPC and Envoy too; waypost xds-bootstrap"""
PACKAGES: Final = {
    "py-consul": "py-consul",
    "py-eureka-client": "py-eureka-client",
    "nacos-sdk-python": "nacos-sdk-python",
    "ngh2": "ngh2",
    "dnspython": "dnspython",
    "mcp": "mcp",
    "grpcio": "grpcio",
    "xds-protos": "xds-protos",
}
"""What the clients need, and how it is asked for."""


Names = frozenset[str]
"""Some of the providers."""


class DemoApi(msgspec.Struct, frozen=True, gc=False):
    """One door, and its client here."""

    name: str
    program: str
    """What of ``api_clients`` stands at it."""
    opens_at: str
    """Which of the registry's addresses is its."""
    path: str
    client: str
    learns: str
    """How the client learns of a change."""


APIS: Final = (
    DemoApi("native", "native", "native", "", "waypost", "told"),
    DemoApi("HTTP", "http", "http", "/api/v1", "httpx2", "asks: 0.1 s"),
    DemoApi("DNS", "dns", "dns", "", "dnspython", "asks: 0.1 s"),
    DemoApi("Consul", "consul", "http", "/v1", "py-consul", "told"),
    DemoApi("Eureka", "eureka", "http", "/eureka", "py-eureka-client", "asks: 1 s"),
    DemoApi("Nacos", "nacos", "http", "/nacos", "nacos-sdk-python", "told"),
    DemoApi("Prometheus", "http_sd", "http", "/prometheus", "httpx2: http_sd", "asks: 0.1 s"),
    DemoApi("xDS", "xds", "xds", "", "grpcio", "told"),
)
BY_NATIVE, BY_CONSUL, BY_EUREKA = PROVIDERS = ("by-native", "by-consul", "by-eureka")


def missing_clients(packages: Mapping[str, str] = PACKAGES) -> str:
    """What to give ``pip install`` first; empty if all is there."""
    missing: dict[str, None] = {}
    for package, wanted in packages.items():
        try:
            distribution(package)
        except PackageNotFoundError:
            missing[wanted] = None
    return " ".join(missing)


async def run_apis_scenario(screen: DemoScreen, processes: DemoProcesses, directory: str) -> None:  # noqa: ARG001
    """Tell the whole story.  Raises ``DemoFailure`` if it cannot go on."""
    began = time.monotonic()
    scenario = _ApisScenario(screen, processes)
    await scenario.open_apis()
    await scenario.register()
    await scenario.call_by_hand()
    try:
        await scenario.change()
    except httpx2.HTTPError as error:
        raise DemoFailure(f"a request failed: {error}") from None
    screen.end(time.monotonic() - began, NEXT)


class ClientObservations:
    """What the client of one door sees, and since when."""

    def __init__(self, client: DemoProcess, names: dict[str, str]) -> None:
        """``names`` has the present name of each address by which a client knows a provider."""
        self._names = names
        self._all: list[tuple[float, list[str]]] = [(time.monotonic(), client.ready["sees"])]
        threading.Thread(target=self._listen, args=(client.process.stdout,), daemon=True).start()

    @property
    def now(self) -> Names:
        """The providers that it would call."""
        return self._named(self._all[-1][1])

    def first(self, wanted: Names, since: float) -> float | None:
        """When it began to see exactly these, if it still does."""
        found: float | None = None
        for at, sees in reversed(self._all):
            if self._named(sees) != wanted:
                break
            found = max(at, since)
        return found

    def _named(self, sees: list[str]) -> Names:
        return frozenset(self._names.get(each, each) for each in sees)

    def _listen(self, stdout: IO[bytes]) -> None:
        try:
            for line in stdout:
                self._all.append((time.monotonic(), json.loads(line)["sees"]))
        except ValueError:
            if not stdout.closed:  # it is when its process was ended
                raise


class _ApisScenario:
    def __init__(self, screen: DemoScreen, processes: DemoProcesses) -> None:
        self._screen = screen
        self._processes = processes
        self._addresses: dict[str, str] = {}
        self._providers: dict[str, DemoProcess] = {}
        self._names: dict[str, str] = {}
        self._clients: dict[DemoApi, ClientObservations] = {}

    async def open_apis(self) -> None:
        """A registry, and a client at each door."""
        screen = self._screen
        screen.act("1. One registry, all doors open; a real client at each")
        began = time.monotonic()
        registry = await self._processes.start_registry("--xds-port", "0")
        screen.narrate(f"process {registry.process.pid}: ready after {ms_since(began)}")
        self._addresses = {api.program: registry.ready[api.opens_at] for api in APIS}
        screen.table(
            ("API", "address", "client here", "learns"),
            [
                (api.name, self._addresses[api.program] + api.path, api.client, api.learns)
                for api in APIS
            ],
        )
        await asyncio.gather(*map(self._look_through, APIS))
        screen.claim(
            f"{len(APIS)} clients, each a process of its own, are at work, and see nobody yet",
            not any(client.now for client in self._clients.values()),
        )

    async def register(self) -> None:
        """Three providers of one service."""
        self._screen.act(f"2. Three providers of the service {SERVICE}, each by another door")
        began = max(await asyncio.gather(*map(self._add_provider, PROVIDERS)))
        took = await self._until_seen(frozenset(PROVIDERS), began)
        self._show(took, "every door shows the same three")

    async def call_by_hand(self) -> None:
        """What is behind the marks."""
        screen = self._screen
        places = {name: place for place, name in self._names.items() if ":" in place}
        responses = {name: await asyncio.to_thread(_call, at) for name, at in places.items()}
        screen.claim(
            "each of them, called where the doors say that it is, answers with its name",
            responses == {name: name for name in PROVIDERS},
            f"they answered {responses}",
        )
        ports = sorted(str(split_host_port(place)[1]) for place in places.values())
        host, port = split_host_port(self._addresses["dns"])
        name = f"{SERVICE}.service.waypost"
        lines = await self._run("dig", f"@{host}", "-p", str(port), "+short", "SRV", name)
        if lines is not None:
            screen.claim("dig tells their ports", sorted(x.split()[2] for x in lines) == ports)
        url = f"http://{self._addresses['http']}/v1/health/service/{SERVICE}?passing"
        lines = await self._run("curl", "-s", url)
        if lines is not None:
            output = "".join(lines)
            screen.claim("so does curl", all(f'"Port":{each},' in output for each in ports))

    async def change(self) -> None:
        """Whatever changes is seen at every door."""
        everybody = frozenset(PROVIDERS)
        await self._act(
            f"3. The check of {BY_CONSUL} fails: py-consul reports it as critical",
            everybody - {BY_CONSUL},
            lambda: self._report("critical"),
            "a check that fails",
        )
        await self._act(
            f"4. The check of {BY_CONSUL} passes again",
            everybody,
            lambda: self._report("passing"),
            "a check that passes again",
        )
        await self._act(
            f"5. {BY_EUREKA} is drained, by HTTP",
            everybody - {BY_EUREKA},
            lambda: self._post("drain", {}),
            "a drain",
        )
        victim = self._providers[BY_NATIVE]
        await self._act(
            f"6. kill -9 {victim.process.pid}: {BY_NATIVE} dies, without a word to anybody",
            frozenset({BY_CONSUL}),
            lambda: self._kill(victim),
            "a provider that is killed",
        )
        await self._act(
            f"7. All come back: {BY_NATIVE} is started again, {BY_EUREKA} is in use again",
            everybody,
            self._bring_back,
            "two that come back",
        )
        addresses = self._addresses["native"], self._addresses["http"]
        await run_agents_scenario(self._screen, self._processes, *addresses)

    # What an act is made of

    async def _act(
        self, title: str, wanted: Names, do: Callable[[], Awaitable[float]], what: str
    ) -> None:
        screen = self._screen
        screen.act(title)
        took = await self._until_seen(wanted, await do())
        whom = f"nobody but {_listed(wanted)}" if len(wanted) < len(PROVIDERS) else "all three"
        self._show(took, f"every door shows {whom}")
        seen = {api.name: ms for api, ms in took.items() if ms is not None}
        if seen:
            first, last = min(seen, key=seen.__getitem__), max(seen, key=seen.__getitem__)
            screen.measured(
                f"{what}: seen first, last",
                f"{seen[first]:.0f} ms ({first}), {seen[last]:.0f} ms ({last})",
            )

    async def _until_seen(self, wanted: Names, began: float) -> dict[DemoApi, float | None]:
        """Milliseconds until each client saw exactly these; None for those who did not."""
        while True:
            took = {
                api: (at - began) * 1000 if (at := self._first(api, wanted, began)) else None
                for api in APIS
            }
            if None not in took.values() or time.monotonic() - began > SEEN_S_MAX:
                return took
            await asyncio.sleep(LOOK_S)

    def _first(self, api: DemoApi, wanted: Names, began: float) -> float | None:
        return self._clients[api].first(wanted, began)

    def _show(self, took: dict[DemoApi, float | None], claim: str) -> None:
        rows = [
            (
                api.name,
                api.client,
                *(SEEN if name in self._clients[api].now else "-" for name in PROVIDERS),
                "never" if ms is None else f"{ms:.0f} ms",
            )
            for api, ms in took.items()
        ]
        self._screen.table(("API", "client", *PROVIDERS, "after"), rows)
        blind = [
            f"{api.name} shows {_listed(self._clients[api].now) or 'nobody'}"
            for api, ms in took.items()
            if ms is None
        ]
        self._screen.claim(claim, not blind, f"after {SEEN_S_MAX:g} s {'; '.join(blind)}")

    async def _look_through(self, api: DemoApi) -> None:
        actor = await self._processes.start_program(
            f"client-{api.program}",
            "api_clients",
            api.program,
            self._addresses[api.program],
            SERVICE,
        )
        self._clients[api] = ClientObservations(actor, self._names)

    # What happens: each returns since when, on this machine's clock

    async def _add_provider(self, name: str) -> float:
        began = time.monotonic()
        api = name.removeprefix("by-")
        provider = await self._processes.start_program(
            name, "provider", "grpc", api, self._addresses[api], SERVICE, name, str(TTL_S)
        )
        self._providers[name] = provider
        for place in [place for place, whose in self._names.items() if whose == name]:
            del self._names[place]  # it was there in an earlier life
        self._names[f"127.0.0.1:{provider.ready['port']}"] = name
        self._screen.narrate(
            f"process {provider.process.pid}: {name} serves gRPC at port "
            f"{provider.ready['port']}, registered {ms_since(began)} after its start"
        )
        requested_at: float = provider.ready["began"]
        return requested_at

    async def _report(self, health: str) -> float:
        began = time.monotonic()
        stdin = self._providers[BY_CONSUL].process.stdin
        assert stdin is not None
        stdin.write(f"{health}\n".encode())
        stdin.flush()
        return began

    async def _post(self, operation: str, body: dict[str, str]) -> float:
        path = f"/api/v1/services/{SERVICE}/instances/{BY_EUREKA}/{operation}"
        self._screen.narrate(f"POST {path}")
        began = time.monotonic()
        async with httpx2.AsyncClient(timeout=CALL_S_MAX) as http:
            response = await http.post(f"http://{self._addresses['http']}{path}", json=body)
        response.raise_for_status()
        return began

    async def _kill(self, victim: DemoProcess) -> float:
        began = time.monotonic()
        self._processes.kill(victim)
        return began

    async def _bring_back(self) -> float:
        return max(
            await self._add_provider(BY_NATIVE),
            await self._post("health", {"health": "passing"}),
        )

    # With what is on many machines

    async def _run(self, program: str, *arguments: str) -> list[str] | None:
        """What a program prints; None where it is not installed."""
        if shutil.which(program) is None:
            return None
        process = await asyncio.create_subprocess_exec(
            program, *arguments, stdout=asyncio.subprocess.PIPE
        )
        out, _ = await process.communicate()
        lines = out.decode().splitlines()
        self._screen.narrate(f"$ {program} {' '.join(arguments)}")
        for line in lines:
            self._screen.narrate(f"  {line if len(line) < LINE_MAX else line[:LINE_MAX] + ' …'}")
        return lines


def _call(address: str) -> str:
    """Ask a provider for its name; empty if it does not answer."""
    library: Any = importlib.import_module("grpc")
    with library.insecure_channel(address) as channel, suppress(library.RpcError):
        name: bytes = channel.unary_unary(WHO)(b"", timeout=CALL_S_MAX)
        return name.decode()
    return ""


def _listed(names: Names) -> str:
    return " and ".join(sorted(names))
