"""The scenario of ``make demo-apis``.

Three providers register the same service through different APIs, and a typical client of each API
follows that service. Each step makes one change and ends when all clients have seen the change or
the timeout expires.
"""

import asyncio
import importlib
import json
import shutil
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from typing import IO, Any, Final

import httpx2
import msgspec
from rich import box
from rich.console import Console
from rich.padding import Padding
from rich.table import Table
from rich.text import Text

from examples.apis.clients import WHO
from waypost._base.net.host_port import split_host_port
from waypost._cli.demo.processes import DemoFailure, DemoProcess, DemoProcesses
from waypost._cli.demo.screen import DemoScreen, ms_since

SERVICE: Final = "orders"
SEEN: Final = "●"
"""The symbol that marks a provider as visible to a client in the demo's tables."""
SEEN_S_MAX: Final = 15.0
"""The maximum time to wait for a client to see a change.

The timeout is much longer than the slowest client's polling interval (1 s).
"""
LOOK_S: Final = 0.002
"""How often to check whether all clients have seen a change.

The interval is short so that it does not slow down the demo.
"""
CALL_S_MAX: Final = 5.0
"""The timeout for the demo's own requests.

The timeout is long so that the demo also passes on slow machines.
"""
TTL_S: Final = 5
"""The TTL of each provider's lease or health check.

Providers send a heartbeat every second, so a provider can miss several heartbeats without expiring.
"""
LINE_MAX: Final = 100
"""The maximum length of a displayed line of dig or curl output.

Longer lines are truncated, so that a JSON response does not fill the screen.
"""
NEXT: Final = """
Next steps:
  waypost serve --with consul,eureka,nacos,xds
  waypost run orders -- python3 -m http.server 8000
  dig @127.0.0.1 -p 8600 SRV orders.service.waypost                     DNS
  curl 'http://127.0.0.1:8500/v1/health/service/orders?passing'         Consul
  curl http://127.0.0.1:8500/eureka/apps/ORDERS                         Eureka
  curl '127.0.0.1:8500/nacos/v1/ns/instance/list?serviceName=orders'    Nacos
  curl 'http://127.0.0.1:8500/prometheus/sd?service=orders'             Prometheus
  waypost xds-bootstrap --server 127.0.0.1:8502                         xDS"""


Names = frozenset[str]
"""A set of provider names."""


class DemoApi(msgspec.Struct, frozen=True, gc=False):
    """An API and the client that the demo uses for it."""

    name: str
    program: str
    """The name of the client function in ``clients``."""
    opens_at: str
    """The name of the field that holds this API's address in the registry's startup JSON."""
    path: str
    client: str
    updates: str
    """How the client receives updates, either by push or by polling."""


APIS: Final = (
    DemoApi("native", "native", "native", "", "waypost", "push"),
    DemoApi("HTTP", "http", "http", "/api/v1", "httpx2", "poll (0.1 s)"),
    DemoApi("DNS", "dns", "dns", "", "dnspython", "poll (0.1 s)"),
    DemoApi("Consul", "consul", "http", "/v1", "py-consul", "push"),
    DemoApi("Eureka", "eureka", "http", "/eureka", "py-eureka-client", "poll (1 s)"),
    DemoApi("Nacos", "nacos", "http", "/nacos", "nacos-sdk-python", "push"),
    DemoApi("Prometheus", "http_sd", "http", "/prometheus", "httpx2 (http_sd)", "poll (0.1 s)"),
    DemoApi("xDS", "xds", "xds", "", "grpcio", "push"),
)
BY_NATIVE, BY_CONSUL, BY_EUREKA = PROVIDERS = ("by-native", "by-consul", "by-eureka")


async def run_apis_scenario(screen: DemoScreen, processes: DemoProcesses, directory: str) -> None:  # noqa: ARG001
    """Run the scenario. Raise ``DemoFailure`` if it cannot continue."""
    began = time.monotonic()
    scenario = _ApisScenario(screen, processes)
    await scenario.open_apis()
    await scenario.register()
    await scenario.call_by_hand()
    try:
        await scenario.change()
    except httpx2.HTTPError as error:
        raise DemoFailure(f"A request failed ({error}).") from None
    screen.end(time.monotonic() - began, NEXT)


class ClientObservations:
    """A history of the providers that one client has discovered, with timestamps."""

    def __init__(self, client: DemoProcess, names: dict[str, str]) -> None:
        """Start reading the client's reports. ``names`` maps provider addresses to names."""
        self._names = names
        self._all: list[tuple[float, list[str]]] = [(time.monotonic(), client.ready["sees"])]
        threading.Thread(target=self._listen, args=(client.process.stdout,), daemon=True).start()

    @property
    def now(self) -> Names:
        """The providers that the client would currently call."""
        return self._named(self._all[-1][1])

    def first(self, wanted: Names, since: float) -> float | None:
        """Return the time at which the client's set of providers became equal to ``wanted``.

        Return None if the client currently sees a different set. The result is never earlier than
        ``since``.
        """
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
            # Ignore the error if the demo closed the pipe when it killed the client process.
            if not stdout.closed:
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
        """Start the registry and one client for each API."""
        screen = self._screen
        screen.act("1. Start a registry with all APIs enabled, and a real client for each API")
        began = time.monotonic()
        registry = await self._processes.start_registry("--with", "consul,eureka,nacos,xds")
        screen.narrate(f"The registry (pid {registry.process.pid}) was ready in {ms_since(began)}")
        self._addresses = {api.program: registry.ready[api.opens_at] for api in APIS}
        _print_table(
            ("API", "Address", "Client", "Updates"),
            [
                (api.name, self._addresses[api.program] + api.path, api.client, api.updates)
                for api in APIS
            ],
        )
        await asyncio.gather(*map(self._look_through, APIS))
        screen.check(
            f"All {len(APIS)} client processes are running and see no instances yet",
            not any(client.now for client in self._clients.values()),
        )

    async def register(self) -> None:
        """Register three providers of the same service, each through a different API."""
        self._screen.act(
            f"2. Register three providers of '{SERVICE}', each through a different API"
        )
        began = max(await asyncio.gather(*map(self._add_provider, PROVIDERS)))
        took = await self._until_seen(frozenset(PROVIDERS), began)
        self._show(took, "Every API returns the same three providers")

    async def call_by_hand(self) -> None:
        """Call the providers directly, and query the registry with dig and curl if installed."""
        screen = self._screen
        places = {name: place for place, name in self._names.items() if ":" in place}
        responses = {name: await asyncio.to_thread(_call, at) for name, at in places.items()}
        screen.check(
            "Each provider responds with its name at the registered address",
            responses == {name: name for name in PROVIDERS},
            f"the responses were {responses}",
        )
        ports = sorted(str(split_host_port(place)[1]) for place in places.values())
        host, port = split_host_port(self._addresses["dns"])
        name = f"{SERVICE}.service.waypost"
        lines = await self._run("dig", f"@{host}", "-p", str(port), "+short", "SRV", name)
        if lines is not None:
            screen.check(
                "dig returns the ports of all three providers",
                sorted(x.split()[2] for x in lines) == ports,
            )
        url = f"http://{self._addresses['http']}/v1/health/service/{SERVICE}?passing"
        lines = await self._run("curl", "-s", url)
        if lines is not None:
            output = "".join(lines)
            screen.check(
                "curl returns the same ports", all(f'"Port":{each},' in output for each in ports)
            )

    async def change(self) -> None:
        """Make a series of changes and check that each one is visible through every API."""
        all_providers = frozenset(PROVIDERS)
        await self._act(
            f"3. Fail the health check of {BY_CONSUL} through py-consul",
            all_providers - {BY_CONSUL},
            lambda: self._report("critical"),
            "Failed check",
        )
        await self._act(
            f"4. Pass the health check of {BY_CONSUL} again",
            all_providers,
            lambda: self._report("passing"),
            "Recovered check",
        )
        await self._act(
            f"5. Drain {BY_EUREKA} through the HTTP API",
            all_providers - {BY_EUREKA},
            lambda: self._post("drain", {}),
            "Drain",
        )
        victim = self._providers[BY_NATIVE]
        await self._act(
            f"6. Kill {BY_NATIVE} (kill -9 {victim.process.pid})",
            frozenset({BY_CONSUL}),
            lambda: self._kill(victim),
            "Killed provider",
        )
        await self._act(
            f"7. Restart {BY_NATIVE} and return {BY_EUREKA} to service",
            all_providers,
            self._bring_back,
            "Restored providers",
        )

    # Helpers for running a step

    async def _act(
        self, title: str, wanted: Names, do: Callable[[], Awaitable[float]], what: str
    ) -> None:
        screen = self._screen
        screen.act(title)
        took = await self._until_seen(wanted, await do())
        expected = (
            f"only {_listed(wanted)}" if len(wanted) < len(PROVIDERS) else "all three providers"
        )
        self._show(took, f"Every API returns {expected}")
        seen = {api.name: ms for api, ms in took.items() if ms is not None}
        if seen:
            first, last = min(seen, key=seen.__getitem__), max(seen, key=seen.__getitem__)
            screen.measured(
                f"{what}: fastest and slowest API",
                f"{seen[first]:.0f} ms ({first}), {seen[last]:.0f} ms ({last})",
            )

    async def _until_seen(self, wanted: Names, began: float) -> dict[DemoApi, float | None]:
        """Wait until every client reports exactly the providers in ``wanted``.

        Return each client's delay in milliseconds, or None for a client that timed out.
        """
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

    def _show(self, took: dict[DemoApi, float | None], text: str) -> None:
        rows = [
            (
                api.name,
                api.client,
                *(SEEN if name in self._clients[api].now else "-" for name in PROVIDERS),
                "never" if ms is None else f"{ms:.0f} ms",
            )
            for api, ms in took.items()
        ]
        _print_table(("API", "Client", *PROVIDERS, "Delay"), rows)
        blind = [
            f"{api.name} returns {_listed(self._clients[api].now) or 'nothing'}"
            for api, ms in took.items()
            if ms is None
        ]
        self._screen.check(text, not blind, f"after {SEEN_S_MAX:g} s, {'; '.join(blind)}")

    async def _look_through(self, api: DemoApi) -> None:
        actor = await self._processes.start_program(
            f"client-{api.program}",
            "examples.apis.clients",
            api.program,
            self._addresses[api.program],
            SERVICE,
        )
        self._clients[api] = ClientObservations(actor, self._names)

    # Each of the following methods makes one change, and returns the ``time.monotonic`` value at
    # which the change was requested.

    async def _add_provider(self, name: str) -> float:
        began = time.monotonic()
        api = name.removeprefix("by-")
        provider = await self._processes.start_program(
            name,
            "examples.apis.provider",
            api,
            self._addresses[api],
            SERVICE,
            name,
            str(TTL_S),
        )
        self._providers[name] = provider
        for place in [place for place, whose in self._names.items() if whose == name]:
            del self._names[place]  # Forget the address that the provider had before its restart.
        self._names[f"127.0.0.1:{provider.ready['port']}"] = name
        self._screen.narrate(
            f"Provider {name} (pid {provider.process.pid}, gRPC port {provider.ready['port']}) "
            f"started and registered in {ms_since(began)}"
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

    # External tools

    async def _run(self, program: str, *arguments: str) -> list[str] | None:
        """Run a program, then show and return its output. Return None if it is not installed."""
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
    """Call a provider over gRPC and return its name, or an empty string if the call fails."""
    library: Any = importlib.import_module("grpc")
    with library.insecure_channel(address) as channel, suppress(library.RpcError):
        name: bytes = channel.unary_unary(WHO)(b"", timeout=CALL_S_MAX)
        return name.decode()
    return ""


def _listed(names: Names) -> str:
    return " and ".join(sorted(names))


def _print_table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    table = Table(*head, box=box.SIMPLE_HEAD, header_style="bold", show_edge=False)
    for row in rows:
        table.add_row(*(Text(cell, "green" if cell == SEEN else "") for cell in row))
    Console().print(Padding(table, (1, 0, 1, 1)))
